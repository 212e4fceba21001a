//! Determines whether the ranks of a running job are working. Users see the result in place of the
//! job's state, and the clock of its time limit stops while it has no process.

use std::collections::BTreeSet;

use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::ids::{JobName, RankId, WorkerName};
use muster_cluster::state::{Job, Phase, Placement};
use muster_planner::CloseDirective;

use super::{Coordinator, Output, ProposalKind};

/// The time after which the report of a pull expires. A rank repeats it every second.
const PULLING_TTL_MS: u64 = 3_000;

impl Coordinator {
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

    /// Returns the number of a job's ranks that have exited, or whose workers are offline.
    pub(crate) fn num_lost_ranks(&self, name: &JobName, job: &Job) -> usize {
        let world = self
            .leader
            .worlds
            .get(name)
            .map(|tracker| &tracker.observed);
        let world = world.filter(|world| world.generation == job.generation);
        let is_lost = |(rank, placement): &(RankId, &Placement)| {
            job.queue.idle_since_ms.is_some()
                || world.is_some_and(|world| world.exits.contains_key(rank))
                || self.is_lost(&placement.location.worker)
        };
        let ranks = (0..).map(RankId).zip(placements(job));
        ranks.filter(is_lost).count()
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

    /// Whether a worker has been silent for longer than a reconnection to a new leader takes.
    fn is_lost(&self, worker: &WorkerName) -> bool {
        self.leader.silent_since_ms(worker).is_some_and(|since_ms| {
            self.now.monotonic_ms.saturating_sub(since_ms) > self.timeouts.detect_ms
        })
    }

    /// Stops the clocks of the `idle` jobs. A new world restarts a clock when it is applied. This
    /// does so if the ranks of the old one turn out to be alive.
    pub(super) fn update_idle_jobs(&mut self, idle: &BTreeSet<JobName>, outputs: &mut Vec<Output>) {
        let mut changes = Vec::new();
        for (name, job) in self.state.open_jobs() {
            let was_idle = job.queue.idle_since_ms.is_some();
            let is_idle = idle.contains(name) || was_idle && !self.leader.has_live_rank(name, job);
            if is_idle != was_idle {
                changes.push((name.clone(), is_idle));
            }
        }
        for (job, is_idle) in changes {
            let kind = ProposalKind::SetIdle(job.clone());
            let command = Command::Queue(QueueCommand::SetIdle { job, is_idle });
            self.propose_once(kind, command, outputs);
        }
    }
}

fn placements(job: &Job) -> impl Iterator<Item = &Placement> {
    job.world.iter().flat_map(|world| &world.ranks)
}
