//! The sans-IO state machine of one canonical (fixed-order) all-reduce.
//!
//! The flat parameter vector is split into stripes, and each stripe into one piece per rank. That
//! rank is the piece's *owner*. Each rank also sends opaque metadata to all other ranks.
//!
//! ```text
//! New --Start--> Running --all pieces and metadata received--> Ended (Done)
//!                   \-----Deadline, Revoke, Lost, protocol error--> Ended (Failed)
//! ```
//!
//! 1. *Reduce-scatter:* every rank sends the pieces of its partial sums to their owners, and its
//!    metadata to all ranks. Each partial sum covers one subtree of a fixed binary tree over the
//!    logical shards. An owner sums a piece in tree order as soon as it has that piece of every
//!    subtree.
//! 2. *All-gather:* the owner sends the piece's total to all ranks.
//!
//! Every element is summed along the same tree over the logical shards, so the result does not
//! depend on the number of ranks or on the shard assignment. A rank finishes when it has every
//! piece and every rank's metadata, which implies that all other ranks have started the operation.
//! Ranks are therefore never more than one operation apart.
//!
//! The state machine has no clock or socket, and does not fence generations. Its caller validates
//! frames ([`crate::frame`]) and matches them to operations ([`crate::group`]).
//!
//! The generation is a number that increases whenever a job's set of ranks changes. A shard is one
//! micro-batch of a training step.

mod local_input;
mod operation;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use muster_cluster::tree::{self, IndexRange};
use muster_cluster::{RankId, Step};

use crate::chunks::Chunks;
use crate::error::{Error, LossReason};
use crate::frame::{Body, Frame, Part, Reassembler};
use crate::membership::Membership;
use crate::values::Values;

pub(crate) use operation::holders;
pub use operation::{MAX_METADATA_BYTES, Operation};

/// The result of an all-reduce, identical on every rank.
#[derive(Clone, Debug, PartialEq)]
pub struct Reduced {
    /// The sum over all logical shards: one value per element of the parameter buffer.
    pub vector: Arc<Vec<f32>>,
    /// Every rank's metadata, in rank order.
    pub all_metadata: Vec<Vec<u8>>,
}

/// An input event for the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// Starts the operation. Sent once.
    Start,
    /// A validated frame of this operation. The parts of a rank's metadata arrive in order. Frames
    /// may arrive before `Start`.
    Frame {
        /// The rank on whose connection the frame arrived.
        from: RankId,
        /// The received frame.
        frame: Frame,
    },
    /// The operation's deadline has passed.
    Deadline,
    /// The generation was revoked.
    Revoke,
    /// A rank was lost. All frames that it sent have already been delivered.
    Lost {
        /// The lost rank.
        rank: RankId,
        /// The way the loss was detected.
        reason: LossReason,
    },
}

/// An action that the state machine requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send this frame.
    Send {
        /// The receiver, never this rank itself.
        to: RankId,
        /// The frame to send.
        frame: Frame,
    },
    /// The result is complete: call [`Reduction::finish`]. No output follows.
    Done,
    /// The operation has failed. No output follows.
    Failed(Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    New,
    Running,
    Finished,
}

/// One rank's state in a canonical all-reduce.
#[derive(Debug)]
pub struct Reduction {
    membership: Membership,
    sequence: u64,
    step: Step,
    num_shards: u32,
    chunks: Chunks,
    /// Every rank's subtrees in tree order, each with the rank that holds it.
    leaves: Vec<(IndexRange, RankId)>,
    local_sums: Vec<(IndexRange, Values)>,
    metadata: Bytes,
    /// For each stripe, whether this rank's sums have been sent.
    is_sent: Vec<bool>,
    /// The inputs collected so far for each piece that this rank owns.
    sums: Vec<PieceSum>,
    /// For each owner, the totals that have arrived.
    totals: Vec<Vec<bool>>,
    all_metadata: Vec<MetadataState>,
    /// For each rank, the number of outstanding sums, totals and metadata messages.
    outstanding: Vec<usize>,
    vector: Vec<f32>,
    /// The result, if this is a single-rank world that already holds the complete sum.
    trivial_result: Option<Arc<Vec<f32>>>,
    phase: Phase,
}

