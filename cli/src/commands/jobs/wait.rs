//! `muster wait`: blocks until a job finishes.

use clap::Args;

use crate::connect::ClusterArguments;
use crate::failure::{Outcome, exit_code_of};
use crate::render::output::print_lines;

/// Wait for a job to finish
#[derive(Debug, Args)]
#[command(after_help = "Exit code: 0 completed, 1 failed or cancelled, 130 interrupted.")]
pub(crate) struct Wait {
    /// The job's name
    job: String,
    #[command(flatten)]
    to: ClusterArguments,
    /// Print the `finished` event as JSON
    #[arg(long)]
    json: bool,
}

impl Wait {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.to.client_for_job(&self.job)?;
        let end = client.wait_for_end(&self.job).await?;
        print_lines([if self.json {
            end.json
        } else if end.reason.is_empty() {
            format!("job {}: {}", self.job, end.state)
        } else {
            format!("job {}: {}: {}", self.job, end.state, end.reason)
        }]);
        Ok(exit_code_of(&end.state))
    }
}
