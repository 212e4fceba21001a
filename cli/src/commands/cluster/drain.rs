//! `muster drain`: moves all ranks off a worker at a step boundary, without losing a step.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_proto::v1;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// Free a worker of ranks, so that its machine can be stopped; or give it back
#[derive(Debug, Args)]
#[command(
    after_help = "The ranks there leave at a step boundary: no step is lost. A job that would have \
                  fewer than workers.min ranks keeps them there until other workers have room.\n\n\
                  Examples: muster drain gpu-7 --wait; muster drain gpu-7 --undo"
)]
pub(crate) struct Drain {
    /// The worker's name, as `muster nodes` prints it
    #[arg(value_name = "NODE")]
    worker: String,
    /// Give it back: jobs may use it again
    #[arg(long)]
    undo: bool,
    /// Return when no job has a process there any more
    #[arg(long, conflicts_with = "undo")]
    wait: bool,
    #[command(flatten)]
    to: ClusterArguments,
    /// Print the answer as JSON
    #[arg(long)]
    json: bool,
}

/// How often a worker that is to become free is checked.
const CHECK_EVERY: Duration = Duration::from_millis(200);

impl Drain {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.to.client_for_lasting_cluster()?;
        let reply = client.drain(&self.worker, !self.undo).await?;
        let mut jobs = reply.jobs;
        if !self.json {
            print_lines([reply.message.clone()]);
        }
        let has_waited = self.wait && !jobs.is_empty();
        let mut last_reason = String::new();
        while self.wait && !jobs.is_empty() {
            tokio::time::sleep(CHECK_EVERY).await;
            let node = self.node(&client).await?;
            if node.drains != last_reason && !node.jobs.is_empty() && !self.json {
                eprint_line(&format!("still waits: {}", node.drains));
                last_reason = node.drains;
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
            print_lines([format!("worker {} is free", self.worker)]);
        }
        Ok(ExitCode::SUCCESS)
    }

    /// The worker, as long as it drains.
    async fn node(&self, client: &Client) -> Result<v1::NodeView, Failure> {
        let nodes = client.nodes().await?.nodes;
        let node = nodes.into_iter().find(|node| node.worker == self.worker);
        node.filter(|node| node.draining).ok_or_else(|| {
            Failure::failed(format!("worker {} was given back meanwhile", self.worker))
        })
    }
}
