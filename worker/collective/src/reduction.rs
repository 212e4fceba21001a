//! The sans-IO machine of one canonical all-reduce: who sends which piece when.
//!
//! The arena is cut into stripes, and each stripe into one piece per rank, its owner.
//!
//! ```text
//! New --Start--> Running --all pieces and notes are here--> Ended (Done)
//!                   \-----Deadline, Revoke, Lost, a broken rule--> Ended (Failed)
//! ```
//!
//! 1. *Reduce-scatter:* every rank sends the pieces of its subtree sums to their owners, and its
//!    note to everyone. An owner adds up a piece, in the order of the canonical tree, as soon as
//!    it has that piece of every subtree.
//! 2. *All-gather:* the owner sends the sum of the piece to everyone.
//!
//! Each element is summed along the one tree over the logical shards wherever it is summed, so the
//! bits do not depend on the number of ranks or on who holds what. A rank is done when it has
//! every piece and every note; every other rank has then started the operation. That is why ranks
//! are never more than one operation apart.
//!
//! The machine knows no clock and no socket, and does not fence generations: its driver admits
//! frames ([`crate::frame`]) and matches them to operations ([`crate::group`]).

mod operation;
mod own;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use muster_cluster::tree::{self, Run};
use muster_cluster::{RankId, Step};

use crate::chunks::Chunks;
use crate::error::{Error, LossReason};
use crate::frame::{Assembly, Body, Frame, Part};
use crate::membership::Membership;
use crate::values::{Subtree, Values};

pub(crate) use operation::holders;
pub use operation::{MAX_NOTE_BYTES, Operation};

/// The result of an all-reduce, the same at every rank.
#[derive(Clone, Debug, PartialEq)]
pub struct Reduced {
    /// The sum over all logical shards: one value per element of the arena.
    pub vector: Arc<Vec<f32>>,
    /// Every rank's note, by rank.
    pub notes: Vec<Vec<u8>>,
}

/// An event that the machine reacts to.
#[derive(Clone, Debug)]
pub enum Input {
    /// Begin; once.
    Start,
    /// An admitted frame of this operation. The parts of a note come in their order;
    /// frames may come before `Start`.
    Frame {
        /// The rank whose connection it came on.
        from: RankId,
        /// The frame itself.
        frame: Frame,
    },
    /// The operation's time is over.
    Deadline,
    /// The generation is closed.
    Revoke,
    /// A rank is gone; every frame that it had sent was handed over before.
    Lost {
        /// The rank that is gone.
        rank: RankId,
        /// How the loss was seen.
        reason: LossReason,
    },
}

/// An action that the machine asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send this frame.
    Send {
        /// The receiver, never this rank itself.
        to: RankId,
        /// The frame to send.
        frame: Frame,
    },
    /// The result is whole: call [`Reduction::finish`]. Nothing follows.
    Done,
    /// The operation has failed. Nothing follows.
    Failed(Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    New,
    Running,
    Ended,
}

/// One canonical all-reduce, as one rank sees it.
#[derive(Debug)]
pub struct Reduction {
    membership: Membership,
    sequence: u64,
    step: Step,
    num_shards: u32,
    chunks: Chunks,
    /// All held subtrees with their holders, in tree order.
    leaves: Vec<(Run, RankId)>,
    mine: Vec<Subtree>,
    note: Bytes,
    /// By stripe: whether this rank's sums of it are on their way.
    is_brought: Vec<bool>,
    /// This rank's pieces, as far as they are not summed yet.
    sums: Vec<PieceSum>,
    /// Per owner, which totals have arrived.
    totals: Vec<Vec<bool>>,
    notes: Vec<NoteState>,
    /// Per rank, how many sums, totals and whole notes are still to come from it.
    owed: Vec<usize>,
    vector: Vec<f32>,
    /// The result of a world of one rank that already holds it.
    whole: Option<Arc<Vec<f32>>>,
    phase: Phase,
}

/// A piece that is being summed: its parts, by leaf, as far as they have arrived.
#[derive(Debug)]
struct PieceSum {
    parts: Vec<Option<Values>>,
    missing: usize,
}

#[derive(Debug)]
enum NoteState {
    Coming(Assembly),
    Whole(Vec<u8>),
}

