//! Checks of the invariants of sharded optimizer state. A segment is lost only if every rank that
//! held it fails, and no rank retains a segment that is not assigned to it.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{Generation, ProcessId, RankId};
use muster_cluster::segments::{Holders, NUM_SEGMENTS};
use muster_cluster::state::{CatchUp, World};

/// A world and the progress of its ranks.
#[derive(Debug)]
struct WorldRecord {
    /// The process of each rank.
    processes: Vec<ProcessId>,
    /// For each rank, the segments that it had last reported when the world was created.
    initial_segments: Vec<BTreeSet<u32>>,
    /// The holders of each segment.
    holders: Vec<Holders>,
    /// The segments that are copied when the world starts.
    copied: BTreeSet<u32>,
    /// The processes that have completed the world's first step.
    stepped: BTreeSet<ProcessId>,
}

impl WorldRecord {
    fn all_completed_step(&self) -> bool {
        self.processes.iter().all(|id| self.stepped.contains(id))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Segments {
    /// The segments that each process last reported.
    reported: BTreeMap<ProcessId, BTreeSet<u32>>,
    exited: BTreeSet<ProcessId>,
    worlds: BTreeMap<Generation, WorldRecord>,
    pub(crate) num_moves: u64,
}

impl Segments {
    /// Records that a process has exited.
    pub(crate) fn record_exit(&mut self, process: ProcessId) {
        self.exited.insert(process);
    }

    pub(crate) fn has_exited(&self, process: ProcessId) -> bool {
        self.exited.contains(&process)
    }

    /// Records the segments that a process reports holding.
    pub(crate) fn record_report(&mut self, process: ProcessId, segments: BTreeSet<u32>) {
        self.reported.insert(process, segments);
    }

    /// Records that a process has completed a step in a world.
    pub(crate) fn record_step(&mut self, generation: u64, process: ProcessId) {
        if let Some(record) = self.worlds.get_mut(&Generation(generation)) {
            record.stepped.insert(process);
        }
    }

    /// Records a new world. `old` is the previous world if the job rolled back to a checkpoint
    /// without being resubmitted. Returns a violation if that rollback was unnecessary.
    pub(crate) fn record_world(&mut self, old: Option<&World>, world: &World) -> Option<String> {
        let violation = old.and_then(|old| self.check_fallback(old));
        let size = world.ranks.len();
        let parts = world.recovery.iter().flat_map(|finish| &finish.parts);
        let initial_segments = world.ranks.iter().zip(parts).map(|(rank, part)| {
            let reported = self.reported.get(&rank.process);
            let reported =
                reported.filter(|_| !matches!(part.catch_up, Some(CatchUp::State { .. })));
            reported.cloned().unwrap_or_default()
        });
        let mut initial_segments: Vec<BTreeSet<u32>> = initial_segments.collect();
        if world.recovery.is_none() {
            let ranks = (0u32..).map(RankId).take(size);
            initial_segments = ranks
                .map(|rank| assigned_segments(&world.segments, rank))
                .collect();
        }
        let moves = world.recovery.iter().flat_map(|finish| &finish.moves);
        let copied: BTreeSet<u32> = moves.map(|transfer| transfer.segment).collect();
        self.num_moves += copied.len() as u64;
        let record = WorldRecord {
            processes: world.ranks.iter().map(|rank| rank.process).collect(),
            initial_segments,
            holders: world.segments.clone(),
            copied,
            stepped: BTreeSet::new(),
        };
        self.worlds.insert(world.generation, record);
        violation
    }

    /// Checks that the job rolled back to a checkpoint only because a segment was lost.
    ///
    /// A segment is lost when all its holders have failed. The receiver of a copy counts as a
    /// holder only after all ranks have completed the world's first step.
    fn check_fallback(&self, old: &World) -> Option<String> {
        let record = self.worlds.get(&old.generation)?;
        if old.recovery.is_none() && record.stepped.is_empty() {
            // The world started from a checkpoint and ran no step, so the next world starts from
            // the same checkpoint.
            return None;
        }
        let is_lost = |segment: u32| {
            let ranks = (0u32..)
                .zip(&record.processes)
                .zip(&record.initial_segments);
            let is_moving = record.copied.contains(&segment) && !record.all_completed_step();
            let mut holders = ranks.filter(|((rank, _), initial_segments)| {
                if is_moving {
                    initial_segments.contains(&segment)
                } else {
                    record.holders[segment as usize].has(RankId(*rank))
                }
            });
            holders.all(|((_, process), _)| self.exited.contains(process))
        };
        (!(0..NUM_SEGMENTS).any(is_lost)).then(|| {
            format!(
                "the job fell back after world {} of {:?}, although every segment has a \
                 live holder (failed processes: {:?})",
                old.generation, record.processes, self.exited
            )
        })
    }

    /// Returns a violation if a rank holds the wrong segments at the end of the job. Once all ranks
    /// have completed a step, each must hold exactly its assigned segments.
    pub(crate) fn check_final_segments(
        &self,
        process: ProcessId,
        held_segments: &BTreeSet<u32>,
        world: &World,
    ) -> Option<String> {
        let rank = world
            .ranks
            .iter()
            .position(|rank| rank.process == process)?;
        let assigned = assigned_segments(&world.segments, RankId(u32::try_from(rank).ok()?));
        let is_settled = self.worlds.get(&world.generation)?.all_completed_step();
        (!held_segments.is_superset(&assigned) || is_settled && *held_segments != assigned).then(|| {
            format!("process {process} finished with segments {held_segments:?}, expected {assigned:?}")
        })
    }
}

/// Returns the segments assigned to a rank.
fn assigned_segments(holders: &[Holders], rank: RankId) -> BTreeSet<u32> {
    let segments = (0u32..).zip(holders);
    let assigned = segments.filter(|(_, holders)| holders.has(rank));
    assigned.map(|(segment, _)| segment).collect()
}
