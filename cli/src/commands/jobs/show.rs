//! `muster show`: prints the details of one job.

use std::process::ExitCode;

use clap::Args;
use muster_client::json;

use crate::failure::Outcome;
use crate::job_handle::{Intent, JobLookup, Location};
use crate::render::output::{eprint_line, print_colored, print_lines};
use crate::render::{plot, queue, show};
use crate::steps::{Steps, display_name};

/// Show a job's status, ranks, checkpoints and membership changes
#[derive(Debug, Args)]
#[command(after_help = "Examples: muster show digits; muster show digits --plot")]
pub(crate) struct Show {
    /// The job's name
    job: String,
    #[command(flatten)]
    lookup: JobLookup,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Plot the training and validation loss instead
    #[arg(long, conflicts_with = "json")]
    plot: bool,
}

impl Show {
    pub(crate) async fn run(self) -> Outcome {
        let handle = self.lookup.resolve(&self.job, Intent::Read).await?;
        if self.plot {
            let steps = Steps::load(&handle).await?;
            let jobs = std::slice::from_ref(&steps);
            let curves =
                ["loss", "held_out_loss"].map(|name| (display_name(jobs, name), steps.curve(name)));
            let nonempty = curves.into_iter().filter(|(_, points)| !points.is_empty());
            print_colored([plot::plot(&nonempty.collect::<Vec<_>>())]);
            return Ok(ExitCode::SUCCESS);
        }
        let job = handle.view().await?;
        if matches!(handle.location, Location::Stored(_)) {
            // Released versions of `muster.client` recognize the start of this notice.
            eprint_line("this is a past run on this machine; use --plot to see its curves");
        }
        print_lines([if self.json {
            json::job(&job).to_string()
        } else {
            show::job(&job, queue::now_s())
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