impl Reduction {
    /// The one surface of the machine: takes an input, and appends the actions that follow.
    ///
    /// After `Done` or `Failed` every input is ignored.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        if self.phase == Phase::Ended {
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
            Input::Lost { rank, reason } => self.lose(rank, reason),
        };
        match result {
            Err(error) => {
                self.phase = Phase::Ended;
                outputs.push(Output::Failed(error));
            }
            Ok(()) if self.phase == Phase::Running && self.owed.iter().all(|owed| *owed == 0) => {
                self.phase = Phase::Ended;
                outputs.push(Output::Done);
            }
            Ok(()) => {}
        }
    }

    /// The ranks from which something is still to come, in order.
    #[must_use]
    pub fn waiting_for(&self) -> Vec<RankId> {
        self.membership
            .ranks()
            .filter(|rank| self.needs(*rank))
            .collect()
    }

    /// The result, or `None` before [`Output::Done`].
    #[must_use]
    pub fn finish(self) -> Option<Reduced> {
        if self.phase != Phase::Ended || self.owed.iter().any(|owed| *owed > 0) {
            return None;
        }
        let note = |note| match note {
            NoteState::Whole(note) => Some(note),
            NoteState::Coming(_) => None,
        };
        let notes = self.notes.into_iter().map(note).collect::<Option<_>>()?;
        let vector = self.whole.unwrap_or_else(|| Arc::new(self.vector));
        Some(Reduced { vector, notes })
    }

    fn receive(
        &mut self,
        from: RankId,
        frame: Frame,
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let broken = |what: String| Error::Protocol { rank: from, what };
        if from == self.membership.rank || from.0 >= self.membership.size {
            return Err(broken("it is no peer of this world".to_owned()));
        }
        if frame.step != self.step {
            let (theirs, ours) = (frame.step, self.step);
            return Err(broken(format!(
                "it is at step {theirs} where this rank is at step {ours}"
            )));
        }
        match frame.body {
            Body::Note(part) => self.receive_note(from, &part).map_err(broken),
            Body::Sum {
                piece,
                subtree,
                values,
            } => {
                let piece = piece as usize;
                if self
                    .receive_sum(from, piece, subtree, values)
                    .map_err(broken)?
                {
                    self.sum(piece, outputs);
                }
                Ok(())
            }
            Body::Total { piece, values } => self
                .receive_total(from, piece as usize, &values)
                .map_err(broken),
            Body::Message(_) | Body::Goodbye(_) | Body::Alive => Err(broken(
                "a frame that is no part of an all-reduce".to_owned(),
            )),
        }
    }

    fn receive_note(&mut self, from: RankId, part: &Part) -> Result<(), String> {
        let index = Membership::index(from);
        let NoteState::Coming(assembly) = &mut self.notes[index] else {
            return Err("a second note".to_owned());
        };
        let text = assembly.add(part).map_err(|()| {
            format!(
                "part {} of {} of its note out of order",
                part.part, part.num_parts
            )
        })?;
        if let Some(text) = text {
            self.notes[index] = NoteState::Whole(text);
            self.owed[index] -= 1;
        }
        Ok(())
    }

    /// Keeps one part of a piece; returns whether that was the piece's last part.
    fn receive_sum(
        &mut self,
        from: RankId,
        piece: usize,
        subtree: Run,
        values: Values,
    ) -> Result<bool, String> {
        let range = self.piece(self.membership.rank, piece);
        let range = range.ok_or_else(|| format!("a sum of piece {piece}, which does not exist"))?;
        if values.len() != range.len() {
            let (expected, len) = (range.len(), values.len());
            return Err(format!(
                "{len} values for piece {piece}, which has {expected}"
            ));
        }
        let leaf = self.leaves.binary_search(&(subtree, from));
        let leaf =
            leaf.map_err(|_| format!("a sum of shards {subtree}, which it does not hold"))?;
        // A piece that is already summed has no parts any more.
        let sum = &mut self.sums[piece];
        match sum.parts.get_mut(leaf) {
            Some(part @ None) => *part = Some(values),
            _ => {
                return Err(format!(
                    "a second sum of shards {subtree} for piece {piece}"
                ));
            }
        }
        sum.missing -= 1;
        self.owed[Membership::index(from)] -= 1;
        Ok(sum.missing == 0)
    }

    fn receive_total(&mut self, from: RankId, piece: usize, values: &Values) -> Result<(), String> {
        let range = self.piece(from, piece);
        let range = range.ok_or_else(|| format!("total {piece}, which does not exist"))?;
        if values.len() != range.len() {
            let (expected, len) = (range.len(), values.len());
            return Err(format!(
                "{len} values for total {piece}, which has {expected}"
            ));
        }
        let index = Membership::index(from);
        if std::mem::replace(&mut self.totals[index][piece], true) {
            return Err(format!("total {piece} a second time"));
        }
        self.vector[range].copy_from_slice(values);
        self.owed[index] -= 1;
        Ok(())
    }

    /// Adds up a piece of which every part is here, and sends the sum to everyone.
    fn sum(&mut self, piece: usize, outputs: &mut Vec<Output>) {
        let mut parts = std::mem::take(&mut self.sums[piece].parts);
        let leaves = &self.leaves;
        let mut leaf = |node: Run| {
            let at = leaves.binary_search_by_key(&node, |(run, _)| *run).ok()?;
            parts[at].take()
        };
        let sum = tree::fold(Run::new(0, self.num_shards), &mut leaf, &mut Values::add)
            .expect("the holdings were checked to cover the tree, and no part is missing");
        let range = self
            .piece(self.membership.rank, piece)
            .expect("a piece that is summed exists");
        self.vector[range].copy_from_slice(&sum);
        self.totals[Membership::index(self.membership.rank)][piece] = true;
        for to in self.membership.peers() {
            let body = Body::Total {
                piece: number(piece),
                values: sum.clone(),
            };
            outputs.push(self.send(to, body));
        }
    }

    fn lose(&self, rank: RankId, reason: LossReason) -> Result<(), Error> {
        // A rank that has left after it sent all that this operation needs is no loss to it.
        let is_needed = match reason {
            LossReason::Reported { by } => self.needs(rank) || self.needs(by),
            _ => self.needs(rank),
        };
        match reason {
            _ if !is_needed => Ok(()),
            LossReason::Revoked => Err(Error::Revoked),
            reason => Err(Error::PeerLost { rank, reason }),
        }
    }

    fn needs(&self, rank: RankId) -> bool {
        self.owed
            .get(Membership::index(rank))
            .is_some_and(|owed| *owed > 0)
    }

    /// The elements of a piece that is reduced and not just kept.
    fn piece(&self, owner: RankId, piece: usize) -> Option<Range<usize>> {
        if self.whole.is_some() {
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

fn number(piece: usize) -> u32 {
    u32::try_from(piece).expect("the number of pieces was checked to fit")
}

#[cfg(test)]
mod tests;
