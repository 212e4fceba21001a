//! The sans-IO state machine of one canonical (fixed-order) all-reduce.
//!
//! The vector is split into pieces, and each piece has an *owner*. A piece travels along the
//! spanning tree that is rooted at its owner ([`crate::topology`]).
//!
//! ```text
//! New --Start--> Running --all totals and metadata received--> Ended (Done)
//!                   \-----Deadline, Revoke, Lost, protocol error--> Ended (Failed)
//! ```
//!
//! 1. *Reduce-scatter:* partial sums move towards the owner. Each covers one subtree of the
//!    canonical tree, a fixed binary tree over the logical shards. Once a rank has all sums of its
//!    branch (itself and its descendants), it adds those that form larger subtrees, and sends the
//!    results to its parent.
//! 2. *All-gather:* the owner's total moves back down the same spanning tree.
//!
//! If two ranks reduce a single piece, both own it. They swap their sums and each adds them, which
//! takes one transfer instead of two in sequence.
//!
//! Every element is summed along the canonical tree, so the result does not depend on the number of
//! ranks, the topology or the shard assignment. The ranks also exchange opaque metadata. A rank
//! finishes when it has every total and every rank's metadata, which implies that all other ranks
//! have started the operation. Ranks are therefore never more than one operation apart.
//!
//! The state machine has no clock or socket, and does not fence generations. Its caller validates
//! frames ([`crate::frame`]) and matches them to operations ([`crate::group`]).

mod local_input;
mod metadata;
mod operation;
mod overlap;
mod sums;

use std::sync::Arc;

use bytes::Bytes;
use muster_cluster::tree::IndexRange;
use muster_cluster::{RankId, Step};

use crate::error::{Error, LossReason};
use crate::frame::{Body, Frame};
use crate::topology::Topology;
use crate::values::Values;
use metadata::MetadataExchange;
use sums::Sums;

pub(crate) use operation::holders;
pub use operation::{MAX_METADATA_BYTES, Operation};
pub use overlap::OverlappedReduction;

/// The result of an all-reduce, identical on every rank.
#[derive(Clone, Debug, PartialEq)]
pub struct Reduced {
    /// The sum over all logical shards: one value per element of the parameter buffer.
    pub vector: Arc<Vec<f32>>,
    pub all_metadata: AllMetadata,
}

/// Every rank's metadata, in rank order. The entries share the buffers in which they arrived.
pub type AllMetadata = Vec<Bytes>;

impl Reduced {
    /// Returns every rank's metadata in a buffer of its own, as the result of an all-gather.
    #[must_use]
    pub fn into_gathered(self) -> Vec<Vec<u8>> {
        self.all_metadata.into_iter().map(Vec::from).collect()
    }
}

/// An input event for the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// Starts the operation. Sent once.
    Start,
    /// A validated frame of this operation. A peer's metadata frames and bundles (the collected
    /// metadata of several ranks) arrive in order. Frames may arrive before `Start`.
    Frame {
        /// The rank on whose connection the frame arrived.
        from: RankId,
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
        /// How the loss was detected.
        reason: LossReason,
    },
}

/// An action that the state machine requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send this frame.
    Send {
        /// The receiver, one of the topology's peers.
        to: RankId,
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
    Done,
    Failed,
}

/// One rank's state in a canonical all-reduce.
#[derive(Debug)]
pub struct Reduction {
    topology: Arc<Topology>,
    sequence: u64,
    step: Step,
    /// Every rank's subtrees in tree order, each with the rank that holds it.
    leaves: Vec<(IndexRange, RankId)>,
    local_sums: Vec<(IndexRange, Values)>,
    sums: Sums,
    metadata: MetadataExchange,
    /// The result, if no sums need to be exchanged or added.
    trivial_result: Option<Arc<Vec<f32>>>,
    /// The losses reported so far. A loss is harmless unless a frame from that rank is needed.
    losses: Vec<(RankId, LossReason)>,
    /// Frame bodies that have yet to be turned into outputs.
    outgoing: Outgoing,
    phase: Phase,
}

/// Frame bodies to send, each with its receiver.
type Outgoing = Vec<(RankId, Body)>;

