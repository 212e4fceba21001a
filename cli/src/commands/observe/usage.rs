//! `muster usage`: reports device time and goodput by team and user.

use std::process::ExitCode;

use clap::Args;
use muster_client::json;

use crate::connect::ReadArguments;
use crate::failure::Outcome;
use crate::render::output::print_lines;
use crate::render::usage::usage;

/// Show device-hours and goodput by team and user
#[derive(Debug, Args)]
#[command(
    after_help = "JOBS counts queued and running jobs, and DEVICES the CPU slots and GPUs that \
     they hold now. DEVICE-HOURS is the total so far. GOODPUT is the fraction of rank time outside \
     the queue that was spent on useful steps.\n\nExample: muster usage --json"
)]
pub(crate) struct Usage {
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Usage {
    pub(crate) async fn run(self) -> Outcome {
        let reply = self.cluster.client()?.usage().await?;
        print_lines([if self.json {
            json::usage(&reply).to_string()
        } else {
            usage(&reply)
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
