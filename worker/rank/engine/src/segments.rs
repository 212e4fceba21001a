//! What a rank does about its segments of the optimizer's state, where ranks share that state: which
//! segments it copies to whom when a world begins, which parameters it sends to the others, which
//! segments it gives up and when, and what it reports before. No value moves here: the caller carries
//! the actions out in their order, and stops at the first that fails, since the world is over with it.
//!
//! ```text
//! begin       = [give up what is neither kept nor copied], the copies in the world's order, [gather]
//! behind step = gather, [give up what was copied and is not kept]
//! give up     = notify, then free
//! ```
//!
//! The planner decides which rank keeps which segments, and what has to be copied for that (ADR 4).

use std::collections::BTreeSet;

use muster_cluster::ids::RankId;
use muster_cluster::segments::{self, Holders, Move, NUM_SEGMENTS};
use muster_cluster::tree::Run;
use muster_proto::v1;

use crate::machine::RankMachine;

/// The assignment has segments without a holder, or names ranks that its world does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the assignment gives segments of the optimizer's state to ranks that there are not")]
pub struct BadSegments;

/// One of the things that a rank does in a given order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Tell the rank's machine, by [`Notice::tell`]. Where the machine refuses, the world is
    /// closed, and none of the later actions is carried out.
    Notify(Notice),
    /// Free all segments of the optimizer's state but some.
    Free {
        /// The segments that stay, as far as this rank has them.
        all_but: BTreeSet<u32>,
    },
    /// Send a segment: the optimizer's values, and the parameters that they belong to.
    Give {
        /// The segment's number, below [`NUM_SEGMENTS`].
        segment: u32,
        /// The rank that is to keep it, and lacks it.
        to: RankId,
    },
    /// Wait for a segment, and keep it up to date from then on. A rank that has a segment has its
    /// parameters of the same step, too: a world may close before they are gathered, and in the
    /// next one a rank that reports the segment sends its parameters to the others.
    Take {
        /// The segment's number, below [`NUM_SEGMENTS`].
        segment: u32,
        /// The rank that gives it.
        from: RankId,
    },
    /// Send the parameters that this rank has updated to the others, and take over theirs. It ends
    /// on no rank before every rank has come to it.
    Gather {
        /// By rank: the segments whose parameters that rank sends.
        tellers: Vec<Vec<u32>>,
    },
}

/// A fact about a rank's segments that the rank's machine is told, and reports to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The rank goes on with these segments alone, and is about to free the others.
    Left(Vec<Run>),
    /// The rank has these segments, at its step.
    Kept(Vec<Run>),
    /// The rank has all parameters of its step.
    Gathered,
}

impl Notice {
    /// Tells the machine: `false` where the world is closed, so that what was reported has to stay true.
    #[must_use]
    pub fn tell(self, machine: &mut RankMachine) -> bool {
        match self {
            Self::Left(segments) => return machine.gives_up_all_but(segments),
            Self::Kept(segments) => machine.keeps(segments),
            Self::Gathered => machine.gathered(),
        }
        true
    }
}

/// Which ranks of a world keep which segments of the optimizer's state, as one of the ranks sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentPlan {
    rank: RankId,
    size: usize,
    /// By segment.
    holders: Vec<Holders>,
    moves: Vec<Move>,
    /// Whether some rank lacks parameters when the world begins.
    gather: bool,
    /// Whether ranks keep the parameters of their segments alone, and gather none behind a step.
    is_divided: bool,
}

impl SegmentPlan {
    /// Reads the plan of an assignment; `None` where every rank keeps everything.
    ///
    /// # Errors
    /// [`BadSegments`], when a segment has no holder, or one that is no rank of the world.
    pub fn of(assignment: &v1::Assignment) -> Result<Option<Self>, BadSegments> {
        if assignment.state_segments.is_empty() {
            return Ok(None);
        }
        let segments = assignment.state_segments.iter().copied();
        let finish = assignment.finish.as_ref();
        let moves = finish.into_iter().flat_map(|finish| &finish.moves);
        let plan = Self {
            rank: RankId(assignment.rank),
            size: assignment.num_ranks() as usize,
            holders: segments.map(Into::into).collect(),
            moves: moves.copied().map(Into::into).collect(),
            gather: finish.is_some_and(|finish| finish.gather),
            is_divided: false,
        };
        plan.is_possible().then_some(Some(plan)).ok_or(BadSegments)
    }

    /// The same for ranks that keep the parameters of their segments alone.
    #[must_use]
    pub fn of_divided(self) -> Self {
        Self {
            gather: false,
            is_divided: true,
            ..self
        }
    }

    /// Whether every segment has a holder, and the world has every rank that is named.
    fn is_possible(&self) -> bool {
        let is_rank = |rank: RankId| (rank.0 as usize) < self.size;
        let has_ranks = |one: &Holders| is_rank(one.owner) && one.shadow.is_none_or(is_rank);
        let has_move =
            |one: &Move| one.segment < NUM_SEGMENTS && is_rank(one.from) && is_rank(one.to);
        self.holders.len() == NUM_SEGMENTS as usize
            && self.holders.iter().all(has_ranks)
            && self.moves.iter().all(has_move)
    }

