//! Tracks the workers that reach other members of the group but not the leader, and chooses a
//! better leader for them. Times are monotonic.

use std::collections::BTreeMap;

use muster_cluster::ids::WorkerName;
use muster_consensus::ReplicaId;

/// The time for which a worker must keep calling other members. A worker that merely looks for the
/// leader follows the first redirect.
const CONFIRM_MS: u64 = 5_000;

/// The time for which a call counts. A worker tries the members in turn, seconds apart.
const MEMORY_MS: u64 = 20_000;

/// The time between two attempts to transfer leadership, during each of which writes stall.
const RETRY_MS: u64 = 30_000;

/// The maximum number of tracked workers. On an open cluster, anyone can make up names.
const MAX_WORKERS: usize = 10_000;

/// The leader's record of workers that call other members.
#[derive(Debug, Default)]
pub(crate) struct StrandedWorkers {
    workers: BTreeMap<WorkerName, Calls>,
    last_transfer_ms: Option<u64>,
}

/// A worker's calls since it last reached the leader.
#[derive(Debug)]
struct Calls {
    first_ms: u64,
    last_ms: u64,
    /// The time of the last call to each member.
    members: BTreeMap<ReplicaId, u64>,
}

impl StrandedWorkers {
    /// Records that another member has redirected a worker to the leader.
    pub(crate) fn record_redirect(&mut self, worker: WorkerName, member: ReplicaId, now_ms: u64) {
        if self.workers.len() >= MAX_WORKERS && !self.workers.contains_key(&worker) {
            return;
        }
        let calls = self.workers.entry(worker).or_insert(Calls {
            first_ms: now_ms,
            last_ms: now_ms,
            members: BTreeMap::new(),
        });
        calls.last_ms = now_ms;
        calls.members.insert(member, now_ms);
    }

    /// Records that a worker has reached the leader, even if it is then refused.
    pub(crate) fn record_arrival(&mut self, worker: &WorkerName) {
        self.workers.remove(worker);
    }

    /// Forgets old calls, and the workers that are connected.
    pub(crate) fn expire(&mut self, is_connected: impl Fn(&WorkerName) -> bool, now_ms: u64) {
        self.workers.retain(|worker, calls| {
            (calls.members).retain(|_, ms| now_ms.saturating_sub(*ms) <= MEMORY_MS);
            !calls.members.is_empty() && !is_connected(worker)
        });
    }

    /// Whether no worker has recently called another member.
    pub(crate) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    /// Iterates over the workers that cannot reach the leader.
    pub(crate) fn names(&self) -> impl Iterator<Item = &WorkerName> {
        self.confirmed().map(|(worker, _)| worker)
    }

    /// Returns the member that should lead, if more stranded workers reach it than are connected to
    /// this leader. Every transfer thus increases the number of connected workers, so leadership
    /// cannot move in a circle.
    pub(crate) fn choose_leader(
        &mut self,
        num_connected: usize,
        can_lead: impl Fn(ReplicaId) -> bool,
        now_ms: u64,
    ) -> Option<ReplicaId> {
        if (self.last_transfer_ms).is_some_and(|ms| now_ms.saturating_sub(ms) < RETRY_MS) {
            return None;
        }
        let mut counts: BTreeMap<ReplicaId, usize> = BTreeMap::new();
        for member in self.confirmed().flat_map(|(_, calls)| calls.members.keys()) {
            *counts.entry(*member).or_default() += 1;
        }
        counts.retain(|member, count| *count > num_connected && can_lead(*member));
        let (member, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        self.last_transfer_ms = Some(now_ms);
        Some(member)
    }

    fn confirmed(&self) -> impl Iterator<Item = (&WorkerName, &Calls)> {
        let workers = self.workers.iter();
        workers.filter(|(_, calls)| calls.last_ms.saturating_sub(calls.first_ms) >= CONFIRM_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(name: &str) -> WorkerName {
        WorkerName::new(name).unwrap()
    }

    /// Worker a reaches members 2 and 3, and worker b only member 2.
    fn call(stranded: &mut StrandedWorkers, now_ms: u64) {
        for (name, member) in [("a", 2), ("a", 3), ("b", 2)] {
            stranded.record_redirect(worker(name), ReplicaId(member), now_ms);
        }
    }

    #[test]
    fn leadership_moves_only_to_a_member_that_more_workers_reach() {
        let mut stranded = StrandedWorkers::default();
        call(&mut stranded, 0);
        assert_eq!(stranded.choose_leader(0, |_| true, CONFIRM_MS), None);
        call(&mut stranded, CONFIRM_MS);
        assert_eq!(stranded.names().count(), 2);
        assert_eq!(stranded.choose_leader(2, |_| true, CONFIRM_MS), None);
        let is_third = |member| member == ReplicaId(3);
        assert_eq!(stranded.choose_leader(1, is_third, CONFIRM_MS), None);
        let chosen = stranded.choose_leader(1, |_| true, CONFIRM_MS);
        assert_eq!(chosen, Some(ReplicaId(2)));
        assert_eq!(stranded.choose_leader(1, |_| true, CONFIRM_MS + 1), None);
    }

    #[test]
    fn worker_that_reaches_the_leader_or_stops_calling_is_not_stranded() {
        let mut stranded = StrandedWorkers::default();
        call(&mut stranded, 0);
        stranded.record_arrival(&worker("a"));
        call(&mut stranded, CONFIRM_MS);
        assert_eq!(Vec::from_iter(stranded.names()), [&worker("b")]);
        stranded.expire(|_| false, CONFIRM_MS + MEMORY_MS + 1);
        assert_eq!(stranded.names().count(), 0);
    }
}
