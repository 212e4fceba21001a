//! `muster drain`: moves all ranks off a worker at a step boundary, without losing a step, and
//! then the checkpoints and outputs that no other machine has.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use muster_client::{Client, json};
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_runs::notice::warning;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};
use crate::render::stored_outputs::only_copy;

/// Move all ranks off a worker for maintenance, or return it to service
#[derive(Debug, Args)]
#[command(
    after_help = "Ranks leave at a step boundary, so no step is lost. A job that would drop below \
         workers.min ranks keeps them until other workers have capacity. A job that cannot hand \
         over its state, such as a script with one rank, is suspended and resumes elsewhere.\n\nCheckpoints and \
         outputs are copied to other machines. If --wait exits with code 0, all drained workers can \
         be destroyed together. Otherwise it names the files that would be lost.\n\nExamples: muster \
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

/// The polling interval while files are being moved. Each poll reads every job.
const MOVE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time for which a worker may fail to list its files. It may be restarting, or the leader may be
/// new.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

impl Drain {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_persistent_cluster()?;
        let reply = self.request(&client).await?;
        let mut jobs = reply.jobs;
        if !self.json {
            print_lines([reply.message.clone()]);
        }
        let mut has_waited = self.wait && !jobs.is_empty();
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
        let mut left = Vec::new();
        if self.wait {
            left = self.only_copies(&client).await?;
        }
        if left.iter().any(is_moving) {
            has_waited = true;
            left = self.wait_for_moves(&client, left).await?;
        }
        if self.json {
            print_lines([serde_json::json!({
                "worker": self.worker,
                "draining": !self.undo,
                "jobs": jobs,
                "message": reply.message,
                "only_copies": Vec::from_iter(left.iter().map(json::only_copy)),
            })
            .to_string()]);
        } else if has_waited && left.is_empty() {
            print_lines([format!("worker {} is drained", self.worker)]);
        }
        if left.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        for copy in &left {
            let problem = escape_control_chars(&copy.problem);
            eprint_line(&format!("{}; {problem}", only_copy(copy)));
        }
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

    /// Waits until the leader has moved all that it can, and returns the rest.
    async fn wait_for_moves(
        &self,
        client: &Client,
        mut left: Vec<v1::OnlyCopy>,
    ) -> Result<Vec<v1::OnlyCopy>, Failure> {
        let mut last_progress = String::new();
        while left.iter().any(is_moving) {
            let mut jobs = Vec::from_iter(left.iter().filter(|it| is_moving(it)).map(|it| &it.job));
            jobs.dedup();
            let progress = name_some(&jobs);
            if progress != last_progress && !self.json {
                eprint_line(&format!("still waiting: moving the files of {progress}"));
                last_progress = progress;
            }
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
            self.node(client).await?;
            left = self.only_copies(client).await?;
        }
        Ok(left)
    }

    /// Returns the files that would be lost. The log may lack some, so an empty list needs the
    /// worker's own report.
    async fn only_copies(&self, client: &Client) -> Result<Vec<v1::OnlyCopy>, Failure> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let status = match client.release_status(vec![self.worker.clone()]).await {
                Err(error) if error.is_unsupported() => {
                    eprint_line(&warning!(
                        Service,
                        "the coordinator is too old to move checkpoints and outputs off a worker; upgrade it"
                    ));
                    return Ok(Vec::new());
                }
                // The drain has been recorded, so exit code 2 would be wrong.
                result => result.map_err(|error| Failure::failed(error.to_string()))?,
            };
            if !status.copies.is_empty() || status.safe_workers.contains(&self.worker) {
                return Ok(status.copies);
            }
            let node = self.node(client).await?;
            let silence = Duration::from_millis(node.last_seen_ms_ago);
            if silence >= REPORT_TIMEOUT || Instant::now() >= deadline {
                eprint_line(&warning!(
                    Service,
                    "worker {} has not listed its files, so only those that the cluster has recorded were checked",
                    self.worker
                ));
                return Ok(Vec::new());
            }
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
        }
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

fn is_moving(copy: &v1::OnlyCopy) -> bool {
    copy.problem.is_empty()
}