impl Reduction {
    /// Processes an input, and appends the resulting actions to `outputs`.
    ///
    /// After `Done` or `Failed` every input is ignored.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        if matches!(self.phase, Phase::Done | Phase::Failed) {
            return;
        }
        let result = match input {
            Input::Start => {
                self.start();
                Ok(())
            }
            Input::Frame { from, frame } => self.receive(from, frame),
            Input::Deadline => Err(Error::TimedOut {
                waiting_for: self.waiting_for(),
            }),
            Input::Revoke => Err(Error::Revoked),
            Input::Lost { rank, reason } => {
                self.losses.push((rank, reason));
                Ok(())
            }
        };
        self.flush(outputs);
        if let Err(error) = result.and_then(|()| self.check_losses()) {
            self.phase = Phase::Failed;
            outputs.push(Output::Failed(error));
        } else if self.phase == Phase::Running
            && self.sums.is_complete()
            && self.metadata.is_complete()
        {
            self.phase = Phase::Done;
            outputs.push(Output::Done);
        }
    }

    /// Returns the peers that this rank is waiting for, in ascending order.
    #[must_use]
    pub fn waiting_for(&self) -> Vec<RankId> {
        let mut ranks: Vec<RankId> = self.metadata.late_children().map(|c| c.rank).collect();
        if self.topology.is_flat() || self.have_all_started() {
            let peers = self.topology.peers().iter().copied();
            ranks.extend(peers.filter(|rank| self.is_waiting_for(*rank)));
        } else if ranks.is_empty() {
            // Until all ranks have started, other peers may be blocked too, so blame only the
            // parent.
            ranks.extend(self.topology.parent());
        }
        ranks.sort_unstable();
        ranks
    }

    /// Returns the number of grace periods to wait beyond the timeout. The peer that this rank is
    /// waiting for may itself be waiting. The rank closest to the cause must time out first, so
    /// that the right rank is blamed.
    pub(crate) fn num_grace_periods(&self) -> usize {
        if self.topology.is_flat() {
            return 0;
        }
        // Bundles move up the levels, and then down again.
        let on_the_way_up = self.metadata.late_children().map(|child| child.level).min();
        on_the_way_up.unwrap_or_else(|| {
            let highest_child = self.topology.route(RankId(0)).children.first();
            2 * self.topology.num_levels() - highest_child.map_or(0, |child| child.level + 1)
        })
    }

    /// Returns whether this rank knows that all ranks have started the operation.
    pub(crate) fn have_all_started(&self) -> bool {
        self.metadata.have_all_started()
    }

    /// Returns the result, or `None` before [`Output::Done`].
    #[must_use]
    pub fn finish(self) -> Option<Reduced> {
        (self.phase == Phase::Done).then(|| Reduced {
            vector: (self.trivial_result).unwrap_or_else(|| Arc::new(self.sums.into_vector())),
            all_metadata: self.metadata.finish(),
        })
    }

    fn receive(&mut self, from: RankId, frame: Frame) -> Result<(), Error> {
        let theirs = frame.step;
        let ours = self.step;
        let outgoing = &mut self.outgoing;
        let result = match frame.body {
            _ if !self.topology.peers().contains(&from) => {
                Err("it is not a peer in this world".to_owned())
            }
            _ if theirs != ours => Err(format!(
                "it is at step {theirs}, but this rank is at step {ours}"
            )),
            Body::Metadata { origin, part } => self.metadata.receive(from, origin, &part, outgoing),
            Body::Bundle(part) => self.metadata.receive_bundle(from, &part, outgoing),
            Body::PartialSum {
                piece,
                subtree,
                values,
            } => self
                .sums
                .receive_sum(from, piece, subtree, values, outgoing),
            Body::TotalSum { piece, values } => {
                self.sums.receive_total(from, piece, &values, outgoing)
            }
            Body::Message(_) | Body::Goodbye(_) | Body::Heartbeat => {
                Err("received a frame that is not part of an all-reduce".to_owned())
            }
        };
        result.map_err(|detail| Error::Protocol { rank: from, detail })
    }

    /// Fails if a lost rank has not sent all frames that this rank needs. This is checked after
    /// every input, because a bundle can announce more frames.
    fn check_losses(&self) -> Result<(), Error> {
        let is_needed = |(rank, reason): &&(RankId, LossReason)| match reason {
            LossReason::Reported { by } => self.is_waiting_for(*rank) || self.is_waiting_for(*by),
            // The silent rank's own parent may be too busy to notice.
            LossReason::Silent if !self.topology.is_flat() && !self.have_all_started() => true,
            _ => self.is_waiting_for(*rank),
        };
        match self.losses.iter().find(is_needed).copied() {
            None => Ok(()),
            Some((_, LossReason::Revoked)) => Err(Error::Revoked),
            Some((rank, reason)) => Err(Error::PeerLost { rank, reason }),
        }
    }

    fn is_waiting_for(&self, rank: RankId) -> bool {
        self.sums.is_waiting_for(rank) || self.metadata.is_waiting_for(rank)
    }

    fn flush(&mut self, outputs: &mut Vec<Output>) {
        let membership = self.topology.membership();
        outputs.extend(self.outgoing.drain(..).map(|(to, body)| Output::Send {
            to,
            frame: Frame::new(&membership, self.sequence, self.step, body),
        }));
    }
}

#[cfg(test)]
mod tests;
