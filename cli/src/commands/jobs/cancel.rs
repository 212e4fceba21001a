//! `muster cancel`: stops a job after saving a checkpoint.

use clap::Args;
use muster_proto::v1;

use super::names::change_each;
use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::job_handle::JobLookup;

/// Save a checkpoint and stop a job at the next step boundary
#[derive(Debug, Args)]
#[command(
    after_help = "Submit the same job again to resume from the checkpoint.\n\nExample: muster cancel digits"
)]
pub(crate) struct Cancel {
    /// The name of a job or a job array
    job: String,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the response as JSON, one line per job
    #[arg(long)]
    json: bool,
}

impl Cancel {
    pub(crate) async fn run(self) -> Outcome {
        let (name, client) = self.lookup.connect(&self.job).await?;
        change_each(&client, &name, self.json, async |job| {
            Ok(client.stop(job, v1::StopReason::Cancelled).await?.message)
        })
        .await
    }
}
