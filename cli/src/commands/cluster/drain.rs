//! `muster drain`: moves all ranks off a worker at a step boundary, without losing a step.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_proto::v1;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// Move all ranks off a worker for maintenance, or return it to service
#[derive(Debug, Args)]
#[command(
    after_help = "Ranks leave at a step boundary, so no step is lost. A job that would drop below \
         workers.min ranks keeps them until other workers have capacity. A job that cannot hand \
         over its state, such as a script with one rank, is suspended and resumes elsewhere.\n\nExamples: muster \
         drain gpu-7 --wait; muster drain gpu-7 --undo"
)]
pub(crate) struct Drain {
    /// The worker's name, as listed by `muster nodes`
    #[arg(value_name = "NODE")]
    worker: String,
    /// Return the worker to service, including its faulty GPUs
    #[arg(long)]
    undo: bool,
    /// The reason for the drain, which `muster nodes` shows
    #[arg(long, value_name = "TEXT", conflicts_with = "undo")]
    reason: Option<String>,
    /// Wait until no job has a process on the worker
    #[arg(long, conflicts_with = "undo")]
    wait: bool,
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
        let reason = self.reason.as_deref().unwrap_or_default();
        let reply = client
            .drain_with_reason(&self.worker, !self.undo, reason)
            .await?;
        if reply.reason != reason {
            eprint_line("warning: the coordinator is too old to record --reason; upgrade it");
        }
        let mut jobs = reply.jobs;
        if !self.json {
            print_lines([reply.message.clone()]);
        }
        let has_waited = self.wait && !jobs.is_empty();
        let mut last_progress = String::new();
        while self.wait && !jobs.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let node = self.node(&client).await?;
            let progress = node.drains;
            if progress != last_progress && !node.jobs.is_empty() && !self.json {
                eprint_line(&format!("still waiting: {progress}"));
                last_progress = progress;
            }
            jobs = node.jobs;
        }
        if self.json {
            print_lines([serde_json::json!({
                "worker": self.worker,
                "draining": !self.undo,
                "jobs": jobs,
                "message": reply.message,
            })
            .to_string()]);
        } else if has_waited {
            print_lines([format!("worker {} is drained", self.worker)]);
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the worker's status, or an error if it has stopped draining.
    async fn node(&self, client: &Client) -> Result<v1::NodeView, Failure> {
        let nodes = client.nodes().await?.nodes;
        let node = nodes.into_iter().find(|node| node.worker == self.worker);
        node.filter(|node| node.draining).ok_or_else(|| {
            Failure::failed(format!(
                "worker {} was returned to service while waiting",
                self.worker
            ))
        })
    }
}
