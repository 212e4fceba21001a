//! Plans how gradient sums travel from the pipeline stages that computed them to the ranks that
//! hold the matching optimizer state. This module moves no data.
//!
//! ```text
//!   the stages of an entry --subtree sums--> one reducer --total--> the holders of its segment
//! ```
//! An entry is a parameter tensor, and a segment is a slice of the optimizer state.
//!
//! The flat parameter buffer is divided into the fixed-size blocks over which the gradient norm is
//! computed. One rank, the reducer, adds up the partial sums of a block and counts the block
//! towards the norm. The reducer is the owner of the segment in which the block starts. A stage
//! that computed all shards already has the total and does not receive it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use muster_cluster::ids::RankId;
use muster_cluster::partition::Arrangement;
use muster_cluster::segments::Holders;
use muster_cluster::tree::{self, IndexRange};
use muster_trainer::clip::BLOCK;
use muster_trainer::segments::{self, SegmentLayout};
use muster_trainer::sequential::SequentialModel;
use muster_trainer::shard_pass;

/// The approximate number of elements that a reducer receives per round (8 MiB).
const ROUND_ELEMENTS: usize = 32 * BLOCK;

/// A range of elements within one entry, one segment and one block.
#[derive(Debug)]
pub(crate) struct Piece {
    pub(crate) entry: usize,
    /// The range relative to the start of the entry.
    pub(crate) range_in_entry: Range<usize>,
    /// The offset of the first element in the flat parameter buffer.
    pub(crate) start: usize,
    pub(crate) reducer: RankId,
    segment: u32,
}

/// The routes of a process group, which are identical on all of its ranks.
#[derive(Debug)]
pub(crate) struct Routes {
    /// The pieces of each round. Within a round, all reducers work concurrently.
    pub(crate) rounds: Vec<Vec<Piece>>,
    /// For each entry, the shard ranges that have been summed, and the rank that holds each sum.
    leaves: Vec<Vec<(IndexRange, RankId)>>,
    /// The ranks that keep each segment.
    segment_holders: Vec<Vec<RankId>>,
}

/// Returns the entries summed by the stage that runs `sections` (groups of layers). Tied entries
/// belong to the last stage.
pub(crate) fn summed_entries(
    model: &dyn SequentialModel,
    sections: &Range<usize>,
) -> BTreeSet<usize> {
    let entries = shard_pass::entries(model, sections.clone());
    if sections.end == model.sections().len() {
        entries
    } else {
        &entries - &shard_pass::tied_entries(model)
    }
}

impl Routes {
    /// Plans the routes. `held_segments` lists each rank's segments, including those that it has
    /// yet to release.
    pub(crate) fn new(
        model: &dyn SequentialModel,
        arrangement: &Arrangement,
        num_shards: u32,
        holders: &[Holders],
        held_segments: &[&BTreeSet<u32>],
    ) -> Self {
        let layout = model.layout();
        let ranks = || (0u32..).map(RankId);
        let mut leaves = vec![Vec::new(); layout.entries().len()];
        for (rank, workload) in ranks().zip(&arrangement.workloads) {
            let subtrees = tree::subtrees(num_shards, workload.shards);
            for entry in summed_entries(model, &workload.sections) {
                leaves[entry].extend(subtrees.iter().map(|range| (*range, rank)));
            }
        }
        let mut rounds = BTreeMap::<usize, Vec<Piece>>::new();
        let mut loads = vec![0; held_segments.len()];
        let mut reducer = RankId(0);
        for (index, entry) in layout.entries().iter().enumerate() {
            for (segment, mut remaining) in SegmentLayout::new(layout.len()).parts(entry.range()) {
                while !remaining.is_empty() {
                    let start = remaining.start;
                    let end = remaining
                        .end
                        .min((remaining.start + 1).next_multiple_of(BLOCK));
                    if start.is_multiple_of(BLOCK) {
                        reducer = holders[segment as usize].owner;
                    }
                    let load = &mut loads[reducer.0 as usize];
                    let range_in_entry = start - entry.offset..end - entry.offset;
                    rounds
                        .entry(*load / ROUND_ELEMENTS)
                        .or_default()
                        .push(Piece {
                            entry: index,
                            range_in_entry,
                            start,
                            reducer,
                            segment,
                        });
                    *load += (end - start) * leaves[index].len();
                    remaining.start = end;
                }
            }
        }
        let segment_holders = segments::all().map(|segment| {
            let segment_holders = ranks()
                .zip(held_segments)
                .filter(|(_, held_segments)| held_segments.contains(&segment));
            segment_holders.map(|(rank, _)| rank).collect()
        });
        Self {
            rounds: rounds.into_values().collect(),
            leaves,
            segment_holders: segment_holders.collect(),
        }
    }

    /// Returns the sums that make up a piece's total, and the rank that holds each.
    pub(crate) fn leaves(&self, piece: &Piece) -> &[(IndexRange, RankId)] {
        &self.leaves[piece.entry]
    }

    /// Whether `rank` has computed a piece for all shards, and so already has its total.
    pub(crate) fn has_total(&self, piece: &Piece, rank: RankId) -> bool {
        matches!(self.leaves(piece), [(_, only)] if *only == rank)
    }

    /// Returns the ranks to which the reducer sends a piece's total.
    pub(crate) fn receivers(&self, piece: &Piece) -> impl Iterator<Item = RankId> {
        let segment_holders = self.segment_holders[piece.segment as usize].iter().copied();
        segment_holders.filter(|rank| *rank != piece.reducer && !self.has_total(piece, *rank))
    }
}
