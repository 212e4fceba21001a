//! Plans a rank's actions on segments, the fixed slices into which sharded optimizer state is
//! divided. The plan says which segments to copy when a new world starts, which parameters to send,
//! and when to release segments. This module moves no data. The caller runs the actions in order
//! and stops at the first failure, which ends the world.
//!
//! ```text
//! begin      = [release what is neither kept nor copied], the copies in the planned order,
//!              [gather]
//! after step = gather, [release what was copied and is not kept]
//! release    = notify, then free
//! ```
//!
//! Actions in brackets are optional. The planner decides which rank keeps which segments and which
//! copies are needed (ADR 4).

use std::collections::BTreeSet;

use muster_cluster::ids::RankId;
use muster_cluster::segments::{self, Holders, Move, NUM_SEGMENTS};
use muster_cluster::tree::IndexRange;
use muster_proto::v1;

use crate::machine::RankMachine;

/// An error for an assignment that leaves a segment without a holder or names an unknown rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the assignment places segments of the optimizer state on ranks that do not exist")]
pub struct BadSegments;

/// One action in a rank's ordered plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Notify the state machine through [`SegmentChange::update`]. If that returns `false`, the
    /// world is closed and the remaining actions are skipped.
    Notify(SegmentChange),
    /// Free all segments except the listed ones.
    Free {
        /// The segments to keep, if this rank holds them.
        except: BTreeSet<u32>,
    },
    /// Send a segment's optimizer values and parameters.
    Send {
        /// The segment's index, less than [`NUM_SEGMENTS`].
        segment: u32,
        /// The rank that will keep the segment.
        to: RankId,
    },
    /// Receive a segment and keep it up to date from then on. The segment comes with its parameters
    /// at the same step, because the world may close before the parameters are gathered. The next
    /// world then relies on this rank to send them to the others.
    Receive {
        /// The segment's index, less than [`NUM_SEGMENTS`].
        segment: u32,
        /// The sending rank.
        from: RankId,
    },
    /// All-gather the updated parameters. This acts as a barrier: no rank finishes before every
    /// rank has started.
    Gather {
        /// The segments whose parameters each rank sends, indexed by rank.
        senders: Vec<Vec<u32>>,
    },
}

/// A change to a rank's segments that its state machine records and reports to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentChange {
    /// The rank keeps only these segments and is about to free the others.
    Retained(Vec<IndexRange>),
    /// The rank holds these segments for its current step.
    Holding(Vec<IndexRange>),
    /// The rank has all parameters of its current step.
    Gathered,
}

impl SegmentChange {
    /// Applies the change. Returns `false` if the world is closed, in which case the rank must keep
    /// the segments that it has reported.
    #[must_use]
    pub fn update(self, machine: &mut RankMachine) -> bool {
        match self {
            Self::Retained(segments) => return machine.try_retain_segments(segments),
            Self::Holding(segments) => machine.set_segments(segments),
            Self::Gathered => machine.on_parameters_gathered(),
        }
        true
    }
}

/// The placement of optimizer state segments in a world, from the point of view of one rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentPlan {
    rank: RankId,
    size: usize,
    /// The holders of each segment.
    holders: Vec<Holders>,
    moves: Vec<Move>,
    /// Whether some rank is missing parameters when the world starts.
    gather: bool,
    /// Whether ranks keep only the parameters of their segments, and so do not gather after a step.
    is_partitioned: bool,
}

impl SegmentPlan {
    /// Reads the plan from an assignment. Returns `None` if every rank keeps the complete state.
    ///
    /// # Errors
    /// Returns [`BadSegments`] if a segment has no holder or its holder is not a rank of the world.
    pub fn from_assignment(assignment: &v1::Assignment) -> Result<Option<Self>, BadSegments> {
        if assignment.state_segments.is_empty() {
            return Ok(None);
        }
        let segments = assignment.state_segments.iter().copied();
        let recovery = assignment.recovery.as_ref();
        let moves = recovery.into_iter().flat_map(|recovery| &recovery.moves);
        let plan = Self {
            rank: RankId(assignment.rank),
            size: assignment.num_ranks() as usize,
            holders: segments.map(Into::into).collect(),
            moves: moves.copied().map(Into::into).collect(),
            gather: recovery.is_some_and(|recovery| recovery.gather),
            is_partitioned: false,
        };
        plan.is_valid().then_some(Some(plan)).ok_or(BadSegments)
    }

    /// Adapts the plan to ranks that keep only the parameters of their segments.
    #[must_use]
    pub fn into_partitioned(self) -> Self {
        Self {
            gather: false,
            is_partitioned: true,
            ..self
        }
    }

    /// Whether every segment has a holder and every named rank exists.
    fn is_valid(&self) -> bool {
        let is_rank = |rank: RankId| (rank.0 as usize) < self.size;
        let has_valid_ranks =
            |item: &Holders| is_rank(item.owner) && item.shadow.is_none_or(is_rank);
        let is_valid_move =
            |item: &Move| item.segment < NUM_SEGMENTS && is_rank(item.from) && is_rank(item.to);
        self.holders.len() == NUM_SEGMENTS as usize
            && self.holders.iter().all(has_valid_ranks)
            && self.moves.iter().all(is_valid_move)
    }

    /// Whether some rank is missing parameters when the world starts. If so, no rank can compute
    /// until they are gathered.
    #[must_use]
    pub fn needs_initial_gather(&self) -> bool {
        self.gather
    }

