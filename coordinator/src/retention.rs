//! The leader's task that enforces the retention limits: it measures the finished jobs, and commits
//! the removals that [`muster_coordinator_core::retention`] plans. `cleanup` deletes their files.

use std::time::{Duration, Instant};

use muster_cluster::policy::Retention;
use muster_coordinator_core::Coordinator;
use muster_coordinator_core::retention::{self, FinishedJob, MIN_AGE_MS, Removal};
use tonic::Status;

use crate::driver_handle::Handle;
use crate::event_files::EventFiles;
use crate::hooks::DeliveredUntil;
use crate::logs::Logs;
use crate::system::wall_ms;

/// The bounds of the time between two passes.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// Within those bounds, the pause after a pass is this many times as long as planning took.
const PAUSE_FACTOR: u32 = 100;

/// The sources of the leader's retention decisions.
#[derive(Clone)]
pub(crate) struct Enforcer {
    pub(crate) driver: Handle,
    pub(crate) event_files: EventFiles,
    pub(crate) logs: Logs,
    /// `None` if this coordinator has no hooks.
    pub(crate) delivered: Option<DeliveredUntil>,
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
        let mut num_exempt = 0;
        loop {
            tokio::time::sleep(pause).await;
            let start = Instant::now();
            let removals = self.plan(&mut num_exempt).await;
            pause = (start.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL);
            if let Err(status) = async { self.remove(&removals?).await }.await {
                tracing::debug!("cannot remove finished jobs: {}", status.message());
            }
        }
    }

    /// Returns the jobs to remove. `num_exempt` is the last logged number of exempt jobs.
    async fn plan(&self, num_exempt: &mut usize) -> Result<Vec<Removal>, Status> {
        let read = self.driver.read(true, |coordinator, _| {
            let limits = coordinator.state().policy.retention;
            (limits != Retention::default()).then(|| (limits, coordinator.finished_jobs()))
        });
        let Some((limits, jobs)) = read.await? else {
            return Ok(Vec::new());
        };
        let count = jobs.iter().filter(|job| job.has_copies).count();
        if std::mem::replace(num_exempt, count) < count {
            tracing::info!(
                jobs = count,
                "retention keeps jobs whose checkpoints are in the cluster's file stores"
            );
        }
        let enforcer = self.clone();
        let planned = tokio::task::spawn_blocking(move || enforcer.measure_and_plan(limits, jobs));
        (planned.await).map_err(|error| Status::internal(error.to_string()))
    }

    fn measure_and_plan(&self, limits: Retention, mut jobs: Vec<FinishedJob>) -> Vec<Removal> {
        let followed = self.event_files.followed();
        for job in &mut jobs {
            let key = job.key.to_string();
            job.is_followed = followed.contains(&key);
            if limits.max_bytes.is_some() {
                job.num_bytes += self.logs.num_bytes(&key);
            }
        }
        let notified_until_ms = (self.delivered.as_ref()).map_or(u64::MAX, DeliveredUntil::get);
        retention::plan(limits, jobs, wall_ms(), notified_until_ms)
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
            let mut batch = self.driver.read(true, with_folders).await?;
            self.driver.apply(None, None, command).await?;
            let removed = move |coordinator: &Coordinator, _| {
                batch.retain(|(Removal { job, .. }, _)| {
                    coordinator.job_key(&job.key.name).as_ref() != Some(&job.key)
                });
                batch
            };
            for (Removal { job, reason }, folder) in self.driver.read(true, removed).await? {
                let note = folder.map(|folder| format!("; its checkpoints remain in {folder:?}"));
                let (name, note) = (job.key.name, note.unwrap_or_default());
                tracing::info!("job {name}: removed, because {reason}{note}");
            }
        }
        Ok(())
    }
}
