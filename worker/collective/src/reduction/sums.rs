//! The vector part of an all-reduce: collects, adds and forwards the pieces of partial sums, and
//! distributes the totals. The vector is split into *stripes*, and each stripe into at most one
//! *piece* per rank. That rank is the piece's *owner* and computes its total. A partial sum covers
//! a subtree of the fixed binary tree that defines the order of additions.

use std::ops::Range;
use std::sync::Arc;

use muster_cluster::RankId;
use muster_cluster::tree::{self, IndexRange};

use super::{Operation, Outgoing};
use crate::chunks::Chunks;
use crate::frame::Body;
use crate::membership::Membership;
use crate::topology::Topology;
use crate::values::Values;

/// One rank's progress on all pieces of a vector.
#[derive(Debug)]
pub(super) struct Sums {
    topology: Arc<Topology>,
    chunks: Chunks,
    /// The other rank, if the two swap their sums and both compute the total.
    swap_peer: Option<RankId>,
    /// The plan for each slot (a piece's index within its stripe), if any piece has that slot.
    plans: Vec<Option<SlotPlan>>,
    /// The pieces by their index on the wire: `stripe * world size + slot`.
    pieces: Vec<Piece>,
    /// For each stripe, whether this rank has supplied its own sums.
    is_supplied: Vec<bool>,
    /// For each rank, the number of frames that it has yet to send to this rank.
    num_outstanding: Vec<usize>,
    num_missing_totals: usize,
    vector: Vec<f32>,
}

/// The sums that this rank receives and sends for the pieces of one owner.
#[derive(Debug)]
struct SlotPlan {
    owner: RankId,
    /// The subtrees to collect, in tree order, each with the child or this rank as its source.
    inputs: Vec<(IndexRange, RankId)>,
    /// The largest subtrees that the inputs form. For the owner, this is the whole tree.
    outputs: Vec<IndexRange>,
}

#[derive(Debug)]
struct Piece {
    /// The piece's elements; empty if a short stripe has no piece in this slot.
    range: Range<usize>,
    /// The inputs received so far, indexed like the plan's. Empty once they have been added.
    inputs: Vec<Option<Values>>,
    num_missing: usize,
    has_total: bool,
}

impl SlotPlan {
    fn new(topology: &Topology, operation: &Operation, owner: RankId) -> Self {
        let this_rank = topology.membership().rank;
        let route = topology.route(owner);
        let ranges_of = |rank: &RankId| &operation.holdings[Membership::index(*rank)];
        // Adjacent shard ranges merge into larger subtrees.
        let cover = |branch: &Range<usize>| {
            let ranges = topology.ranks(branch).iter().flat_map(ranges_of).copied();
            tree::cover(operation.num_shards, &ranges.collect::<Vec<_>>())
        };
        let mut inputs: Vec<_> = ranges_of(&this_rank)
            .iter()
            .map(|s| (*s, this_rank))
            .collect();
        for child in &route.children {
            inputs.extend(cover(&child.branch).into_iter().map(|s| (s, child.rank)));
        }
        inputs.sort_unstable();
        Self {
            owner,
            inputs,
            outputs: cover(&route.branch),
        }
    }

    /// Returns the plan of a rank that receives all sums as their ranks hold them.
    fn for_swap(membership: Membership, operation: &Operation) -> Self {
        let mut inputs = Vec::new();
        for (rank, ranges) in membership.ranks().zip(operation.holdings.iter()) {
            inputs.extend(ranges.iter().map(|range| (*range, rank)));
        }
        inputs.sort_unstable();
        Self {
            owner: membership.rank,
            inputs,
            outputs: vec![IndexRange::new(0, operation.num_shards)],
        }
    }
}

