//! Checks of the invariants of sharded optimizer state. A segment is lost only if every rank that
//! held it fails, and no rank retains a segment that is not assigned to it.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{Generation, ProcessId, RankId};
use muster_cluster::segments::{Holders, NUM_SEGMENTS};
use muster_cluster::state::{Heal, World};

/// A world and the progress of its ranks.
#[derive(Debug)]
struct WorldRecord {
    /// The process of each rank.
    processes: Vec<ProcessId>,
    /// For each rank, the segments that it had last reported when the world was created.
    had: Vec<BTreeSet<u32>>,
    /// The holders of each segment.
    holders: Vec<Holders>,
    /// The segments that are copied when the world starts.
    copied: BTreeSet<u32>,
    /// The processes that have completed the world's first step.
    stepped: BTreeSet<ProcessId>,
}

impl WorldRecord {
    fn have_stepped(&self) -> bool {
        self.processes.iter().all(|one| self.stepped.contains(one))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Segments {
    /// The segments that each process last reported.
    reported: BTreeMap<ProcessId, BTreeSet<u32>>,
    dead: BTreeSet<ProcessId>,
    worlds: BTreeMap<Generation, WorldRecord>,
    pub(crate) num_moves: u64,
}

impl Segments {
    /// Records that a process has exited.
    pub(crate) fn record_exit(&mut self, process: ProcessId) {
        self.dead.insert(process);
    }

    /// Records the segments that a process reports holding.
    pub(crate) fn reports(&mut self, process: ProcessId, segments: BTreeSet<u32>) {
        self.reported.insert(process, segments);
    }

    /// Records that a process has completed a step in a world.
    pub(crate) fn steps(&mut self, generation: u64, process: ProcessId) {
        if let Some(made) = self.worlds.get_mut(&Generation(generation)) {
            made.stepped.insert(process);
        }
    }

    /// Records a new world. `old` is the previous world if the job fell back to a checkpoint
    /// without being resubmitted. Returns a violation if that fallback was unnecessary.
    pub(crate) fn made(&mut self, old: Option<&World>, world: &World) -> Option<String> {
        let violation = old.and_then(|old| self.check_fallback(old));
        let size = world.ranks.len();
        let parts = world.finish.iter().flat_map(|finish| &finish.parts);
        let had = world.ranks.iter().zip(parts).map(|(rank, part)| {
            let reported = self.reported.get(&rank.process);
            let reported = reported.filter(|_| !matches!(part.heal, Some(Heal::State { .. })));
            reported.cloned().unwrap_or_default()
        });
        let mut had: Vec<BTreeSet<u32>> = had.collect();
        if world.finish.is_none() {
            let ranks = (0u32..).map(RankId).take(size);
            had = ranks.map(|rank| kept_by(&world.segments, rank)).collect();
        }
        let moves = world.finish.iter().flat_map(|finish| &finish.moves);
        let copied: BTreeSet<u32> = moves.map(|one| one.segment).collect();
        self.num_moves += copied.len() as u64;
        let made = WorldRecord {
            processes: world.ranks.iter().map(|rank| rank.process).collect(),
            had,
            holders: world.segments.clone(),
            copied,
            stepped: BTreeSet::new(),
        };
        self.worlds.insert(world.generation, made);
        violation
    }

    /// Checks that the job fell back to a checkpoint only because a segment was lost.
    ///
    /// A segment is lost when all its holders have failed. For a segment that is being copied, the
    /// holders are the ranks that had it when the world was created, until all ranks have completed
    /// the first step.
    fn check_fallback(&self, old: &World) -> Option<String> {
        let made = self.worlds.get(&old.generation)?;
        if old.finish.is_none() && made.stepped.is_empty() {
            // The world started from a checkpoint and ran no step, so the next world starts from
            // the same checkpoint.
            return None;
        }
        let is_lost = |segment: u32| {
            let ranks = (0u32..).zip(&made.processes).zip(&made.had);
            let is_moving = made.copied.contains(&segment) && !made.have_stepped();
            let mut having = ranks.filter(|((rank, _), had)| match is_moving {
                true => had.contains(&segment),
                false => made.holders[segment as usize].has(RankId(*rank)),
            });
            having.all(|((_, process), _)| self.dead.contains(process))
        };
        (!(0..NUM_SEGMENTS).any(is_lost)).then(|| {
            format!(
                "the job fell back after world {} of {:?}, although every segment has a \
                 live holder (failed processes: {:?})",
                old.generation, made.processes, self.dead
            )
        })
    }

    /// Returns a violation if a rank holds the wrong segments at the end of the job. Once all ranks
    /// have completed a step, each must hold exactly its assigned segments.
    pub(crate) fn check_end(
        &self,
        process: ProcessId,
        has: &BTreeSet<u32>,
        world: &World,
    ) -> Option<String> {
        let rank = world.ranks.iter().position(|one| one.process == process)?;
        let kept = kept_by(&world.segments, RankId(u32::try_from(rank).ok()?));
        let is_settled = self.worlds.get(&world.generation)?.have_stepped();
        (!has.is_superset(&kept) || is_settled && *has != kept)
            .then(|| format!("process {process} finished with segments {has:?}, expected {kept:?}"))
    }
}

/// Returns the segments assigned to a rank.
fn kept_by(holders: &[Holders], rank: RankId) -> BTreeSet<u32> {
    let segments = (0u32..).zip(holders);
    let kept = segments.filter(|(_, holders)| holders.has(rank));
    kept.map(|(segment, _)| segment).collect()
}
