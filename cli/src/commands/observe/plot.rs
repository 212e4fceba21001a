//! `muster plot`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::commands::observe::metrics::names;
use crate::failure::{Failure, Outcome};
use crate::places::Places;
use crate::render::output::print_lines;
use crate::render::plot::{Curve, plot, svg};
use crate::steps::Steps;

/// Draw the curves of runs, in the terminal or as a picture
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster plot iris
          muster plot iris iris-2 --metric held_out_accuracy --svg curves.svg")]
pub(crate) struct Plot {
    /// The jobs' names
    #[arg(value_name = "JOB", required = true)]
    jobs: Vec<String>,
    /// The numbers that are drawn; `muster metrics JOB` has all names [default: loss,held_out_loss]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    metric: Vec<String>,
    /// Write a picture: to this file, or to standard output
    #[arg(long, value_name = "FILE.svg", value_parser = picture, num_args = 0..=1, default_missing_value = "-")]
    svg: Option<PathBuf>,
    #[command(flatten)]
    places: Places,
}

/// Else a job's name, or a data file, would be written to.
fn picture(text: &str) -> Result<PathBuf, &'static str> {
    let is_one = text == "-" || text.to_lowercase().ends_with(".svg");
    is_one
        .then(|| text.into())
        .ok_or("expected a file that ends with .svg")
}

impl Plot {
    pub(crate) async fn run(mut self) -> Outcome {
        let jobs = self.places.steps(&self.jobs).await?;
        self.metric
            .iter()
            .try_for_each(|metric| expect_metric(&jobs, metric))?;
        if self.metric.is_empty() {
            expect_metric(&jobs, "loss")?;
            self.metric = vec!["loss".to_owned(), "held_out_loss".to_owned()];
        }
        let curves = self.metric.iter().flat_map(|metric| {
            jobs.iter()
                .map(move |job| (format!("{}: {metric}", job.job), job.curve(metric)))
        });
        let curves: Vec<Curve> = curves.filter(|(_, points)| !points.is_empty()).collect();
        let drawn = if self.svg.is_some() {
            svg::draw(&curves)
        } else {
            plot(&curves)
        };
        if let Some(file) = self.svg.filter(|file| file.as_os_str() != "-") {
            let refused = |error| {
                Failure::bad_input(format!(
                    "--svg {}: {error}; name another file",
                    file.display()
                ))
            };
            std::fs::write(&file, drawn + "\n").map_err(refused)?;
        } else {
            print_lines([drawn]);
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Refuses a number that no job has.
pub(crate) fn expect_metric(jobs: &[Steps], metric: &str) -> Result<(), Failure> {
    if jobs.iter().all(|steps| steps.rows.is_empty()) {
        return Err(Failure::bad_input("none of these jobs has made a step yet"));
    }
    let mut names = names(jobs);
    if names.contains(&metric) {
        return Ok(());
    }
    names.sort_unstable();
    Err(Failure::bad_input(format!(
        "--metric {metric}: none of these jobs has it; they have {}",
        names.join(", ")
    )))
}
