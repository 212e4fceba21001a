//! The handoff between a rank's main task and its rendezvous task, which connects to the other
//! ranks of a new process group. The rendezvous task asks the main task for the parts of the
//! training state that other ranks need, and passes on the pieces that this rank receives. When it
//! finishes, it hands over the connections.

use std::ops::Range;

use muster_proto::v1;
use muster_trainer::{Progress, SharedValues};

use super::Control;
use crate::applied_step::AppliedStep;
use crate::error::RankError;

/// The data that a rank received during the rendezvous.
#[derive(Debug)]
pub(crate) enum Received {
    /// The all-reduced gradient of the step that the rank missed.
    Reduced {
        last_step: AppliedStep,
        /// The records up to that step that are not known to be durable.
        records: Vec<v1::StepRecord>,
    },
    /// A complete state.
    State {
        progress: Progress,
        /// Its values, unless they were passed on as [`RendezvousEvent::StatePiece`].
        parts: Option<Vec<Vec<f32>>>,
        records: Vec<v1::StepRecord>,
    },
    /// Only step records. The rank replicated the state as a standby and is already up to date.
    Records(Vec<v1::StepRecord>),
}

/// The result of a rendezvous: the connections and any data that this rank received.
pub(crate) type RendezvousResult<L> = Result<(L, Option<Received>), RankError>;

/// A message from the rendezvous task to the main task.
#[derive(Debug)]
pub(crate) enum RendezvousEvent<L> {
    /// A request for this range of the state.
    StateRequest(Range<usize>),
    /// Values of the state that have arrived, and their offset.
    StatePiece(usize, Vec<f32>),
    Finished(RendezvousResult<L>),
}

#[derive(Debug)]
pub(super) struct Handoff<L> {
    /// The generation of the process group being connected, or 0 if there is none.
    generation: u64,
    requested_range: Option<Range<usize>>,
    provided_piece: Option<(Progress, Vec<SharedValues>)>,
    received_piece: Option<(usize, Vec<f32>)>,
    outcome: Option<RendezvousResult<L>>,
}

impl<L> Default for Handoff<L> {
    fn default() -> Self {
        Self {
            generation: 0,
            requested_range: None,
            provided_piece: None,
            received_piece: None,
            outcome: None,
        }
    }
}

impl<L> Control<L> {
    /// Starts the rendezvous of a new process group.
    pub(crate) fn begin_rendezvous(&mut self, generation: u64) {
        self.handoff = Handoff {
            generation,
            ..Handoff::default()
        };
    }

    /// Asks the main task for a range of the state.
    pub(crate) fn request_state_part(&mut self, generation: u64, range: Range<usize>) {
        if self.handoff.generation == generation {
            self.handoff.requested_range = Some(range);
        }
    }

    /// Takes the next piece of the requested range once it is ready. Returns `Some(None)` if it will
    /// never be provided.
    pub(crate) fn poll_state_piece(
        &mut self,
        generation: u64,
    ) -> Option<Option<(Progress, Vec<SharedValues>)>> {
        if !self.is_in_rendezvous(generation) {
            return Some(None);
        }
        self.handoff.provided_piece.take().map(Some)
    }

    /// Passes `piece` to the main task once that has taken the previous one. Returns `Some(false)`
    /// if it never will.
    pub(crate) fn poll_pass_on(
        &mut self,
        generation: u64,
        piece: &mut Option<(usize, Vec<f32>)>,
    ) -> Option<bool> {
        if !self.is_in_rendezvous(generation) {
            return Some(false);
        }
        self.handoff.received_piece.is_none().then(|| {
            self.handoff.received_piece = piece.take();
            true
        })
    }

    fn is_in_rendezvous(&self, generation: u64) -> bool {
        self.handoff.generation == generation && self.check().is_ok()
    }

    /// Takes the rendezvous task's pending request, if any.
    pub(crate) fn take_state_request(&mut self) -> Option<Range<usize>> {
        self.handoff.requested_range.take()
    }

    /// Provides the next piece of the requested range to the rendezvous task.
    pub(crate) fn provide_state_piece(&mut self, progress: Progress, values: Vec<SharedValues>) {
        self.handoff.provided_piece = Some((progress, values));
    }

    /// Returns `Some(true)` once the rendezvous task has taken the provided piece, and `Some(false)`
    /// if it needs no more.
    pub(crate) fn poll_piece_taken(&mut self) -> Option<bool> {
        if self.handoff.outcome.is_some() || self.check().is_err() {
            return Some(false);
        }
        self.handoff.provided_piece.is_none().then_some(true)
    }

    /// Stores the result of a rendezvous, or returns it if the main task has stopped waiting.
    pub(crate) fn end_rendezvous(
        &mut self,
        generation: u64,
        outcome: RendezvousResult<L>,
    ) -> Option<RendezvousResult<L>> {
        if self.handoff.generation != generation {
            return Some(outcome);
        }
        self.handoff.outcome = Some(outcome);
        None
    }

    /// Takes the next message for the main task.
    pub(crate) fn next_rendezvous_event(&mut self) -> Option<RendezvousEvent<L>> {
        if let Some((offset, values)) = self.handoff.received_piece.take() {
            return Some(RendezvousEvent::StatePiece(offset, values));
        }
        if let Some(outcome) = self.handoff.outcome.take() {
            self.handoff.generation = 0;
            return Some(RendezvousEvent::Finished(outcome));
        }
        self.take_state_request().map(RendezvousEvent::StateRequest)
    }

    /// Stops waiting for the rendezvous. Returns its result if it has already finished.
    pub(crate) fn abandon_rendezvous(&mut self) -> Option<RendezvousResult<L>> {
        std::mem::take(&mut self.handoff).outcome
    }
}