    /// Whether some rank lacks parameters when the world begins: no rank can compute before they
    /// are gathered.
    #[must_use]
    pub fn begins_with_gathering(&self) -> bool {
        self.gather
    }

    /// Whether ranks have to hear that all have made the world's first step before they give up what was copied: no
    /// gathering tells those of a divided model.
    #[must_use]
    pub fn meets_behind_first_step(&self) -> bool {
        self.is_divided && !self.moves.is_empty()
    }

    /// Whether this rank writes the file of a checkpoint that is of no segment.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.rank == RankId(0)
    }

    /// This rank.
    #[must_use]
    pub fn rank(&self) -> RankId {
        self.rank
    }

    /// Whether ranks keep the parameters of their segments alone.
    #[must_use]
    pub fn is_divided(&self) -> bool {
        self.is_divided
    }

    /// All ranks of the world.
    pub fn ranks(&self) -> impl Iterator<Item = RankId> + use<> {
        (0u32..).map(RankId).take(self.size)
    }

    /// By segment.
    #[must_use]
    pub fn holders(&self) -> &[Holders] {
        &self.holders
    }

    /// The segments that this rank is to keep.
    #[must_use]
    pub fn kept(&self) -> BTreeSet<u32> {
        self.segments(|one| one.has(self.rank))
    }

    /// The segments that this rank writes into checkpoints, and whose parameters it sends to the others.
    #[must_use]
    pub fn owned(&self) -> BTreeSet<u32> {
        self.segments(|one| one.owner == self.rank)
    }

    fn segments(&self, is_wanted: impl Fn(&Holders) -> bool) -> BTreeSet<u32> {
        let holders = (0u32..).zip(&self.holders);
        let wanted = holders.filter(|(_, one)| is_wanted(one));
        wanted.map(|(segment, _)| segment).collect()
    }

    /// The actions by which this rank, which has the segments `here`, gets to where the world begins.
    #[must_use]
    pub fn begin(&self, here: &BTreeSet<u32>) -> Vec<Action> {
        // All ranks that have a copied segment keep it until the rank that takes it has it, too.
        let mut kept = self.kept();
        kept.extend(self.moves.iter().map(|one| one.segment));
        let mut actions = give_up_all_but(&kept, here);
        let mut here: BTreeSet<u32> = here.intersection(&kept).copied().collect();
        for one in &self.moves {
            let (segment, from, to) = (one.segment, one.from, one.to);
            if from == self.rank {
                actions.push(Action::Give { segment, to });
            } else if to == self.rank {
                here.insert(segment);
                actions.push(Action::Take { segment, from });
                let kept = segments::runs(here.iter().copied());
                actions.push(Action::Notify(Notice::Kept(kept)));
            }
        }
        if self.gather {
            actions.extend(self.gather());
        }
        actions
    }

    /// The actions of this rank, which has the segments `here`, behind each of its updates.
    #[must_use]
    pub fn behind_step(&self, here: &BTreeSet<u32>) -> Vec<Action> {
        let mut actions = match self.is_divided {
            true => Vec::new(),
            false => self.gather(),
        };
        // All ranks have made the step when the gathering or the meeting behind it ends, and none does so
        // before all copies are made: every copied segment is where it is to be.
        if !self.moves.is_empty() {
            actions.extend(give_up_all_but(&self.kept(), here));
        }
        actions
    }

    /// Has each owner send the parameters of its segments.
    fn gather(&self) -> Vec<Action> {
        let mut tellers = vec![Vec::new(); self.size];
        for (segment, holders) in (0u32..).zip(&self.holders) {
            tellers[holders.owner.0 as usize].push(segment);
        }
        vec![Action::Gather { tellers }, Action::Notify(Notice::Gathered)]
    }
}

/// Gives up the segments `here` that are not `kept`. The notice comes before they are freed: where the
/// world is closed first, the coordinator has heard that they are here, and may heal the world with them.
fn give_up_all_but(kept: &BTreeSet<u32>, here: &BTreeSet<u32>) -> Vec<Action> {
    if here.is_subset(kept) {
        return Vec::new();
    }
    let left = segments::runs(here.intersection(kept).copied());
    let all_but = kept.clone();
    vec![Action::Notify(Notice::Left(left)), Action::Free { all_but }]
}

/// Divides what each rank sends into rounds, at least one, in each of which a rank sends at most
/// `max_elements` parameters, or those of a single segment. `num_elements` says how many a segment has.
///
/// The result has the segments in order, by round and by rank.
#[must_use]
pub fn rounds(
    tellers: &[Vec<u32>],
    max_elements: usize,
    num_elements: impl Fn(u32) -> usize,
) -> Vec<Vec<Vec<u32>>> {
    let mut rounds = vec![vec![Vec::new(); tellers.len()]];
    for (rank, segments) in tellers.iter().enumerate() {
        let (mut round, mut num_told) = (0, 0);
        for segment in segments {
            let len = num_elements(*segment);
            if num_told > 0 && num_told + len > max_elements {
                (round, num_told) = (round + 1, 0);
            }
            num_told += len;
            if round == rounds.len() {
                rounds.push(vec![Vec::new(); tellers.len()]);
            }
            rounds[round][rank].push(*segment);
        }
    }
    rounds
}

#[cfg(test)]
mod tests;
