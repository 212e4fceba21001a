//! Applies the removal of finished jobs, and separates later jobs from removed ones with the same
//! name. The `retention` module decides which jobs to remove.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::command::{Command, QueueCommand, RemovalCommand};
use muster_cluster::ids::{JobName, ProcessId};
use muster_cluster::policy::Retention;
use muster_cluster::state::{ClusterState, Job, JobFiles};

use super::Replicated;
use crate::job_progress::JobProgress;
use crate::retention::FinishedJob;

impl Replicated {
    /// Returns every job that has ended, except those of an array with an open job.
    #[must_use]
    pub fn finished_jobs(&self) -> Vec<FinishedJob> {
        let open = open_arrays(&self.state);
        let clock = &self.state.wall_clock;
        let jobs = self.archive.finished_jobs().map(|mut job| {
            // Under an earlier build, a jump ahead has advanced the timestamps but not the age.
            let by_wall_clock = clock.to_stamp_ms(clock.past_wall_ms(job.ended_ms));
            job.ended_ms = job.ended_ms.max(by_wall_clock);
            job
        });
        jobs.filter(|job| job.array.as_ref().is_none_or(|array| !open.contains(array)))
            .collect()
    }

    /// Removes finished jobs, unless retention has been turned off since the leader chose them.
    /// Returns whether any job was removed.
    pub(crate) fn remove_jobs(&mut self, jobs: &BTreeMap<JobName, u64>) -> bool {
        if self.state.policy.retention == Retention::default() {
            return false;
        }
        for job in jobs.keys().filter_map(|name| self.archive.listed(name)) {
            self.changes.record(job.name, &job.summary.owner);
        }
        let has_removed = self.archive.forget(jobs, &open_arrays(&self.state));
        self.forget_removed_arrays();
        has_removed
    }

    /// Returns the jobs that a command will remove, unless it is refused.
    pub(crate) fn jobs_to_remove(&self, command: Option<&Command>) -> Vec<Arc<Job>> {
        let Some(Command::Queue(QueueCommand::Remove(RemovalCommand::Jobs { jobs, .. }))) = command
        else {
            return Vec::new();
        };
        let jobs = jobs.iter().filter_map(|it| self.state.jobs.get(&it.job));
        jobs.cloned().collect()
    }

    /// Returns a job of the same array that was removed although it had not completed.
    pub(crate) fn removed_failure(&self, job: &Job) -> Option<String> {
        let name = self.archive.removed_failures.first_beside(&job.spec)?;
        Some(name.to_string())
    }

    /// Drops the removed failures of the arrays that have no job left.
    fn forget_removed_arrays(&mut self) {
        let mut failures = std::mem::take(&mut self.archive.removed_failures);
        failures.retain_arrays(|owner, array| {
            let is_member = |job: &Arc<Job>| {
                job.spec.owner == owner && job.spec.queue.array.as_ref() == Some(array)
            };
            let mut ended = self.archive.members_of(array).filter_map(|it| self.job(it));
            self.state.jobs.values().any(is_member) || ended.any(|job| is_member(&job))
        });
        self.archive.removed_failures = failures;
    }

    /// Drops what the coordinator knows of the jobs that the state has just removed.
    pub(crate) fn on_jobs_removed(&mut self, jobs: &[JobFiles], removed: &[Arc<Job>]) {
        let mut round = self.archive.removal_round + 1;
        for files in jobs {
            self.progress.remove(&files.job);
            round = round.max(files.newest_process);
        }
        self.archive.removal_round = round;
        for job in removed.iter().filter(|job| !job.has_completed()) {
            self.archive.removed_failures.insert(&job.spec);
        }
        self.forget_removed_arrays();
    }

    /// Gives a job that was just queued the current removal round, if the job is new.
    pub(crate) fn assign_removal_round(&mut self, name: &JobName) {
        let round = self.archive.removal_round;
        if !self.progress.contains_key(name)
            && let Some(job) = self.state.jobs.get_mut(name)
        {
            // A disconnected worker may still run a process of a removed job with this name.
            Arc::make_mut(job).newest_process = ProcessId(round);
            let progress = Arc::new(JobProgress::in_round(round));
            self.progress.insert(name.clone(), progress);
        }
    }
}

/// Returns the arrays that have an open job.
fn open_arrays(state: &ClusterState) -> BTreeSet<&JobName> {
    let jobs = state.open_jobs();
    jobs.filter_map(|(_, job)| job.spec.queue.array.as_ref())
        .collect()
}
