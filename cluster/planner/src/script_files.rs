//! Keeps a script from starting elsewhere while one of its last workers has files that are not stored.

use muster_cluster::ids::WorkerName;
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::state::{StoredOutputs, World};

use super::rank_status::RunningJob;
use super::verdict::Wait;

/// The time for which a script waits for a worker that could not store its files.
const WAIT_MS: u64 = 3_600_000;

/// Returns the reason why a script must not start as `world` yet. `since_ms` is the time from which it
/// could have started. A wait for a particular worker has `waits_for_more_ranks` set.
pub(super) fn wait(running: &RunningJob<'_>, world: &World, since_ms: Option<u64>) -> Option<Wait> {
    let job = running.job;
    if !job.spec.is_script() || !job.outputs.is_enabled {
        return None;
    }
    let is_left_behind = |worker: &WorkerName| {
        running.observed.connected.contains_key(worker)
            && !job.excluded_workers.contains_key(worker)
            && world.ranks.iter().all(|it| it.location.worker != *worker)
    };
    let mut due = job.workers_with_due_outputs().into_iter();
    // A lost world keeps its workers until it is replaced.
    if let Some(worker) = due.find(|it| !job.has_world() && is_left_behind(it)) {
        return Some(Wait::new(format!(
            "waiting for {worker} to store the script's files"
        )));
    }
    let waited_ms = since_ms.map_or(0, |it| running.now_ms.saturating_sub(it));
    let is_awaited = |entry: &&StoredOutputs| {
        WorkerName::new(&entry.worker).is_ok_and(|worker| {
            // The operator has decided both that the worker stores nothing, and that jobs leave it.
            let is_given_up = entry.problem.is_empty() && running.must_leave(&worker);
            entry.is_incomplete() && is_left_behind(&worker) && !is_given_up
        })
    };
    let entry = job.last_outputs().find(is_awaited)?;
    (waited_ms < WAIT_MS).then(|| Wait {
        waits_for_more_ranks: true,
        reason: format!(
            "waiting up to {} for {}, which has files of the script that are not stored",
            format_duration_ms(WAIT_MS),
            entry.worker
        ),
    })
}