impl Sums {
    /// Plans the reduction into `vector`, whose length is the number of elements to reduce. The
    /// holdings of `operation` must be valid.
    pub(super) fn new(topology: &Arc<Topology>, operation: &Operation, vector: Vec<f32>) -> Self {
        let membership = topology.membership();
        let chunks = Chunks::new(vector.len(), topology);
        let first_peer = membership.peers().next();
        let mut sums = Self {
            topology: Arc::clone(topology),
            swap_peer: first_peer.filter(|_| chunks.is_one_piece_for_two()),
            plans: Vec::new(),
            pieces: Vec::new(),
            is_supplied: vec![false; chunks.num_stripes()],
            num_outstanding: vec![0; membership.len()],
            num_missing_totals: 0,
            chunks,
            vector,
        };
        for stripe in 0..chunks.num_stripes() {
            for (slot, range) in chunks.pieces(stripe).enumerate() {
                sums.add_piece(operation, slot, range);
            }
        }
        sums
    }

    fn add_piece(&mut self, operation: &Operation, slot: usize, range: Range<usize>) {
        let topology = &self.topology;
        if self.plans.len() <= slot {
            self.plans.push(None);
        }
        let mut num_inputs = 0;
        if !range.is_empty() {
            let plan = self.plans[slot].get_or_insert_with(|| match self.swap_peer {
                Some(_) => SlotPlan::for_swap(topology.membership(), operation),
                None => SlotPlan::new(topology, operation, topology.owner(slot)),
            });
            let sources = plan.inputs.iter().map(|(_, source)| *source);
            let senders = sources.filter(|source| *source != topology.membership().rank);
            for sender in senders.chain(topology.route(plan.owner).parent) {
                self.num_outstanding[Membership::index(sender)] += 1;
            }
            self.num_missing_totals += 1;
            num_inputs = plan.inputs.len();
        }
        self.pieces.push(Piece {
            range,
            inputs: vec![None; num_inputs],
            num_missing: num_inputs,
            has_total: false,
        });
    }

    pub(super) fn chunks(&self) -> Chunks {
        self.chunks
    }

    /// Returns whether all totals have arrived. A total implies that this rank has sent its part.
    pub(super) fn is_complete(&self) -> bool {
        self.num_missing_totals == 0
    }

    pub(super) fn is_waiting_for(&self, rank: RankId) -> bool {
        let num_outstanding = self.num_outstanding.get(Membership::index(rank));
        num_outstanding.is_some_and(|count| *count > 0)
    }

    pub(super) fn into_vector(self) -> Vec<f32> {
        self.vector
    }

    /// Supplies one stripe of each of this rank's own sums, unless that stripe was already
    /// supplied.
    pub(super) fn supply(
        &mut self,
        stripe: usize,
        sums: &[(IndexRange, Values)],
        outgoing: &mut Outgoing,
    ) {
        if std::mem::replace(&mut self.is_supplied[stripe], true) {
            return;
        }
        let membership = self.topology.membership();
        let first = stripe * membership.len();
        let start = self.chunks.stripe(stripe).start;
        let num_slots = membership.len().min(self.pieces.len() - first);
        // If all ranks are linked directly, start after this rank, so that not all ranks send to
        // the same peer first. Otherwise all ranks use the same order, so that the first pieces can
        // be forwarded immediately.
        let first_slot = if self.topology.is_flat() {
            Membership::index(membership.rank) + 1
        } else {
            0
        };
        for offset in 0..num_slots {
            let index = first + (first_slot + offset) % num_slots;
            let range = self.pieces[index].range.clone();
            for (subtree, values) in sums.iter().filter(|_| !range.is_empty()) {
                let values = values.subrange(range.start - start..range.end - start);
                if let Some(peer) = self.swap_peer {
                    let body = Body::PartialSum {
                        piece: wire_index(index),
                        subtree: *subtree,
                        values: values.clone(),
                    };
                    outgoing.push((peer, body));
                }
                self.store(index, (*subtree, membership.rank), values, outgoing)
                    .expect("the sums were checked to match this rank's holdings");
            }
        }
    }

    pub(super) fn receive_sum(
        &mut self,
        from: RankId,
        piece: u32,
        subtree: IndexRange,
        values: Values,
        outgoing: &mut Outgoing,
    ) -> Result<(), String> {
        let index = self.check_piece(piece, &values)?;
        self.store(index, (subtree, from), values, outgoing)?;
        self.num_outstanding[Membership::index(from)] -= 1;
        Ok(())
    }