/// A piece that is being summed, with the parts received so far, indexed by leaf.
#[derive(Debug)]
struct PieceSum {
    parts: Vec<Option<Values>>,
    missing: usize,
}

#[derive(Debug)]
enum MetadataState {
    Partial(Reassembler),
    Complete(Vec<u8>),
}

impl Reduction {
    /// Processes an input, and appends the resulting actions to `outputs`.
    ///
    /// After `Done` or `Failed` every input is ignored.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        if self.phase == Phase::Finished {
            return;
        }
        let result = match input {
            Input::Start => {
                self.start(outputs);
                Ok(())
            }
            Input::Frame { from, frame } => self.receive(from, frame, outputs),
            Input::Deadline => Err(Error::TimedOut {
                waiting_for: self.waiting_for(),
            }),
            Input::Revoke => Err(Error::Revoked),
            Input::Lost { rank, reason } => self.handle_loss(rank, reason),
        };
        match result {
            Err(error) => {
                self.phase = Phase::Finished;
                outputs.push(Output::Failed(error));
            }
            Ok(())
                if self.phase == Phase::Running
                    && self.outstanding.iter().all(|outstanding| *outstanding == 0) =>
            {
                self.phase = Phase::Finished;
                outputs.push(Output::Done);
            }
            Ok(()) => {}
        }
    }

    /// Returns the ranks with outstanding frames, in ascending order.
    #[must_use]
    pub fn waiting_for(&self) -> Vec<RankId> {
        self.membership
            .ranks()
            .filter(|rank| self.is_waiting_for(*rank))
            .collect()
    }

    /// Returns the result, or `None` before [`Output::Done`].
    #[must_use]
    pub fn finish(self) -> Option<Reduced> {
        if self.phase != Phase::Finished
            || self.outstanding.iter().any(|outstanding| *outstanding > 0)
        {
            return None;
        }
        let metadata = |metadata| match metadata {
            MetadataState::Complete(metadata) => Some(metadata),
            MetadataState::Partial(_) => None,
        };
        let all_metadata = self
            .all_metadata
            .into_iter()
            .map(metadata)
            .collect::<Option<_>>()?;
        let vector = self.trivial_result.unwrap_or_else(|| Arc::new(self.vector));
        Some(Reduced {
            vector,
            all_metadata,
        })
    }

    fn receive(
        &mut self,
        from: RankId,
        frame: Frame,
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let protocol_error = |detail: String| Error::Protocol { rank: from, detail };
        if from == self.membership.rank || from.0 >= self.membership.size {
            return Err(protocol_error("it is not a peer in this world".to_owned()));
        }
        if frame.step != self.step {
            let (theirs, ours) = (frame.step, self.step);
            return Err(protocol_error(format!(
                "it is at step {theirs}, but this rank is at step {ours}"
            )));
        }
        match frame.body {
            Body::Metadata(part) => self.receive_metadata(from, &part).map_err(protocol_error),
            Body::PartialSum {
                piece,
                subtree,
                values,
            } => {
                let piece = piece as usize;
                if self
                    .receive_sum(from, piece, subtree, values)
                    .map_err(protocol_error)?
                {
                    self.sum(piece, outputs);
                }
                Ok(())
            }
            Body::TotalSum { piece, values } => self
                .receive_total(from, piece as usize, &values)
                .map_err(protocol_error),
            Body::Message(_) | Body::Goodbye(_) | Body::Heartbeat => Err(protocol_error(
                "received a frame that is not part of an all-reduce".to_owned(),
            )),
        }
    }

    fn receive_metadata(&mut self, from: RankId, part: &Part) -> Result<(), String> {
        let index = Membership::index(from);
        let MetadataState::Partial(reassembler) = &mut self.all_metadata[index] else {
            return Err("received metadata twice".to_owned());
        };
        let metadata = reassembler.add(part).map_err(|()| {
            format!(
                "received metadata part {} of {} out of order",
                part.part, part.num_parts
            )
        })?;
        if let Some(metadata) = metadata {
            self.all_metadata[index] = MetadataState::Complete(metadata);
            self.outstanding[index] -= 1;
        }
        Ok(())
    }

    /// Stores one part of a piece, and returns whether it was the last missing part.
    fn receive_sum(
        &mut self,
        from: RankId,
        piece: usize,
        subtree: IndexRange,
        values: Values,
    ) -> Result<bool, String> {
        let range = self.piece(self.membership.rank, piece);
        let range = range
            .ok_or_else(|| format!("received a sum for piece {piece}, which does not exist"))?;
        if values.len() != range.len() {
            let (expected, len) = (range.len(), values.len());
            return Err(format!(
                "received {len} values for piece {piece}, which has {expected}"
            ));
        }
        let leaf = self.leaves.binary_search(&(subtree, from));
        let leaf = leaf.map_err(|_| {
            format!("received a sum of shards {subtree}, which the sender does not hold")
        })?;
        // A piece that was already summed has no part slots left.
        let sum = &mut self.sums[piece];
        match sum.parts.get_mut(leaf) {
            Some(part @ None) => *part = Some(values),
            _ => {
                return Err(format!(
                    "received a second sum of shards {subtree} for piece {piece}"
                ));
            }
        }
        sum.missing -= 1;
        self.outstanding[Membership::index(from)] -= 1;
        Ok(sum.missing == 0)
    }

    fn receive_total(&mut self, from: RankId, piece: usize, values: &Values) -> Result<(), String> {
        let range = self.piece(from, piece);
        let range = range.ok_or_else(|| format!("received total {piece}, which does not exist"))?;
        if values.len() != range.len() {
            let (expected, len) = (range.len(), values.len());
            return Err(format!(
                "received {len} values for total {piece}, which has {expected}"
            ));
        }
        let index = Membership::index(from);
        if std::mem::replace(&mut self.totals[index][piece], true) {
            return Err(format!("received total {piece} a second time"));
        }
        self.vector[range].copy_from_slice(values);
        self.outstanding[index] -= 1;
        Ok(())
    }

    /// Sums a piece whose parts have all arrived, and sends the total to all peers.
    fn sum(&mut self, piece: usize, outputs: &mut Vec<Output>) {
        let mut parts = std::mem::take(&mut self.sums[piece].parts);
        let leaves = &self.leaves;
        let mut leaf = |node: IndexRange| {
            let index = leaves.binary_search_by_key(&node, |(run, _)| *run).ok()?;
            parts[index].take()
        };
        let sum = tree::fold(
            IndexRange::new(0, self.num_shards),
            &mut leaf,
            &mut Values::add,
        )
        .expect("the holdings were checked to cover the tree, and no part is missing");
        let range = self
            .piece(self.membership.rank, piece)
            .expect("a piece that is summed exists");
        self.vector[range].copy_from_slice(&sum);
        self.totals[Membership::index(self.membership.rank)][piece] = true;
        for to in self.membership.peers() {
            let body = Body::TotalSum {
                piece: piece_index(piece),
                values: sum.clone(),
            };
            outputs.push(self.send(to, body));
        }
    }

    fn handle_loss(&self, rank: RankId, reason: LossReason) -> Result<(), Error> {
        // A peer's departure is harmless if it has already sent everything this operation needs.
        let is_needed = match reason {
            LossReason::Reported { by } => self.is_waiting_for(rank) || self.is_waiting_for(by),
            _ => self.is_waiting_for(rank),
        };
        match reason {
            _ if !is_needed => Ok(()),
            LossReason::Revoked => Err(Error::Revoked),
            reason => Err(Error::PeerLost { rank, reason }),
        }
    }

    fn is_waiting_for(&self, rank: RankId) -> bool {
        self.outstanding
            .get(Membership::index(rank))
            .is_some_and(|outstanding| *outstanding > 0)
    }

    /// Returns the element range of a piece, or `None` if it does not exist or needs no reduction.
    fn piece(&self, owner: RankId, piece: usize) -> Option<Range<usize>> {
        if self.trivial_result.is_some() {
            None
        } else {
            self.chunks.piece(owner, piece)
        }
    }

    fn send(&self, to: RankId, body: Body) -> Output {
        Output::Send {
            to,
            frame: Frame::new(&self.membership, self.sequence, self.step, body),
        }
    }
}

fn piece_index(piece: usize) -> u32 {
    u32::try_from(piece).expect("the number of pieces was checked to fit")
}

#[cfg(test)]
mod tests;
