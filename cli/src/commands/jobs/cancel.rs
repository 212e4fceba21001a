//! `muster cancel`: stops a job after saving a checkpoint.

use std::process::ExitCode;

use clap::Args;
use muster_proto::v1;

use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::render::output::print_lines;

/// Save a checkpoint and stop a job at the next step boundary
#[derive(Debug, Args)]
#[command(
    after_help = "Submit the same job again to resume from the checkpoint.\n\nExample: muster cancel digits"
)]
pub(crate) struct Cancel {
    /// The job's name
    job: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

impl Cancel {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_job(&self.job)?;
        let reply = client.stop(&self.job, v1::StopReason::Cancelled).await?;
        print_lines([if self.json {
            serde_json::json!({ "job": self.job, "message": reply.message }).to_string()
        } else {
            reply.message
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