    pub(super) fn receive_total(
        &mut self,
        from: RankId,
        piece: u32,
        values: &Values,
        outgoing: &mut Outgoing,
    ) -> Result<(), String> {
        let index = self.check_piece(piece, values)?;
        if self.topology.route(self.plan(index).owner).parent != Some(from) {
            return Err(format!("received total {piece} from the wrong rank"));
        }
        if self.pieces[index].has_total {
            return Err(format!("received total {piece} a second time"));
        }
        self.num_outstanding[Membership::index(from)] -= 1;
        self.distribute(index, values, outgoing);
        Ok(())
    }

    /// Checks that a piece exists and has as many elements as `values`. Returns its index.
    fn check_piece(&self, piece: u32, values: &Values) -> Result<usize, String> {
        let expected = self.pieces.get(piece as usize).map_or(0, |p| p.range.len());
        match values.len() {
            _ if expected == 0 => Err(format!("received piece {piece}, which does not exist")),
            len if len != expected => Err(format!(
                "received {len} values for piece {piece}, which has {expected}"
            )),
            _ => Ok(piece as usize),
        }
    }

    fn plan(&self, index: usize) -> &SlotPlan {
        let plan = &self.plans[index % self.topology.membership().len()];
        plan.as_ref().expect("every piece that exists has a plan")
    }

    /// Stores one input of a piece, and adds the inputs once all have arrived.
    fn store(
        &mut self,
        index: usize,
        input: (IndexRange, RankId),
        values: Values,
        outgoing: &mut Outgoing,
    ) -> Result<(), String> {
        let subtree = input.0;
        let position = self.plan(index).inputs.binary_search(&input).map_err(|_| {
            format!("received a sum of shards {subtree}, which the sender does not hold")
        })?;
        let piece = &mut self.pieces[index];
        let Some(stored @ None) = piece.inputs.get_mut(position) else {
            return Err(format!(
                "received a second sum of shards {subtree} for piece {index}"
            ));
        };
        *stored = Some(values);
        piece.num_missing -= 1;
        if piece.num_missing == 0 {
            self.add_inputs(index, outgoing);
        }
        Ok(())
    }

    /// Adds a piece's inputs in tree order, and sends the sums to the parent or the total to the
    /// children.
    fn add_inputs(&mut self, index: usize, outgoing: &mut Outgoing) {
        let mut inputs = std::mem::take(&mut self.pieces[index].inputs);
        let plan = self.plan(index);
        let mut leaf = |node: IndexRange| {
            let position = plan.inputs.binary_search_by_key(&node, |input| input.0);
            inputs[position.ok()?].take()
        };
        let mut add = |left, right| match self.swap_peer {
            Some(_) => Values::add_in_order(&left, &right),
            None => Values::add(left, right),
        };
        let mut sum = |subtree| {
            tree::fold(subtree, &mut leaf, &mut add).expect("the inputs cover the outputs")
        };
        let Some(parent) = self.topology.route(plan.owner).parent else {
            let total = sum(plan.outputs[0]);
            return self.distribute(index, &total, outgoing);
        };
        for subtree in plan.outputs.iter().copied() {
            let body = Body::PartialSum {
                piece: wire_index(index),
                subtree,
                values: sum(subtree),
            };
            outgoing.push((parent, body));
        }
    }

    /// Stores a piece's total, and forwards it to the children.
    fn distribute(&mut self, index: usize, total: &Values, outgoing: &mut Outgoing) {
        let piece = &mut self.pieces[index];
        piece.has_total = true;
        self.vector[piece.range.clone()].copy_from_slice(total);
        self.num_missing_totals -= 1;
        if self.swap_peer.is_some() {
            return;
        }
        for child in &self.topology.route(self.plan(index).owner).children {
            let body = Body::TotalSum {
                piece: wire_index(index),
                values: total.clone(),
            };
            outgoing.push((child.rank, body));
        }
    }
}

fn wire_index(index: usize) -> u32 {
    u32::try_from(index).expect("the number of pieces was checked to fit")
}
