//! The leader's task that enforces the retention limits: it measures the finished jobs, and commits
//! the removals that [`muster_coordinator_core::retention`] plans. `cleanup` deletes their files.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use muster_cluster::policy::Retention;
use muster_coordinator_core::Coordinator;
use muster_coordinator_core::catalog::Catalog;
use muster_coordinator_core::retention::{self, FinishedJob, MIN_AGE_MS, Removal};
use tonic::Status;

use crate::driver_handle::Handle;
use crate::event_files::EventFiles;
use crate::hooks::DeliveredUntil;
use crate::logs::Logs;
use crate::removal;

/// The bounds of the time between two passes.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// Within those bounds, the pause after a pass is this many times as long as planning took.
const PAUSE_FACTOR: u32 = 100;

/// A limit on the size that a job's ranks report, which keeps sums from overflowing.
const MAX_JOB_BYTES: u64 = 1 << 44;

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
            let removed = match removals {
                Ok((removals, None)) => self.remove(&removals).await,
                Ok((removals, Some(catalog))) => self.remove_with_files(&removals, &catalog).await,
                Err(status) => Err(status),
            };
            if let Err(status) = removed {
                tracing::debug!("cannot remove finished jobs: {}", status.message());
            }
        }
    }

    /// Returns the jobs to remove, and the files of all jobs if the policy deletes files.
    /// `num_exempt` is the last logged number of exempt jobs.
    async fn plan(
        &self,
        num_exempt: &mut usize,
    ) -> Result<(Vec<Removal>, Option<Catalog>), Status> {
        let notified_ms = self.delivered.as_ref().map(DeliveredUntil::get);
        let read = self.driver.read_local(move |coordinator, now| {
            let state = coordinator.state();
            let limits = state.policy.retention;
            let notified_ms = notified_ms.map_or(u64::MAX, |ms| state.wall_clock.to_stamp_ms(ms));
            let times = (coordinator.stamp_ms(now), notified_ms);
            let storing: BTreeSet<_> = coordinator.jobs_storing_outputs().cloned().collect();
            (limits != Retention::default())
                .then(|| (limits, coordinator.finished_jobs(), storing, times))
        });
        let Some((limits, mut jobs, storing, (now_ms, notified_ms))) = read.await? else {
            return Ok((Vec::new(), None));
        };
        let mut catalog = None;
        if limits.deletes_files {
            include_files(
                catalog.insert(removal::catalog(&self.driver).await?),
                &mut jobs,
            );
        }
        let is_exempt = |job: &&FinishedJob| job.has_copies && !storing.contains(&job.key.name);
        let count = jobs.iter().filter(is_exempt).count();
        if std::mem::replace(num_exempt, count) < count && catalog.is_none() {
            tracing::info!(
                jobs = count,
                "retention keeps jobs whose checkpoints are in the cluster's file stores"
            );
        }
        let enforcer = self.clone();
        let planned = crate::task::spawn_blocking(move || {
            enforcer.measure(limits, &mut jobs);
            (retention::plan(limits, jobs, now_ms, notified_ms), catalog)
        });
        (planned.await).map_err(|error| Status::internal(error.to_string()))
    }

    fn measure(&self, limits: Retention, jobs: &mut [FinishedJob]) {
        let followed = self.event_files.followed();
        for job in jobs {
            let key = job.key.to_string();
            job.is_followed = followed.contains(&key);
            if limits.max_bytes.is_some() {
                job.num_bytes += self.logs.num_bytes(&key);
            }
        }
    }

    async fn remove_with_files(
        &self,
        removals: &[Removal],
        catalog: &Catalog,
    ) -> Result<(), Status> {
        let online = self.driver.read_local(|it, _| it.online_workers()).await?;
        let names = Vec::from_iter(removals.iter().map(|it| it.job.key.name.clone()));
        removal::commit(&self.driver, None, catalog.plan(&names, &online), true).await?;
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
            self.driver.apply(None, None, command).await?;
            let removed = move |coordinator: &Coordinator, _| {
                batch.retain(|(Removal { job, .. }, _)| {
                    coordinator.job_key(&job.key.name).as_ref() != Some(&job.key)
                });
                batch
            };
            for (Removal { job, reason }, folder) in self.driver.read_local(removed).await? {
                let note = folder.map(|folder| format!("; its checkpoints remain in {folder:?}"));
                let (name, note) = (job.key.name, note.unwrap_or_default());
                tracing::info!("job {name}: removed, because {reason}{note}");
            }
        }
        Ok(())
    }
}

/// Counts the jobs' files in the file stores, and exempts only the jobs whose files must stay.
fn include_files(catalog: &Catalog, jobs: &mut [FinishedJob]) {
    for job in jobs {
        // The catalog is newer than the list, so the job may have run again.
        let entry = catalog.jobs.get(&job.key.name).filter(|entry| {
            entry.files.submitted_ms <= job.ended_ms
                && entry.obstacle.is_none()
                && catalog.reader_of(entry, &BTreeSet::new()).is_none()
        });
        job.has_copies = entry.is_none();
        job.num_bytes += entry.map_or(0, |it| it.store_bytes.min(MAX_JOB_BYTES));
    }
}