    /// Whether the ranks need a barrier after the world's first step before they release copied
    /// segments. A partitioned model has no gather to serve as that barrier.
    #[must_use]
    pub fn needs_barrier_after_first_step(&self) -> bool {
        self.is_partitioned && !self.moves.is_empty()
    }

    /// Whether this is rank 0, which writes the checkpoint file that belongs to no segment.
    #[must_use]
    pub fn is_rank_zero(&self) -> bool {
        self.rank == RankId(0)
    }

    /// Returns this rank.
    #[must_use]
    pub fn rank(&self) -> RankId {
        self.rank
    }

    /// Whether ranks keep only the parameters of their segments.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        self.is_partitioned
    }

    /// Returns all ranks of the world.
    pub fn ranks(&self) -> impl Iterator<Item = RankId> + use<> {
        (0u32..).map(RankId).take(self.size)
    }

    /// Returns the holders of each segment.
    #[must_use]
    pub fn holders(&self) -> &[Holders] {
        &self.holders
    }

    /// Returns the segments assigned to this rank.
    #[must_use]
    pub fn assigned_segments(&self) -> BTreeSet<u32> {
        self.segments(|item| item.has(self.rank))
    }

    /// Returns the segments that this rank owns. The owner writes a segment to checkpoints and
    /// sends its parameters to the other ranks.
    #[must_use]
    pub fn owned(&self) -> BTreeSet<u32> {
        self.segments(|item| item.owner == self.rank)
    }

    fn segments(&self, predicate: impl Fn(&Holders) -> bool) -> BTreeSet<u32> {
        let holders = (0u32..).zip(&self.holders);
        let matching = holders.filter(|(_, item)| predicate(item));
        matching.map(|(segment, _)| segment).collect()
    }

    /// Returns the actions to run when the world starts. `local` lists the segments that this rank
    /// holds.
    #[must_use]
    pub fn begin(&self, local: &BTreeSet<u32>) -> Vec<Action> {
        // Every holder of a copied segment keeps it until the receiver has it too.
        let mut retained = self.assigned_segments();
        retained.extend(self.moves.iter().map(|item| item.segment));
        let mut actions = release_except(&retained, local);
        let mut local: BTreeSet<u32> = local.intersection(&retained).copied().collect();
        for item in &self.moves {
            let segment = item.segment;
            let from = item.from;
            let to = item.to;
            if from == self.rank {
                actions.push(Action::Send { segment, to });
            } else if to == self.rank {
                local.insert(segment);
                actions.push(Action::Receive { segment, from });
                let retained = segments::to_ranges(local.iter().copied());
                actions.push(Action::Notify(SegmentChange::Holding(retained)));
            }
        }
        if self.gather {
            actions.extend(self.gather_actions());
        }
        actions
    }

    /// Returns the actions to run after each update. `local` lists the segments that this rank
    /// holds.
    #[must_use]
    pub fn after_step(&self, local: &BTreeSet<u32>) -> Vec<Action> {
        let mut actions = if self.is_partitioned {
            Vec::new()
        } else {
            self.gather_actions()
        };
        // When the gather or barrier completes, all ranks have applied the step. A rank applies the
        // step only after its copies are done, so every copied segment has arrived.
        if !self.moves.is_empty() {
            actions.extend(release_except(&self.assigned_segments(), local));
        }
        actions
    }

    /// Returns the actions by which each owner sends the parameters of its segments.
    fn gather_actions(&self) -> Vec<Action> {
        let mut senders = vec![Vec::new(); self.size];
        for (segment, holders) in (0u32..).zip(&self.holders) {
            senders[holders.owner.0 as usize].push(segment);
        }
        vec![
            Action::Gather { senders },
            Action::Notify(SegmentChange::Gathered),
        ]
    }
}

/// Releases the segments in `local` that are not in `retained`. The state machine is notified
/// before they are freed. If the world has already closed, the segments are kept, because the
/// coordinator may use them for recovery.
fn release_except(retained: &BTreeSet<u32>, local: &BTreeSet<u32>) -> Vec<Action> {
    if local.is_subset(retained) {
        return Vec::new();
    }
    let remaining = segments::to_ranges(local.intersection(retained).copied());
    let except = retained.clone();
    vec![
        Action::Notify(SegmentChange::Retained(remaining)),
        Action::Free { except },
    ]
}

/// Splits a gather into one or more rounds. In each round, a rank sends at most `max_elements`
/// parameters or a single segment. `num_elements` returns a segment's parameter count.
///
/// The result lists the segments in order, indexed by round and then by rank.
#[must_use]
pub fn rounds(
    senders: &[Vec<u32>],
    max_elements: usize,
    num_elements: impl Fn(u32) -> usize,
) -> Vec<Vec<Vec<u32>>> {
    let mut rounds = vec![vec![Vec::new(); senders.len()]];
    for (rank, segments) in senders.iter().enumerate() {
        let mut round = 0;
        let mut num_sent = 0;
        for segment in segments {
            let len = num_elements(*segment);
            if num_sent > 0 && num_sent + len > max_elements {
                round += 1;
                num_sent = 0;
            }
            num_sent += len;
            if round == rounds.len() {
                rounds.push(vec![Vec::new(); senders.len()]);
            }
            rounds[round][rank].push(*segment);
        }
    }
    rounds
}

#[cfg(test)]
mod tests;
