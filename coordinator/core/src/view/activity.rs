//! Determines whether the ranks of a running job are working. Users see the result in place of the
//! job's state.

use std::collections::BTreeSet;

use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::{Job, Phase};
use muster_planner::CloseDirective;

use super::View;
use crate::leader::placements;

/// The time after which the report of a pull expires. A rank repeats it every second.
const PULLING_TTL_MS: u64 = 3_000;

impl View<'_> {
    /// Returns the value of `JobView.inactive_status`.
    pub(crate) fn inactive_status(&self, name: &JobName, job: &Job) -> &'static str {
        // Such a world trains until its next step boundary.
        let is_resizing = matches!(
            self.leader.closing.get(name),
            Some((_, CloseDirective::AfterStep(_)))
        );
        let is_waiting = self.leader.waits.contains_key(name) && !is_resizing;
        let is_unreachable = || placements(job).all(|rank| self.is_lost(&rank.location.worker));
        match job.phase {
            Phase::Storing(_) if job.phase.as_str() == Phase::Running.as_str() => "storing",
            Phase::Running if is_waiting || job.queue.idle_since_ms.is_some() => "waiting",
            Phase::Running if is_unreachable() => "unreachable",
            Phase::Running if self.pulling_note(name, job).is_some() => "pulling",
            _ => "",
        }
    }

    /// Returns a clause about a worker that is pulling the job's image, if there is one.
    pub(crate) fn pulling_note(&self, name: &JobName, job: &Job) -> Option<String> {
        let pulling_ms = &self.leader.worlds.get(name)?.pulling_ms;
        let is_recent = |ms: &u64| self.now.monotonic_ms.saturating_sub(*ms) <= PULLING_TTL_MS;
        let rank = placements(job).find(|it| pulling_ms.get(&it.process).is_some_and(is_recent))?;
        Some(format!("pulling the image on {}", rank.location.worker))
    }

    /// Returns a clause about the offline workers of a job whose ranks have not failed.
    pub(crate) fn offline_note(&self, job: &Job) -> Option<String> {
        let workers = placements(job).map(|rank| &rank.location.worker);
        let offline: BTreeSet<&WorkerName> = workers.filter(|it| self.is_lost(it)).collect();
        let first = offline.first()?;
        let others = match offline.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "no heartbeat from {first}{others}; the ranks there may still be running"
        ))
    }

    /// Returns the autoscaler's reason why a job has no machines yet.
    pub(crate) fn pool_note(&self, job: &JobName) -> Option<String> {
        self.pools_report()?.waiting_jobs.get(job.as_str()).cloned()
    }

    fn is_lost(&self, worker: &WorkerName) -> bool {
        self.leader.is_lost(worker, self.now, self.timeouts)
    }
}
