//! Measures and inspects the finished jobs, so that [`muster_coordinator_core::retention`] can
//! decide which to remove. Retention and its dry run share this.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use muster_cluster::ids::JobName;
use muster_cluster::policy::{Policy, Retention};
use muster_cluster::state::JobFiles;
use muster_coordinator_core::catalog::Catalog;
use muster_coordinator_core::retention::{self, FinishedJob, Removal};
use muster_proto::v1;
use tonic::Status;

use super::directory::Directory;
use super::inspection::inspect;
use crate::driver_handle::Handle;
use crate::event_files::EventFiles;
use crate::logs::Logs;
use crate::removal;

/// A limit on the size that a job's ranks report, which keeps sums from overflowing.
const MAX_JOB_BYTES: u64 = 1 << 44;

/// The sources of retention's decisions.
#[derive(Clone)]
pub(crate) struct RetentionPlanner {
    pub(super) driver: Handle,
    pub(super) directory: Directory,
    pub(super) event_files: EventFiles,
    pub(super) logs: Logs,
}

/// The jobs that exceed the limits.
#[derive(Debug, Default)]
pub(crate) struct RetentionPlan {
    /// The jobs to remove, oldest first.
    pub(crate) removals: Vec<Removal>,
    /// The files of all jobs, if the policy deletes files.
    pub(crate) catalog: Option<Catalog>,
    /// The number of jobs that are kept because the file stores hold their checkpoints.
    pub(crate) num_exempt: usize,
    /// The jobs that this plan is the first to keep for their newer work, with the findings.
    pub(crate) newer: BTreeMap<JobName, String>,
    /// Whether a worker that is online has not inspected the jobs to remove.
    pub(crate) is_unverified: bool,
    /// The time that planning took, without the wait for the workers.
    pub(crate) planning_time: Duration,
}

/// The records that are known to be older than their jobs' files. They are not inspected again.
pub(crate) type OutdatedRecords = BTreeMap<JobName, JobFiles>;

impl RetentionPlanner {
    /// Applies `limits` to the finished jobs. Hooks have been notified of all jobs that ended until
    /// the wall-clock time `notified_ms`, or of all if it is `None`.
    pub(crate) async fn plan(
        &self,
        limits: Retention,
        notified_ms: Option<u64>,
        outdated: &mut OutdatedRecords,
    ) -> Result<RetentionPlan, Status> {
        let start = Instant::now();
        let read = self.driver.read_local(move |coordinator, now| {
            let clock = &coordinator.state().wall_clock;
            let notified_ms = notified_ms.map_or(u64::MAX, |ms| clock.to_stamp_ms(ms));
            let times = (coordinator.stamp_ms(now), notified_ms);
            let storing: BTreeSet<_> = coordinator
                .replicated()
                .jobs_storing_outputs()
                .cloned()
                .collect();
            (
                coordinator.replicated().finished_jobs(),
                storing,
                coordinator.view().online_workers(),
                times,
            )
        });
        let (jobs, storing, online, (now_ms, notified_ms)) = read.await?;
        let planner = self.clone();
        let mut jobs = blocking(move || planner.measure(limits, jobs)).await?;
        let decide = |jobs| blocking(move || retention::plan(limits, jobs, now_ms, notified_ms));
        let mut plan = RetentionPlan::default();
        if !limits.deletes_files {
            let is_exempt = |job: &&FinishedJob| job.has_copies && !storing.contains(&job.key.name);
            plan.num_exempt = jobs.iter().filter(is_exempt).count();
            plan.removals = decide(jobs).await?;
            plan.planning_time = start.elapsed();
            return Ok(plan);
        }

        let catalog = removal::catalog(&self.driver).await?;
        include_files(&catalog, &mut jobs);
        outdated.retain(|name, files| catalog.jobs.get(name).is_some_and(|it| it.files == *files));
        plan.planning_time = start.elapsed();
        // Keeping a job also keeps its array, so each finding needs a new decision.
        loop {
            for job in &mut jobs {
                job.has_copies |= outdated.contains_key(&job.key.name);
            }
            plan.removals = decide(jobs.clone()).await?;
            let entries = plan
                .removals
                .iter()
                .filter_map(|it| catalog.jobs.get(&it.job.key.name));
            let entries = Vec::from_iter(entries);
            let inspection = inspect(&self.directory, &entries, &online).await;
            plan.is_unverified = inspection.is_incomplete;
            if inspection.newer.is_empty() {
                break;
            }
            let found = entries
                .into_iter()
                .map(|entry| &entry.files)
                .filter(|it| inspection.newer.contains_key(&it.job));
            outdated.extend(found.map(|files| (files.job.clone(), files.clone())));
            plan.newer.extend(inspection.newer);
        }
        plan.catalog = Some(catalog);
        Ok(plan)
    }

    /// Returns the jobs that the current policy, or the one in the request, would remove.
    pub(super) async fn dry_run(
        &self,
        request: v1::PlanRetentionRequest,
    ) -> Result<v1::PlanRetentionReply, Status> {
        let current = self
            .driver
            .read_linearizable(|it, _| it.state().policy.retention)
            .await?;
        let policy = request
            .policy
            .map(|text| Policy::parse(&text, "policy"))
            .transpose();
        let policy = policy.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let limits = policy.map_or(current, |it| it.retention);
        let plan = self.plan(limits, None, &mut OutdatedRecords::new()).await?;
        let catalog = match plan.catalog {
            Some(catalog) => catalog,
            None => removal::catalog(&self.driver).await?,
        };
        let verdict = |job: &JobName, reason: String| v1::RetentionVerdict {
            job: job.to_string(),
            owner: catalog
                .jobs
                .get(job)
                .map(|it| it.files.owner.clone())
                .unwrap_or_default(),
            reason,
        };
        let removed = plan.removals.iter();
        let kept = plan.newer.into_iter();
        Ok(v1::PlanRetentionReply {
            removed: removed
                .map(|it| verdict(&it.job.key.name, it.reason.to_string()))
                .collect(),
            kept: kept.map(|(job, finding)| verdict(&job, finding)).collect(),
            deletes_files: limits.deletes_files,
        })
    }

    fn measure(&self, limits: Retention, mut jobs: Vec<FinishedJob>) -> Vec<FinishedJob> {
        let followed = self.event_files.followed();
        for job in &mut jobs {
            let key = job.key.to_string();
            job.is_followed = followed.contains(&key);
            if limits.max_bytes.is_some() {
                job.num_bytes += self.logs.num_bytes(&key);
            }
        }
        jobs
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let result = crate::task::spawn_blocking(work).await;
    result.map_err(|error| Status::internal(error.to_string()))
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
