//! Handles the failures that ranks report as final. On a worker with a health check, the failure
//! triggers that check. If it fails too, the machine is the likely cause, and the job continues as
//! if it had lost the rank.

use super::world::WorldReports;
use crate::ranks::RankFailure;

impl WorldReports<'_> {
    /// Fails the job, unless the worker's health check has yet to show whether the job is at fault.
    pub(super) fn on_rank_failed(&mut self, failure: RankFailure) {
        let link = self.links.get_by_worker(&failure.worker);
        let health = link.and_then(|(_, link)| link.health.clone());
        let health = health.unwrap_or_default();
        let tracker = &mut *self.tracker;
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
            self.on_rank_lost(&failure.worker, failure.rank, failure.key, reason);
        } else if failure.is_final && tracker.failure_reason.is_none() {
            tracker.failure_reason = Some(format!(
                "rank {} on {}: {}",
                failure.rank, failure.worker, failure.message
            ));
            tracker.program_failure = failure.program_failure;
        }
    }
}
