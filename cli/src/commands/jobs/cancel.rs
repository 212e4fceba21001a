//! `muster cancel`: stops a job after saving a checkpoint.

use clap::Args;
use muster_proto::v1;

use super::names::change_each;
use crate::connect::ClusterArguments;
use crate::failure::Outcome;

/// Save a checkpoint and stop a job at the next step boundary
#[derive(Debug, Args)]
#[command(
    after_help = "Submit the same job again to resume from the checkpoint.\n\nExample: muster cancel digits"
)]
pub(crate) struct Cancel {
    /// The name of a job or a job array
    job: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON, one line per job
    #[arg(long)]
    json: bool,
}

impl Cancel {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_job(&self.job)?;
        change_each(&client, &self.job, self.json, async |job| {
            Ok(client.stop(job, v1::StopReason::Cancelled).await?.message)
        })
        .await
    }
}
