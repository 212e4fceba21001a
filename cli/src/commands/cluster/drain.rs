//! `muster drain`: moves all ranks off a worker at a step boundary, without losing a step, and
//! then the checkpoints and outputs that no other machine has.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, json};
use muster_proto::v1;
use muster_runs::notice::warning;

use super::unique_files::{UniqueFiles, drained_node};
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// Move all ranks off a worker for maintenance, or return it to service
#[derive(Debug, Args)]
#[command(
    after_help = "Ranks leave at a step boundary, so no step is lost. A job that would drop below \
         workers.min ranks keeps them until other workers have capacity. A job that cannot hand \
         over its state, such as a script with one rank, is suspended and resumes elsewhere.\n\nCheckpoints and \
         outputs are copied to other machines. If --wait exits with code 0, all drained workers can \
         be destroyed together. Otherwise it names the files that would be lost, or says that the worker does not answer.\n\nExamples: muster \
         drain gpu-7 --wait; muster drain gpu-7 --undo"
)]
pub(crate) struct Drain {
    /// The worker's name, as listed by `muster nodes`
    #[arg(value_name = "WORKER")]
    worker: String,
    /// Return the worker to service, including its faulty GPUs
    #[arg(long)]
    undo: bool,
    /// The reason for the drain, which `muster nodes` shows
    #[arg(long, value_name = "TEXT", conflicts_with = "undo")]
    reason: Option<String>,
    /// Wait until the worker has no process of a job, and no only copy of a checkpoint or an output
    #[arg(long, conflicts_with = "undo")]
    wait: bool,
    /// Refuse, and change nothing, if a job has a process on the worker
    #[arg(long, conflicts_with = "undo")]
    if_idle: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

/// The polling interval while waiting for a worker to drain.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Drain {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_persistent_cluster()?;
        let reply = self.request(&client).await?;
        let mut jobs = reply.jobs;
        if !self.json {
            print_lines([reply.message.clone()]);
        }
        let has_waited = self.wait && !jobs.is_empty();
        let mut last_progress = String::new();
        while self.wait && !jobs.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let node = drained_node(&client, &self.worker).await?;
            let progress = node.drains;
            if progress != last_progress && !node.jobs.is_empty() && !self.json {
                eprint_line(&format!("still waiting: {progress}"));
                last_progress = progress;
            }
            jobs = node.jobs;
        }
        let mut left = UniqueFiles::default();
        if self.wait {
            left = UniqueFiles::wait_for(&client, &self.worker, !self.json).await?;
        }
        if self.json {
            print_lines([serde_json::json!({
                "worker": self.worker,
                "draining": !self.undo,
                "jobs": jobs,
                "message": reply.message,
                "only_copies": Vec::from_iter(left.copies.iter().map(json::only_copy)),
            })
            .to_string()]);
        } else if (has_waited || left.has_waited) && left.is_empty() {
            print_lines([format!("worker {} is drained", self.worker)]);
        }
        if left.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        left.print(&self.worker);
        Err(Failure::failed(format!(
            "worker {} runs no job, but the files above would be lost with the drained workers; \
             keep those disks, or save the files with `muster download JOB` or `muster export JOB` \
             and delete them with `muster rm JOB`",
            self.worker
        )))
    }

    async fn request(&self, client: &Client) -> Result<v1::DrainReply, Failure> {
        let reason = self.reason.as_deref().unwrap_or_default();
        if self.if_idle {
            return Ok(client.drain_if_idle(&self.worker, reason).await?);
        }
        let reply = client
            .drain_with_reason(&self.worker, !self.undo, reason)
            .await?;
        if reply.reason != reason {
            eprint_line(&warning!(
                Service,
                "the coordinator is too old to record --reason; upgrade it"
            ));
        }
        Ok(reply)
    }
}
