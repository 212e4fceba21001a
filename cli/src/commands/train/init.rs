//! `muster init`: generates a job file for a data file, and validates it before writing it.

mod draft;
mod images;
mod reading;
mod training;

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::PossibleValuesParser;
use muster_cluster::job::is_url;
use muster_data::{MAX_TARGETS, MAX_WINDOW, Objective};
use muster_models::FAMILIES;
use muster_runs::notice::warning;

use super::data::detect_format;
use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare_text};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};

/// Generate a job file for a data file
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster init iris.csv; muster train iris.toml; muster predict iris new.csv"
)]
pub(crate) struct Init {
    /// A table, text or token file, or a folder of images or Parquet files; may be a URL
    data: PathBuf,
    /// The job file to write, which also names the job [default: the data file's name with .toml,
    /// in the current directory]
    #[arg(long, short, value_name = "JOB.toml")]
    output: Option<PathBuf>,
    /// The column to predict, by name or number; repeat for several regression targets [default:
    /// guessed from the file]
    #[arg(long, value_name = "COLUMN")]
    label: Vec<String>,
    /// The training objective [default: detected from the family and the label column]
    #[arg(long, value_parser = PossibleValuesParser::new(Objective::ALL.map(Objective::name)))]
    objective: Option<String>,
    /// Read the table as a time series, with this many past rows per forecast; 0 reads independent
    /// rows [default: detected]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_WINDOW)))]
    window: Option<u32>,
    /// The number of rows ahead to forecast in a time series [default: 1]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_WINDOW)))]
    horizon: Option<u32>,
    /// The column that identifies each of several time series, such as a shop; may be repeated
    /// [default: detected]
    #[arg(long, value_name = "COLUMN")]
    series: Vec<String>,
    /// The model family [default: mlp; cnn for images, gpt for text, gru for a time series,
    /// autoencoder if unsupervised]
    #[arg(long, value_parser = PossibleValuesParser::new(FAMILIES.iter().map(|family| family.name())))]
    family: Option<String>,
    #[command(flatten)]
    reading: reading::ReadingFlags,
}

impl Init {
    pub(crate) fn run(self) -> Outcome {
        // A path such as `.` does not end in the folder's name.
        let named_data = match self.data.file_name() {
            Some(_) => self.data.clone(),
            None => self.data.canonicalize().unwrap_or_default(),
        };
        let name = derive_job_name(self.output.as_ref().unwrap_or(&named_data));
        let file = self
            .output
            .clone()
            .unwrap_or_else(|| format!("{name}.toml").into());
        let data = muster_job::local_data(&self.data)?;
        let is_url = is_url(&self.data.to_string_lossy());
        let source = if is_url || file.parent() == Some(Path::new("")) {
            self.data.clone()
        } else {
            std::path::absolute(&self.data)?
        };
        let options = draft::DraftOptions {
            name: &name,
            data: &data,
            source: &source.to_string_lossy(),
            labels: &self.label,
            objective: self.objective()?,
            window: self.window,
            horizon: self.horizon,
            series_columns: &self.series,
            family: self.family.as_deref(),
            reading: &self.reading,
        };
        let encoding = self.reading.encoding.as_deref();
        let format = detect_format(&data, self.family.as_deref(), encoding)?;
        self.reading.check_format(format)?;
        let (text, warnings, usage) = match format {
            format if format.is_tokens() => (
                options.for_tokens(format)?,
                Vec::new(),
                format!("sample {name}"),
            ),
            format if format.is_images() => (
                options.for_images()?,
                Vec::new(),
                format!("predict {name} IMAGE_OR_FOLDER"),
            ),
            _ => {
                let (text, warnings) = options.for_table()?;
                (text, warnings, format!("predict {name} NEW.csv"))
            }
        };
        let job = JobArguments {
            file,
            ..JobArguments::default()
        };
        let request = prepare_text(&text, &job, Path::new(""), |_| Ok(None))?;
        let display_path = escape_control_chars(&job.file.to_string_lossy());
        match File::create_new(&job.file).and_then(|mut file| file.write_all(text.as_bytes())) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(Failure::bad_input(format!(
                    "{display_path} already exists; remove it, or choose another file with --output"
                )));
            }
            Err(error) => {
                return Err(Failure::bad_input(format!(
                    "{display_path}: {error}; choose another file with --output"
                )));
            }
        }
        let mut notices = request.job.notices;
        for warning in warnings {
            let notice = warning!(Unknowable, "{warning}");
            if !notices.contains(&notice) {
                notices.push(notice);
            }
        }
        notices.iter().for_each(|notice| eprint_line(notice));
        print_lines([format!(
            "wrote {display_path}; its comments explain each setting. Next:\n  muster train \
             {display_path}\n  muster {usage}"
        )]);
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the objective that the flags select, and checks that they are compatible.
    fn objective(&self) -> Result<Option<Objective>, Failure> {
        let conflict = |text: String| Err(Failure::bad_input(text));
        if self.label.len() > MAX_TARGETS as usize {
            return conflict(format!(
                "--label is given {} times; at most {MAX_TARGETS} targets are supported",
                self.label.len()
            ));
        }
        if self.window == Some(0) && self.horizon.is_some() {
            return conflict(
                "--horizon needs a time series, but --window is 0; remove one of them".to_owned(),
            );
        }
        let regression_flags = [
            ("a repeated --label", self.label.len() > 1),
            ("--window", self.window.is_some_and(|window| window > 0)),
            ("--horizon", self.horizon.is_some()),
            ("--series", !self.series.is_empty()),
        ];
        let flag = regression_flags.into_iter().find(|(_, is_set)| *is_set);
        let objective = match (self.objective.as_deref().and_then(Objective::named), flag) {
            (None | Some(Objective::Regression), Some(_)) => Objective::Regression,
            (Some(objective), Some((flag, _))) => {
                return conflict(format!(
                    "{flag} applies only to regression, but --objective is {objective}; remove one of them"
                ));
            }
            (Some(objective), None) => objective,
            (None, None) => return Ok(None),
        };
        let suitable = FAMILIES
            .iter()
            .filter(|family| family.objectives().contains(&objective));
        let suitable: Vec<&str> = suitable.map(|family| family.name()).collect();
        match self.family.as_deref() {
            Some(family) if !suitable.contains(&family) => conflict(format!(
                "the family {family} does not support the objective {objective}; set --family to one of {}",
                suitable.join(", ")
            )),
            _ => Ok(Some(objective)),
        }
    }
}

/// Derives a valid job name from a file name, up to its first dot.
fn derive_job_name(file: &Path) -> String {
    let name = file.file_prefix().unwrap_or_default().to_string_lossy();
    let words = name.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    match words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("-")
        .trim_start_matches(['-', '_'])
    {
        "" => "job".to_owned(),
        name => format!("{name:.40}"),
    }
}
