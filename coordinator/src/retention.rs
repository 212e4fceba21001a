//! The leader's task that enforces the retention limits: it commits the removals that a
//! [`RetentionPlanner`] chooses. `cleanup` deletes their events and logs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use muster_cluster::access::{Actor, Role};
use muster_cluster::policy::Retention;
use muster_coordinator_core::Coordinator;
use muster_coordinator_core::catalog::Catalog;
use muster_coordinator_core::retention::{self, MIN_AGE_MS, Removal};
use tonic::Status;

use crate::driver_handle::Handle;
use crate::files::{OutdatedRecords, RetentionPlan, RetentionPlanner};
use crate::hooks::DeliveredUntil;
use crate::removal;

/// The bounds of the time between two passes.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// Within those bounds, the pause after a pass is this many times as long as planning took.
const PAUSE_FACTOR: u32 = 100;

/// The time for which a new leader deletes no files until every worker has answered. Its log may
/// come from a backup, and only the workers can show that jobs have run since.
const RECONNECTION_TIME: Duration = Duration::from_secs(60);

/// The name in the audit log. No token can have it.
const AUDIT_NAME: &str = "(retention)";

/// Carries out the leader's retention decisions.
pub(crate) struct Enforcer {
    pub(crate) driver: Handle,
    pub(crate) planner: RetentionPlanner,
    /// `None` if this coordinator has no hooks.
    pub(crate) delivered: Option<DeliveredUntil>,
    /// Whether the cluster is secure, and therefore has an audit log.
    pub(crate) is_audited: bool,
}

/// The knowledge that a leader keeps between passes.
struct Term {
    start: Instant,
    /// The workers that have been online.
    seen_workers: BTreeSet<String>,
    /// The last logged number of exempt jobs.
    num_exempt: usize,
    outdated: OutdatedRecords,
}

impl Enforcer {
    /// Runs until the future is dropped or the driver stops.
    pub(crate) async fn run(self) {
        let mut leadership = self.driver.leadership();
        loop {
            let elected = leadership.wait_for(|current| current.is_leader);
            let Ok(epoch) = elected.await.map(|current| current.epoch) else {
                return;
            };
            tokio::select! {
                _ = self.driver.leadership_lost(epoch) => {}
                () = self.lead() => {}
            }
            if leadership.has_changed().is_err() {
                return;
            }
        }
    }

    async fn lead(&self) {
        // Clients that were waiting for a job need time to find the new leader.
        let mut pause = Duration::from_millis(MIN_AGE_MS);
        let mut term = Term {
            start: Instant::now(),
            seen_workers: BTreeSet::new(),
            num_exempt: 0,
            outdated: OutdatedRecords::new(),
        };
        loop {
            tokio::time::sleep(pause).await;
            let plan = self.plan(&mut term).await;
            let planning_time = plan.as_ref().map_or(Duration::ZERO, |it| it.planning_time);
            pause = (planning_time * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL);
            let removed = match plan {
                Ok(plan) => match &plan.catalog {
                    Some(catalog) => self.remove_with_files(&plan.removals, catalog).await,
                    None => self.remove(&plan.removals).await,
                },
                Err(status) => Err(status),
            };
            if let Err(status) = removed {
                tracing::debug!("cannot remove finished jobs: {}", status.message());
            }
        }
    }

    async fn plan(&self, term: &mut Term) -> Result<RetentionPlan, Status> {
        let read = self.driver.read_local(|coordinator, _| {
            let state = coordinator.state();
            let workers = BTreeSet::from_iter(state.nodes.keys().map(ToString::to_string));
            (
                state.policy.retention,
                workers,
                coordinator.view().online_workers(),
            )
        });
        let (limits, workers, online) = read.await?;
        term.seen_workers.extend(online);
        let is_early = term.start.elapsed() < RECONNECTION_TIME;
        let must_wait = is_early && limits.deletes_files && !workers.is_subset(&term.seen_workers);
        if must_wait || limits == Retention::default() {
            return Ok(RetentionPlan::default());
        }
        let notified_ms = self.delivered.as_ref().map(DeliveredUntil::get);
        let mut plan = self
            .planner
            .plan(limits, notified_ms, &mut term.outdated)
            .await?;
        for (job, finding) in &plan.newer {
            tracing::warn!(
                "job {job}: retention keeps it, because {finding}; submit it again to continue, or \
                 remove it with `muster rm --include-newer`"
            );
        }
        if std::mem::replace(&mut term.num_exempt, plan.num_exempt) < plan.num_exempt {
            tracing::info!(
                jobs = plan.num_exempt,
                "retention keeps jobs whose checkpoints are in the cluster's file stores"
            );
        }
        if is_early && plan.is_unverified {
            plan.removals.clear();
        }
        Ok(plan)
    }

    /// Returns the identity under which the audit log records the removals.
    fn actor(&self) -> Option<Actor> {
        self.is_audited
            .then(|| Actor::new(Role::Coordinator, AUDIT_NAME))
    }

    async fn remove_with_files(
        &self,
        removals: &[Removal],
        catalog: &Catalog,
    ) -> Result<(), Status> {
        let online = self
            .driver
            .read_local(|it, _| it.view().online_workers())
            .await?;
        let names = Vec::from_iter(removals.iter().map(|it| it.job.key.name.clone()));
        removal::commit(
            &self.driver,
            self.actor(),
            catalog.plan(&names, &online),
            true,
        )
        .await?;
        for Removal { job, reason } in removals {
            tracing::info!(
                "job {}: removed with its files, because {reason}",
                job.key.name
            );
        }
        Ok(())
    }

    /// Commits the removals one batch at a time, and logs those that took effect.
    async fn remove(&self, removals: &[Removal]) -> Result<(), Status> {
        for batch in retention::batches(removals) {
            let command = retention::command(&batch);
            let with_folders = move |coordinator: &Coordinator, _| -> Vec<_> {
                let with_folder = |removal: Removal| {
                    let job = coordinator.job(&removal.job.key.name);
                    let folder = job.and_then(|job| Some(job.latest_manifest()?.folder.clone()));
                    (removal, folder)
                };
                batch.into_iter().map(with_folder).collect()
            };
            let mut batch = self.driver.read_local(with_folders).await?;
            self.driver.apply(None, self.actor(), command).await?;
            let removed = move |coordinator: &Coordinator, _| {
                batch.retain(|(Removal { job, .. }, _)| {
                    coordinator.replicated().job_key(&job.key.name).as_ref() != Some(&job.key)
                });
                batch
            };
            for (Removal { job, reason }, folder) in self.driver.read_local(removed).await? {
                let note = folder.map(|folder| format!("; its checkpoints remain in {folder:?}"));
                let name = job.key.name;
                let note = note.unwrap_or_default();
                tracing::info!("job {name}: removed, because {reason}{note}");
            }
        }
        Ok(())
    }
}
