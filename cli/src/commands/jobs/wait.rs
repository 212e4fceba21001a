//! `muster wait`: blocks until a job finishes.

use clap::Args;

use crate::connect::ClusterArguments;
use crate::failure::{Outcome, exit_code_for_state};
use crate::render::output::print_lines;

/// Wait for a job to finish
#[derive(Debug, Args)]
#[command(after_help = "Exit code: 0 completed, 1 failed or cancelled, 130 interrupted.")]
pub(crate) struct Wait {
    /// The job's name
    job: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the `finished` event as JSON
    #[arg(long)]
    json: bool,
}

impl Wait {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_job(&self.job)?;
        let outcome = client.wait_for_job(&self.job).await?;
        print_lines([if self.json {
            outcome.json
        } else if outcome.reason.is_empty() {
            format!("job {}: {}", self.job, outcome.state)
        } else {
            format!("job {}: {}: {}", self.job, outcome.state, outcome.reason)
        }]);
        Ok(exit_code_for_state(&outcome.state))
    }
}
