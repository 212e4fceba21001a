//! Analysis of a job's ledger, which records the steps that each world ran. Computes which steps
//! took effect, were rolled back (void) or were repeated, and checks the worlds and checkpoints for
//! consistency.

mod branches;

use std::collections::BTreeMap;

use muster_cluster::state::{LedgerEntry, Manifest};
use muster_proto::{convert, v1};

/// The steps that one world ran. A step is identified by the number of updates before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first step that the world ran.
    pub first: u64,
    /// The exclusive end of the steps that took effect.
    pub counts_to: u64,
    /// The exclusive end of the steps that are known to have been applied.
    pub last: u64,
    /// Whether the steps from `counts_to` onward were rolled back. If not, a later world of the
    /// same history repeated them with bitwise-identical results.
    pub is_void: bool,
}

/// Returns the steps of each world, in ledger order.
#[must_use]
pub fn spans(ledger: &v1::LedgerReply) -> Vec<Span> {
    let worlds = &ledger.worlds;
    let span = |(index, world): (usize, &v1::WorldRecord)| {
        let first = world.first_step;
        // A world ends where the next one starts. If no world has started since a rollback, the
        // last world ends at the last checkpoint.
        let next = worlds.get(index + 1);
        let end = match next {
            Some(next) if is_foreign(ledger, next.first_step, next.history) => first,
            Some(next) => next.first_step,
            None if ledger.history == world.history => ledger.step,
            None => last_checkpoint(ledger),
        };
        let last = first.max(end).max(world.last_step.unwrap_or_default());
        let later = worlds[index + 1..].iter();
        let later = later.map(|later| {
            // A checkpoint from another cluster does not build on any earlier step of this job.
            let is_foreign = is_foreign(ledger, later.first_step, later.history);
            (if is_foreign { 0 } else { later.first_step }, later.history)
        });
        let pending = (ledger.history > worlds.last().map_or(0, |world| world.history))
            .then(|| (last_checkpoint(ledger), ledger.history));
        let later: Vec<(u64, u64)> = later.chain(pending).collect();
        let counts_to = later.iter().map(|(step, _)| *step).min();
        Span {
            first,
            counts_to: last.min(counts_to.unwrap_or(last)).max(first),
            last,
            is_void: later
                .iter()
                .any(|(step, history)| *step < last && *history > world.history),
        }
    };
    worlds.iter().enumerate().map(span).collect()
}

/// Returns true if `history` starts from a checkpoint that another cluster committed.
fn is_foreign(ledger: &v1::LedgerReply, step: u64, history: u64) -> bool {
    let at_step = ledger
        .committed
        .iter()
        .filter(|checkpoint| checkpoint.step == step);
    let earlier = at_step.filter(|checkpoint| checkpoint.history < history);
    earlier.map(|checkpoint| checkpoint.history).max() == Some(0)
}

/// Returns the step of the latest checkpoint.
fn last_checkpoint(ledger: &v1::LedgerReply) -> u64 {
    ledger.manifests.last().map_or(0, |manifest| manifest.step)
}

