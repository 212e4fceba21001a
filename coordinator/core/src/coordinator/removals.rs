//! Applies the removal of finished jobs, and separates later jobs from removed ones with the same
//! name. The `retention` module decides which jobs to remove.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::command::{Command, QueueCommand, RemovalCommand};
use muster_cluster::ids::{JobName, ProcessId};
use muster_cluster::policy::Retention;
use muster_cluster::state::{ClusterState, Job};
use muster_proto::v1;

use super::{Coordinator, Output};
use crate::job_key::JobKey;
use crate::job_progress::JobProgress;
use crate::links::Session;
use crate::retention::FinishedJob;

impl Coordinator {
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

    /// Returns the key under which a job's files are stored, or `None` if no job has this name.
    #[must_use]
    pub fn job_key(&self, name: &JobName) -> Option<JobKey> {
        let open = self.job_progress(name).map(|open| open.removal_round);
        Some(JobKey {
            removal_round: open.or_else(|| self.archive.removal_round_of(name))?,
            name: name.clone(),
        })
    }

    /// Removes finished jobs, unless retention has been turned off since the leader chose them.
    pub(super) fn remove_jobs(&mut self, jobs: &BTreeMap<JobName, u64>) {
        if self.state.policy.retention != Retention::default() {
            for job in jobs.keys().filter_map(|name| self.archive.listed(name)) {
                self.changes.record(job.name, &job.summary.owner);
            }
            self.snapshots.has_removals |= self.archive.forget(jobs, &open_arrays(&self.state));
            self.forget_removed_arrays();
        }
    }

    /// Returns the jobs that a command will remove, unless it is refused.
    pub(super) fn jobs_to_remove(&self, command: Option<&Command>) -> Vec<Arc<Job>> {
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

    /// Drops what the coordinator knows of the jobs or the worker that the state has just removed.
    pub(super) fn on_removal(
        &mut self,
        removal: &RemovalCommand,
        removed: &[Arc<Job>],
        outputs: &mut Vec<Output>,
    ) {
        match removal {
            RemovalCommand::Jobs { jobs, .. } => {
                let mut round = self.archive.removal_round + 1;
                for files in jobs {
                    self.progress.remove(&files.job);
                    round = round.max(files.newest_process);
                }
                self.archive.removal_round = round;
                self.snapshots.has_removals = true;
                for job in removed.iter().filter(|job| !job.has_completed()) {
                    self.archive.removed_failures.insert(&job.spec);
                }
                self.forget_removed_arrays();
            }
            RemovalCommand::Worker(worker) => self.leader.forget_worker(worker, outputs),
            RemovalCommand::Deleted { .. } | RemovalCommand::Holder { .. } => {}
        }
    }

    /// Returns the message that applies the retention limits to a worker's own logs.
    pub(super) fn log_retention_message(&self, session: Session) -> Output {
        let retention = &self.state.policy.retention;
        let message = v1::to_worker::Message::LogRetention(v1::LogRetention {
            max_age_ms: retention.max_age_ms,
            max_bytes: retention.max_bytes,
        });
        Output::ToWorker { session, message }
    }

    /// Gives a job that was just queued the current removal round, if the job is new.
    pub(super) fn assign_removal_round(&mut self, name: &JobName) {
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

    /// Whether a process belongs to a removed job that had the name of this open job.
    pub(super) fn is_process_of_removed_job(&self, name: &JobName, process: u64) -> bool {
        self.job_progress(name)
            .is_some_and(|progress| (1..=progress.removal_round).contains(&process))
    }
}

/// Returns the arrays that have an open job.
fn open_arrays(state: &ClusterState) -> BTreeSet<&JobName> {
    let jobs = state.open_jobs();
    jobs.filter_map(|(_, job)| job.spec.queue.array.as_ref())
        .collect()
}
