//! The check before a drained machine is given up: which files would be lost with it.

use std::time::{Duration, Instant};

use muster_client::Client;
use muster_program::snapshot::name_some;
use muster_proto::v1;

use crate::failure::Failure;
use crate::render::output::{eprint_line, escape_control_chars};
use crate::render::stored_outputs::only_copy;

/// The polling interval while files are being moved. Each poll reads every job.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time for which a worker may fail to list its files. It may be restarting, or the leader may be
/// new.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The files that exist only on drained workers.
#[derive(Debug, Default)]
pub(super) struct UniqueFiles {
    pub(super) copies: Vec<v1::OnlyCopy>,
    /// Whether the worker has not listed its files. The log may lack some, so it is not safe.
    pub(super) is_silent: bool,
    /// Whether some files had to be moved first.
    pub(super) has_waited: bool,
}

impl UniqueFiles {
    /// Waits until the leader has moved all that it can off a drained worker, and returns the rest.
    pub(super) async fn wait_for(
        client: &Client,
        worker: &str,
        shows_progress: bool,
    ) -> Result<Self, Failure> {
        let mut deadline = Instant::now() + REPORT_TIMEOUT;
        let mut last_progress = String::new();
        loop {
            let status = client.release_status(vec![worker.to_owned()]).await;
            // The drain has been recorded, so exit code 2 would be wrong.
            let status = status.map_err(|error| Failure::failed(error.to_string()))?;
            let node = drained_node(client, worker).await?;
            let moving = status.copies.iter().filter(|it| it.problem.is_empty());
            let mut jobs = Vec::from_iter(moving.map(|it| &it.job));
            jobs.dedup();
            let mut holders = status.copies.iter().flat_map(|it| &it.workers);
            let is_reported = status.safe_workers.iter().any(|it| it == worker)
                || node.connected && holders.any(|it| it == worker);
            let silence = Duration::from_millis(node.last_seen_ms_ago);
            if !jobs.is_empty() {
                deadline = Instant::now() + REPORT_TIMEOUT;
                let progress = name_some(&jobs);
                if progress != last_progress && shows_progress {
                    eprint_line(&format!("still waiting: moving the files of {progress}"));
                }
                last_progress = progress;
            } else if is_reported || silence >= REPORT_TIMEOUT || Instant::now() >= deadline {
                return Ok(Self {
                    copies: status.copies,
                    is_silent: !is_reported,
                    has_waited: !last_progress.is_empty(),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.copies.is_empty() && !self.is_silent
    }

    /// Prints a line for each finding.
    pub(super) fn print(&self, worker: &str) {
        for copy in &self.copies {
            let problem = escape_control_chars(&copy.problem);
            eprint_line(&format!("{}; {problem}", only_copy(copy)));
        }
        if self.is_silent {
            eprint_line(&format!(
                "on {worker}: any files that the cluster has not recorded; the worker has not listed them"
            ));
        }
    }
}

/// Returns a worker's status, or an error if it has stopped draining.
pub(super) async fn drained_node(client: &Client, worker: &str) -> Result<v1::NodeView, Failure> {
    let nodes = client.nodes().await?.nodes;
    let node = nodes.into_iter().find(|node| node.worker == worker);
    node.filter(|node| node.draining).ok_or_else(|| {
        Failure::failed(format!(
            "worker {worker} was returned to service while waiting"
        ))
    })
}