/// Returns the ledger's internal inconsistencies, without reading any training data. The list is
/// empty if the ledger is consistent.
#[must_use]
pub fn faults(ledger: &v1::LedgerReply) -> Vec<String> {
    let mut errors = Vec::new();
    let partitioned = (ledger.worlds.iter()).filter(|world| !has_replica_groups(world, ledger));
    errors.extend(partitioned.filter_map(shard_error));
    errors.extend(hash_errors(&ledger.worlds));
    errors.extend(
        ledger
            .branches
            .iter()
            .filter_map(|it| branches::error(it, ledger)),
    );
    let hashes: BTreeMap<(u64, u64), &str> = ledger
        .committed
        .iter()
        .map(|checkpoint| {
            (
                (checkpoint.history, checkpoint.step),
                checkpoint.manifest_hash.as_str(),
            )
        })
        .collect();
    let mut previous: Option<&v1::WorldRecord> = None;
    let mut start = 0;
    for world in &ledger.worlds {
        let generation = world.generation;
        let expected = previous.map_or(1, |previous| previous.generation + 1);
        if generation != expected {
            errors.push(format!(
                "found generation {generation}, expected generation {expected}"
            ));
        }
        if previous.is_some_and(|previous| previous.history > world.history) {
            errors.push(format!(
                "generation {generation} goes back to history {}",
                world.history
            ));
        }
        let is_new_history = previous.is_none_or(|previous| previous.history != world.history);
        if is_new_history {
            start = world.first_step;
        }
        let has_source = hashes
            .keys()
            .any(|(history, step)| *step == start && *history < world.history);
        if is_new_history && start > 0 && !has_source {
            errors.push(format!(
                "history {} starts at step {start}, but no checkpoint of that step was \
                 committed earlier",
                world.history
            ));
        }
        if world.first_step < start {
            errors.push(format!(
                "generation {generation} starts at step {}, before the start of its history \
                 at step {start}",
                world.first_step
            ));
        }
        previous = Some(world);
    }
    for manifest in &ledger.manifests {
        errors.extend(manifest_error(manifest, ledger, &hashes));
    }
    let pairs = ledger.manifests.windows(2);
    let out_of_order = pairs.filter(|pair| pair[0].step >= pair[1].step);
    errors.extend(out_of_order.map(|pair| {
        format!(
            "the manifest of step {} is listed after that of step {}",
            pair[1].step, pair[0].step
        )
    }));
    errors
}

/// Checks each world against `told_hash`, the hash in the event that was written when the world
/// started.
fn hash_errors(worlds: &[v1::WorldRecord]) -> Vec<String> {
    let mut last_hash = String::new();
    let mut errors = Vec::new();
    for world in worlds {
        let previous_hash = std::mem::replace(&mut last_hash, world.told_hash.clone());
        let generation = world.generation;
        let entry = match LedgerEntry::try_from(world.clone()) {
            Ok(entry) => entry,
            Err(error) => {
                errors.push(format!("generation {generation}: {error}"));
                continue;
            }
        };
        // A masked reason does not give the recorded hash, so only the coordinator can compute it.
        let hash = match world.unmasked_hash.as_str() {
            "" => entry.chained_hash(&previous_hash),
            hash => hash.to_owned(),
        };
        if entry.hash.is_empty() {
            errors.push(format!(
                "generation {generation}: its start event is missing"
            ));
        } else if entry.hash != hash {
            errors.push(format!(
                "generation {generation} or an earlier one does not match the event written \
                 when it started: the ledger has hash {hash}, but the event has {}",
                entry.hash
            ));
        }
    }
    errors
}

/// Whether a world consists of replica groups, whose ranks each have the whole range of shards. A
/// program may have had groups in an earlier submission.
fn has_replica_groups(world: &v1::WorldRecord, ledger: &v1::LedgerReply) -> bool {
    let is_shared = |pair: &[v1::Placement]| {
        (pair[0].shards_start, pair[1].shards_start) == (0, 0)
            && pair[0].shards_end == pair[1].shards_end
    };
    let spec = || convert::job_from_proto(ledger.job_spec.clone()?).ok();
    world.ranks.len() > 1
        && world.ranks.windows(2).all(is_shared)
        && spec().is_some_and(|spec| spec.is_program())
}

/// Checks that a world's ranks cover a contiguous range of shards from 0, without overlap.
fn shard_error(world: &v1::WorldRecord) -> Option<String> {
    let mut next = 0;
    for rank in &world.ranks {
        if rank.shards_start != next || rank.shards_end <= next {
            return Some(format!(
                "generation {}: rank {} has shards {}..{}, but the next shard is {next}",
                world.generation, rank.rank, rank.shards_start, rank.shards_end
            ));
        }
        next = rank.shards_end;
    }
    None
}

