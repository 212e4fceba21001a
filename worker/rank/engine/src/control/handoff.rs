//! The handoff between a rank's main task and its rendezvous task, which connects to the other
//! ranks of a new process group. The rendezvous task asks the main task for the parts of the
//! training state that other ranks need. When it finishes, it hands over the connections.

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
    /// A complete state, in one part per sender.
    State {
        progress: Progress,
        parts: Vec<Vec<f32>>,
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
    Finished(RendezvousResult<L>),
}

#[derive(Debug)]
pub(super) struct Handoff<L> {
    /// The generation of the process group being connected, or 0 if there is none.
    generation: u64,
    requested_range: Option<Range<usize>>,
    provided_part: Option<(Progress, Vec<SharedValues>)>,
    outcome: Option<RendezvousResult<L>>,
}

impl<L> Default for Handoff<L> {
    fn default() -> Self {
        Self {
            generation: 0,
            requested_range: None,
            provided_part: None,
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

    /// Takes the requested part once it is ready. Returns `Some(None)` if it will never be
    /// provided.
    pub(crate) fn poll_state_part(
        &mut self,
        generation: u64,
    ) -> Option<Option<(Progress, Vec<SharedValues>)>> {
        if self.handoff.generation != generation || self.check().is_err() {
            return Some(None);
        }
        self.handoff.provided_part.take().map(Some)
    }

    /// Takes the rendezvous task's pending request, if any.
    pub(crate) fn take_state_request(&mut self) -> Option<Range<usize>> {
        self.handoff.requested_range.take()
    }

    /// Provides the requested part to the rendezvous task.
    pub(crate) fn provide_state_part(&mut self, progress: Progress, values: Vec<SharedValues>) {
        self.handoff.provided_part = Some((progress, values));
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
