//! `muster plot`: plots the metrics of runs, or the grid of a self-organizing map.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use muster_inference::evaluate::Samples;
use muster_inference::{Error, Map, Model, ParameterChoice};
use muster_job::keys;
use muster_runs::notice::warning;

use crate::commands::observe::metrics::names;
use crate::failure::{Failure, Outcome};
use crate::job_handle::{JobLookup, locate_model};
use crate::render::output::{eprint_line, escape_control_chars, print_colored};
use crate::render::plot::{Curve, map, plot, svg};
use crate::steps::{Steps, display_name};

/// Plot training curves or a self-organizing map, in the terminal or as SVG
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster plot iris
          muster plot iris iris-2 --metric validation_accuracy --svg curves.svg
          muster plot customers --map --svg map.svg")]
pub(crate) struct Plot {
    /// The jobs' names
    #[arg(value_name = "JOB", required = true)]
    jobs: Vec<String>,
    /// Metrics to plot: columns of `muster metrics JOB`, or validation_NAME [default:
    /// loss,validation_loss]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    metric: Vec<String>,
    /// Draw the map of a som model: its U-matrix and the samples per cell [default for a single
    /// som job]
    #[arg(long, conflicts_with = "metric")]
    map: bool,
    /// Write an SVG image to this file, or to standard output if no file is given
    #[arg(long, value_name = "FILE.svg", value_parser = parse_svg_path, num_args = 0..=1, default_missing_value = "-")]
    svg: Option<PathBuf>,
    #[command(flatten)]
    lookup: JobLookup,
}

/// Requires the `.svg` extension, so that a job name or data file is never mistaken for the output
/// file.
fn parse_svg_path(text: &str) -> Result<PathBuf, &'static str> {
    let is_svg = text == "-" || text.to_lowercase().ends_with(".svg");
    is_svg
        .then(|| text.into())
        .ok_or("expected a file name that ends with .svg")
}

impl Plot {
    pub(crate) async fn run(mut self) -> Outcome {
        if self.map {
            return self.write(self.draw_map()?);
        }
        let jobs = Steps::load_all(&self.lookup, &self.jobs).await?;
        // The metric identifies a map without loading the checkpoint of every job that is plotted.
        if let ([job], []) = (&jobs[..], &self.metric[..])
            && job.metric_index("quantization_error").is_some()
        {
            match self.draw_map() {
                Ok(rendered) => return self.write(rendered),
                Err(failure) => {
                    eprint_line(&warning!(Service, "cannot draw a map: {}", failure.text));
                }
            }
        }
        self.metric
            .iter()
            .try_for_each(|metric| require_metric(&jobs, metric))?;
        if self.metric.is_empty() {
            require_metric(&jobs, "loss")?;
            self.metric = vec!["loss".to_owned(), display_name(&jobs, "held_out_loss")];
        }
        let curves = self.metric.iter().flat_map(|metric| {
            jobs.iter()
                .map(move |job| (format!("{}: {metric}", job.job), job.curve(metric)))
        });
        let curves: Vec<Curve> = curves.filter(|(_, points)| !points.is_empty()).collect();
        let rendered = if self.svg.is_some() {
            svg::draw(&curves)
        } else {
            plot(&curves)
        };
        self.write(rendered)
    }

    fn draw_map(&self) -> Result<String, Failure> {
        let [job] = &self.jobs[..] else {
            return Err(Failure::bad_input("--map draws one model; specify one job"));
        };
        let location = locate_model(&self.lookup, job, Path::new(job))?;
        let saved = location.open(ParameterChoice::Best)?;
        let kind = match &saved.card {
            Some(card) => format!("of the family {:?}", card.family),
            None => "not a built-in model".to_owned(),
        };
        let not_a_map = || {
            Failure::bad_input(format!(
                "--map needs a model of the family \"som\", but {job:?} is {kind}; omit --map to \
                 plot the training curves"
            ))
        };
        if saved.card.is_none() {
            return Err(not_a_map());
        }
        let model = Model::from_saved(saved)?;
        let mut grid = Map::of(&model).ok_or_else(not_a_map)?;
        let card = model.card();
        let mut count = |source: &str| {
            let data =
                muster_job::local_data(Path::new(source)).map_err(|error| error.to_string())?;
            grid.count(&model, Samples::HeldOut(&data))
                .map_err(|error| match error {
                    Error::Unsuitable(_) => format!("{source} differs from the job's data"),
                    error => Failure::from(error).text,
                })
        };
        if let Some(source) = card.settings.get(keys::data::SOURCE.path())
            && let Err(reason) = count(source)
        {
            let reason = escape_control_chars(&reason);
            eprint_line(&warning!(Service, "the map has no sample counts: {reason}"));
        }
        let title = format!("{job} at step {}", card.step);
        Ok(match self.svg {
            Some(_) => map::svg(&grid, &title),
            None => map::text(&grid, &title),
        })
    }

    fn write(&self, rendered: String) -> Outcome {
        if let Some(file) = self.svg.as_ref().filter(|file| file.as_os_str() != "-") {
            let write_error = |error| {
                Failure::bad_input(format!(
                    "--svg {}: {error}; choose another file",
                    file.display()
                ))
            };
            std::fs::write(file, rendered + "\n").map_err(write_error)?;
        } else {
            print_colored([rendered]);
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns an error if none of the jobs has this metric.
pub(crate) fn require_metric(jobs: &[Steps], metric: &str) -> Result<(), Failure> {
    if jobs.iter().all(|steps| steps.rows.is_empty()) {
        return Err(Failure::bad_input(
            "none of these jobs has completed a step yet",
        ));
    }
    if jobs.iter().any(|steps| steps.find_metric(metric).is_some()) {
        return Ok(());
    }
    let mut names: Vec<String> = names(jobs)
        .into_iter()
        .map(|name| display_name(jobs, name))
        .collect();
    names.sort_unstable();
    Err(Failure::bad_input(format!(
        "--metric {metric}: none of these jobs has this metric; available: {}",
        escape_control_chars(&names.join(", "))
    )))
}
