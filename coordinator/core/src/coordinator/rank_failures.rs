//! Handles the failures that ranks report as final. On a worker with a health check, the failure
//! triggers that check. If it fails too, the machine is the likely cause, and the job continues as
//! if it had lost the rank.

use std::collections::BTreeSet;

use muster_cluster::ids::JobName;

use super::Coordinator;
use crate::ranks::RankFailure;

impl Coordinator {
    /// Fails the job, unless the worker's health check has yet to show whether the job is at fault.
    pub(super) fn on_rank_failed(&mut self, job: &JobName, failure: RankFailure) {
        let link = self.leader.worker_link(&failure.worker);
        let health = link.and_then(|link| link.health.clone());
        let health = health.unwrap_or_default();
        let tracker = self.tracker_mut(job);
        // A worker repeats the report on each new stream.
        let process = failure.key.process;
        tracker
            .unchecked_failures
            .retain(|other| other.key.process != process);
        if health.is_checking {
            tracker.unchecked_failures.push(failure);
        } else if !health.failure.is_empty() {
            let reason = format!(
                "{}; the worker's health check then failed: {}",
                failure.message, health.failure
            );
            self.on_rank_lost(job, &failure.worker, failure.rank, failure.key, reason);
        } else if failure.is_final && tracker.failure_reason.is_none() {
            tracker.failure_reason = Some(format!(
                "rank {} on {}: {}",
                failure.rank, failure.worker, failure.message
            ));
            tracker.program_failure = failure.program_failure;
        }
    }

    /// Handles the failures whose health checks have ended. Returns the jobs that still wait for one.
    pub(super) fn review_rank_failures(&mut self) -> BTreeSet<JobName> {
        let mut failures = Vec::new();
        for (job, tracker) in &mut self.leader.worlds {
            let unchecked = tracker.unchecked_failures.drain(..);
            failures.extend(unchecked.map(|failure| (job.clone(), failure)));
        }
        let mut waiting = BTreeSet::new();
        for (job, failure) in failures {
            if self.state.jobs.get(&job).is_some_and(|job| job.has_world()) {
                self.on_rank_failed(&job, failure);
                if !self.tracker_mut(&job).unchecked_failures.is_empty() {
                    waiting.insert(job);
                }
            }
        }
        waiting
    }
}