/// Checks that a checkpoint manifest matches its commit event and belongs to a recorded world.
fn manifest_error(
    manifest: &v1::Manifest,
    ledger: &v1::LedgerReply,
    hashes: &BTreeMap<(u64, u64), &str>,
) -> Option<String> {
    let history = manifest.history;
    let step = manifest.step;
    let actual_hash = Manifest::from(manifest.clone()).hash();
    let Some(committed) = hashes.get(&(history, step)) else {
        return Some(format!(
            "step {step}: the manifest belongs to history {history}, but its commit event is missing"
        ));
    };
    if *committed != actual_hash {
        return Some(format!(
            "step {step}: the manifest has hash {actual_hash}, but was committed with {committed}"
        ));
    }
    if (history, manifest.generation) == (0, 0) {
        // Another cluster committed this checkpoint, so its world is not in this ledger. The job
        // resumed from the checkpoint files.
        return None;
    }
    let worlds = &ledger.worlds;
    let has_world = |world: &v1::WorldRecord| {
        (world.history, world.generation) == (history, manifest.generation)
    };
    if !worlds.iter().any(has_world) {
        return Some(format!(
            "step {step}: the manifest belongs to generation {} in history {history}, but \
             there was no such world",
            manifest.generation
        ));
    }
    let later = worlds
        .iter()
        .find(|world| world.history > history && world.first_step < step);
    later.map(|world| {
        format!(
            "step {step}: the manifest belongs to history {history}, but history {} resumed \
             at step {}",
            world.history, world.first_step
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn world(history: u64, generation: u64, first_step: u64, last: Option<u64>) -> v1::WorldRecord {
        let ranks = [(0, 0, 4), (1, 4, 8)].map(|(rank, shards_start, shards_end)| v1::Placement {
            rank,
            shards_start,
            shards_end,
            worker: "a".to_owned(),
            ..Default::default()
        });
        v1::WorldRecord {
            history,
            generation,
            first_step,
            last_step: last,
            ranks: ranks.to_vec(),
            ..Default::default()
        }
    }

    fn manifest(history: u64, generation: u64, step: u64) -> v1::Manifest {
        v1::Manifest {
            history,
            generation,
            step,
            ..Default::default()
        }
    }

    /// Builds a ledger with matching events for its worlds and manifests.
    fn ledger(
        mut worlds: Vec<v1::WorldRecord>,
        manifests: Vec<v1::Manifest>,
        step: u64,
    ) -> v1::LedgerReply {
        let committed = manifests
            .iter()
            .map(|manifest| v1::CommittedCheckpoint {
                history: manifest.history,
                step: manifest.step,
                manifest_hash: Manifest::from(manifest.clone()).hash(),
            })
            .collect();
        let mut last_hash = String::new();
        for world in &mut worlds {
            let entry = LedgerEntry::try_from(world.clone()).unwrap();
            world.told_hash = entry.chained_hash(&last_hash);
            last_hash.clone_from(&world.told_hash);
        }
        v1::LedgerReply {
            history: worlds.last().map_or(1, |world| world.history),
            worlds,
            manifests,
            step,
            committed,
            ..Default::default()
        }
    }

    fn span(first: u64, counts_to: u64, last: u64, is_void: bool) -> Span {
        Span {
            first,
            counts_to,
            last,
            is_void,
        }
    }

    #[test]
    fn recovered_world_continues_where_its_predecessor_stopped() {
        let worlds = vec![world(1, 1, 0, Some(40)), world(1, 2, 41, Some(60))];
        let ledger = ledger(worlds, vec![], 60);
        assert_eq!(
            spans(&ledger),
            [span(0, 41, 41, false), span(41, 60, 60, false)]
        );
        assert_eq!(faults(&ledger), [""; 0]);
    }

    #[test]
    fn recovered_world_may_start_at_an_earlier_step() {
        let worlds = vec![
            world(1, 1, 0, Some(40)),
            world(1, 2, 40, Some(41)),
            world(1, 3, 39, Some(60)),
        ];
        let ledger = ledger(worlds, vec![], 60);
        assert_eq!(
            spans(&ledger),
            [
                span(0, 39, 40, false),
                span(40, 40, 41, false),
                span(39, 60, 60, false)
            ]
        );
        assert_eq!(faults(&ledger), [""; 0]);
    }

    #[test]
    fn rollback_voids_later_steps() {
        let worlds = vec![
            world(1, 1, 0, Some(30)),
            world(1, 2, 30, Some(37)),
            world(2, 3, 25, Some(60)),
        ];
        let ledger = ledger(worlds, vec![manifest(1, 1, 25), manifest(2, 3, 50)], 60);
        assert_eq!(
            spans(&ledger),
            [
                span(0, 25, 30, true),
                span(30, 30, 37, true),
                span(25, 60, 60, false)
            ]
        );
        assert_eq!(faults(&ledger), [""; 0]);
    }

    #[test]
    fn job_resumed_from_its_final_checkpoint_loses_no_steps() {
        let mut ledger = ledger(vec![world(1, 1, 0, Some(40))], vec![manifest(1, 1, 40)], 40);
        // The job was resubmitted and has no world yet.
        ledger.history = 2;
        assert_eq!(spans(&ledger), [span(0, 40, 40, false)]);
        assert_eq!(faults(&ledger), [""; 0]);
    }

    #[test]
    fn job_resumes_from_checkpoint_committed_by_another_cluster() {
        let worlds = vec![world(1, 1, 0, Some(4)), world(2, 2, 40, Some(60))];
        let ledger = ledger(worlds, vec![manifest(0, 0, 40), manifest(2, 2, 60)], 60);
        assert_eq!(
            spans(&ledger),
            [span(0, 0, 4, true), span(40, 60, 60, false)]
        );
        assert_eq!(faults(&ledger), [""; 0]);
    }

    #[test]
    fn fresh_start_voids_earlier_steps() {
        let worlds = vec![world(1, 1, 0, Some(40)), world(2, 2, 0, Some(5))];
        let ledger = ledger(worlds, vec![], 5);
        assert_eq!(spans(&ledger), [span(0, 0, 40, true), span(0, 5, 5, false)]);
        assert_eq!(faults(&ledger), [""; 0]);
    }

    #[test]
    fn inconsistent_ledger_is_reported_with_its_location() {
        let valid = || {
            ledger(
                vec![world(1, 1, 0, Some(30)), world(2, 2, 25, Some(60))],
                vec![manifest(1, 1, 25), manifest(2, 2, 50)],
                60,
            )
        };
        assert_eq!(faults(&valid()), [""; 0]);
        type Tamper = fn(&mut v1::LedgerReply);
        let cases: [(Tamper, &str); 13] = [
            (
                |ledger| drop(ledger.worlds.remove(0)),
                "found generation 2, expected generation 1",
            ),
            (
                |ledger| ledger.worlds[1].first_step = 24,
                "history 2 starts at step 24, but no checkpoint",
            ),
            (
                |ledger| ledger.worlds[1].history = 0,
                "generation 2 goes back to history 0",
            ),
            (
                |ledger| ledger.worlds[1].first_step = 26,
                "generation 2 or an earlier one does not match the event",
            ),
            (
                |ledger| ledger.worlds[0].ranks[1].worker = "b".to_owned(),
                "generation 1 or an earlier one does not match the event",
            ),
            (
                |ledger| ledger.worlds[0].reason = "another".to_owned(),
                "generation 1 or an earlier one does not match the event",
            ),
            (
                |ledger| ledger.worlds[1].told_hash.clear(),
                "generation 2: its start event is missing",
            ),
            (
                |ledger| ledger.worlds[1].told_hash.replace_range(..4, "0000"),
                "generation 2 or an earlier one does not match the event",
            ),
            (
                |ledger| ledger.worlds[0].ranks[1].shards_start = 5,
                "rank 1 has shards 5..8, but the next shard is 4",
            ),
            (
                |ledger| ledger.manifests[1].trace = "other".to_owned(),
                "step 50: the manifest has hash",
            ),
            (
                |ledger| ledger.manifests[1].step = 51,
                "step 51: the manifest belongs to history 2, but its commit event is missing",
            ),
            (
                |ledger| ledger.manifests[0].generation = 7,
                "step 25: the manifest belongs to generation 7 in history 1, but there was \
                 no such world",
            ),
            (
                |ledger| ledger.manifests.reverse(),
                "the manifest of step 25 is listed after that of step 50",
            ),
        ];
        for (tamper, expected) in cases {
            let mut ledger = valid();
            tamper(&mut ledger);
            let errors = faults(&ledger).join("\n");
            assert!(errors.contains(expected), "{expected:?} in {errors:?}");
        }
    }
}
