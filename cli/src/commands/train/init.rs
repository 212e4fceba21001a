//! `muster init`: generates a job file for a data file, and validates it before writing it.

mod draft;
mod images;

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::PossibleValuesParser;
use muster_data::inspection::format_of;
use muster_models::FAMILIES;

use crate::failure::{Failure, Outcome};
use crate::jobfile::{JobArguments, prepare_text};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};

/// Generate a job file for a data file
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster init iris.csv; muster train iris.toml; muster predict iris new.csv"
)]
pub(crate) struct Init {
    /// A table, text or token file, or a folder of images
    data: PathBuf,
    /// The job file to write, which also names the job [default: the data file's name with .toml,
    /// in the current directory]
    #[arg(long, short, value_name = "JOB.toml")]
    output: Option<PathBuf>,
    /// The label column, by name or number [default: guessed from the file]
    #[arg(long, value_name = "COLUMN")]
    label: Option<String>,
    /// The model family [default: mlp; cnn for images, gpt for text]
    #[arg(long, value_parser = PossibleValuesParser::new(FAMILIES.iter().map(|family| family.name())))]
    family: Option<String>,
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
        let source = match file.parent() == Some(Path::new("")) {
            true => self.data.clone(),
            false => std::path::absolute(&self.data)?,
        };
        let options = draft::DraftOptions {
            name: &name,
            data: &self.data,
            source: &source.to_string_lossy(),
            label: self.label.as_deref(),
            family: self.family.as_deref(),
        };
        let (text, warnings, usage) = match format_of(&self.data)? {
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
            format => {
                let (text, warnings) = options.for_table(format)?;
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
        request
            .job
            .notices
            .iter()
            .for_each(|notice| eprint_line(notice));
        for warning in warnings {
            eprint_line(&format!("warning: {warning}"));
        }
        print_lines([format!(
            "wrote {display_path}; its comments explain each setting. Next:\n  muster train \
             {display_path}\n  muster {usage}"
        )]);
        Ok(ExitCode::SUCCESS)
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
