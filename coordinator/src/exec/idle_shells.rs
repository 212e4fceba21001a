//! The leader's task that cancels the jobs of `muster shell` to which no client is attached. The
//! client may have been killed while its job was queued, or its login may have been revoked.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_cluster::job::source;
use muster_cluster::state::{Phase, StopReason};
use muster_coordinator_core::Coordinator;

use super::tickets::Tickets;
use crate::driver_handle::Handle;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time in which a client must attach to a shell that is ready, also after a leader change.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs until the future is dropped.
pub(super) async fn run(driver: Handle, tickets: Tickets) {
    let mut unattached_since = BTreeMap::<JobName, Instant>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !driver.leadership().borrow().is_leader {
            unattached_since.clear();
            continue;
        }
        let shells = driver.read_local(|coordinator, _| ready_shells(coordinator));
        let mut shells = shells.await.unwrap_or_default();
        shells.retain(|job| !tickets.is_in_use(job.as_str()));
        unattached_since.retain(|job, _| shells.contains(job));
        for job in shells {
            let since = unattached_since.entry(job.clone());
            if since.or_insert_with(Instant::now).elapsed() >= ATTACH_TIMEOUT {
                tracing::info!(job = job.as_str(), "cancelling a shell that has no client");
                let reason = StopReason::Cancelled;
                // The job may have ended in the meantime.
                let _ = driver
                    .apply(None, None, Command::Stop { job, reason })
                    .await;
            }
        }
    }
}

/// Returns the shells whose rank has its code and its Python environment.
fn ready_shells(coordinator: &Coordinator) -> Vec<JobName> {
    let is_ready = |name: &&JobName| {
        let ranks = coordinator
            .view()
            .job_view(name.as_str())
            .unwrap_or_default()
            .ranks;
        (ranks.iter()).any(|rank| matches!(rank.state.as_str(), "ready" | "running"))
    };
    let shells = coordinator.state().open_jobs().filter(|(_, job)| {
        job.phase == Phase::Running && job.spec.table().source_value(source::SHELL).is_some()
    });
    shells
        .map(|(name, _)| name)
        .filter(is_ready)
        .cloned()
        .collect()
}
