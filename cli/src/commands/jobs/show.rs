//! `muster show`: prints the details of one job.

use std::process::ExitCode;

use clap::Args;
use muster_client::{Code, Error, json};

use crate::connect::ReadArguments;
use crate::failure::Outcome;
use crate::local::past_runs;
use crate::render::output::{eprint_line, print_colored, print_lines};
use crate::render::{plot, queue, show};
use crate::steps::Steps;

/// Show a job's status, ranks, checkpoints and membership changes
#[derive(Debug, Args)]
#[command(after_help = "Examples: muster show digits; muster show digits --plot")]
pub(crate) struct Show {
    /// The job's name
    job: String,
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Plot the training and validation loss instead
    #[arg(long, conflicts_with = "json")]
    plot: bool,
}

impl Show {
    pub(crate) async fn run(self) -> Outcome {
        if self.plot {
            let steps = Steps::load(&self.job, &self.cluster, None).await?;
            let curves = ["loss", "held_out_loss"].map(|name| (name.to_owned(), steps.curve(name)));
            let nonempty = curves.into_iter().filter(|(_, points)| !points.is_empty());
            print_colored([plot::plot(&nonempty.collect::<Vec<_>>())]);
            return Ok(ExitCode::SUCCESS);
        }
        let find_past_run = || {
            past_runs::find(None)
                .into_iter()
                .find(|run| run.job == self.job)
        };
        let cluster_job = match self.cluster.has_no_cluster() {
            true => None,
            false => Some(self.cluster.client_for_job(&self.job)?.job(&self.job).await),
        };
        let job = match (cluster_job, find_past_run()) {
            (Some(Ok(job)), _) => job,
            (Some(Err(error)), _)
                if self.cluster.has_explicit_coordinator() && !is_not_found(&error) =>
            {
                return Err(error.into());
            }
            (cluster_job, Some(run)) => {
                if let Some(Err(error)) =
                    cluster_job.filter(|job| !job.as_ref().is_err_and(is_not_found))
                {
                    eprint_line(&format!("warning: the cluster's job is not shown: {error}"));
                }
                eprint_line(
                    "this is a past run of `muster train` on this machine; use --plot to \
                     see its curves",
                );
                print_lines([match self.json {
                    true => json::job(&run).to_string(),
                    false => show::jobs(&[run], queue::now_s(), None),
                }]);
                return Ok(ExitCode::SUCCESS);
            }
            (Some(Err(error)), None) => return Err(error.into()),
            (None, None) => return Err(past_runs::unknown_job_error(&self.job)),
        };
        print_lines([if self.json {
            json::job(&job).to_string()
        } else {
            show::job(&job, queue::now_s())
        }]);
        Ok(ExitCode::SUCCESS)
    }
}

fn is_not_found(error: &Error) -> bool {
    matches!(
        error,
        Error::Refused {
            code: Code::NotFound,
            ..
        }
    )
}
