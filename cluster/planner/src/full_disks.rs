//! The workers on which a job could not start because a disk was full. Other jobs may have filled
//! it, so the job runs elsewhere or waits, and uses up none of its restarts.

use std::collections::BTreeMap;

use muster_cluster::ids::{Generation, WorkerName};

/// The bounds of the time for which a job avoids such a worker. It doubles with each attempt.
const MIN_BACKOFF_MS: u64 = 2_000;
const MAX_BACKOFF_MS: u64 = 300_000;

/// The full disks that one job has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FullDisks(BTreeMap<WorkerName, Attempt>);

/// The last attempt to start on a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Attempt {
    generation: Generation,
    failed_ms: u64,
    backoff_ms: u64,
}

impl FullDisks {
    /// Records that a rank of this generation could not start on `worker`.
    pub fn record(&mut self, worker: &WorkerName, generation: Generation, now_ms: u64) {
        let backoff_ms = match self.0.get(worker) {
            Some(last) if last.generation == generation => return,
            Some(last) => (last.backoff_ms * 2).min(MAX_BACKOFF_MS),
            None => MIN_BACKOFF_MS,
        };
        let attempt = Attempt {
            generation,
            failed_ms: now_ms,
            backoff_ms,
        };
        self.0.insert(worker.clone(), attempt);
    }

    /// Whether a full disk has kept a rank of this generation from starting.
    pub(super) fn has_stopped(&self, generation: Generation) -> bool {
        self.0.values().any(|last| last.generation == generation)
    }

    /// Iterates over the workers on which it is too early for another attempt.
    pub(super) fn avoided(&self, now_ms: u64) -> impl Iterator<Item = &WorkerName> {
        self.0
            .iter()
            .filter(move |(_, last)| now_ms.saturating_sub(last.failed_ms) < last.backoff_ms)
            .map(|(worker, _)| worker)
    }
}
