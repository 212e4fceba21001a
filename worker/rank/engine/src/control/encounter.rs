//! What a rank at work and its meeting with the others hand each other: the meeting asks for parts of the
//! state, which it sends to ranks that lack them, and ends with the connections.

use std::ops::Range;

use muster_proto::v1;
use muster_trainer::Head;

use super::Control;
use crate::applied_step::AppliedStep;
use crate::trouble::Trouble;

/// The data that a rank received during the rendezvous.
#[derive(Debug)]
pub(crate) enum Received {
    /// The reduced vector of the step that the rank missed.
    Reduced {
        last: AppliedStep,
        /// The records up to that step that are not known to be durable.
        records: Vec<v1::StepRecord>,
    },
    /// A complete state, in one part per sender.
    State {
        head: Head,
        parts: Vec<Vec<f32>>,
        records: Vec<v1::StepRecord>,
    },
    /// Only records: the rank was a follower and is already at the current step.
    Records(Vec<v1::StepRecord>),
}

/// How a meeting ended: with the connections, and what this rank lacked.
pub(crate) type Met<L> = Result<(L, Option<Received>), Trouble>;

/// What a meeting has for the rank at work.
#[derive(Debug)]
pub(crate) enum Next<L> {
    /// It wants this part of the state.
    Wants(Range<usize>),
    Ended(Met<L>),
}

#[derive(Debug)]
pub(super) struct Encounter<L> {
    /// The world whose ranks are met; 0 for none.
    generation: u64,
    wanted: Option<Range<usize>>,
    given: Option<(Head, Vec<f32>)>,
    met: Option<Met<L>>,
}

impl<L> Default for Encounter<L> {
    fn default() -> Self {
        Self {
            generation: 0,
            wanted: None,
            given: None,
            met: None,
        }
    }
}

impl<L> Control<L> {
    /// The meeting of a world begins.
    pub(crate) fn begin_meeting(&mut self, generation: u64) {
        self.encounter = Encounter {
            generation,
            ..Encounter::default()
        };
    }

    /// The meeting wants a part of the state.
    pub(crate) fn want(&mut self, generation: u64, range: Range<usize>) {
        if self.encounter.generation == generation {
            self.encounter.wanted = Some(range);
        }
    }

    /// The part that the meeting wanted; `None` in it where nobody gives it any more.
    pub(crate) fn given(&mut self, generation: u64) -> Option<Option<(Head, Vec<f32>)>> {
        if self.encounter.generation != generation || self.check().is_err() {
            return Some(None);
        }
        self.encounter.given.take().map(Some)
    }

    /// The part of the state that the meeting wants, if it does.
    pub(crate) fn wanted(&mut self) -> Option<Range<usize>> {
        self.encounter.wanted.take()
    }

    /// Gives the meeting what it wanted.
    pub(crate) fn give(&mut self, head: Head, values: Vec<f32>) {
        self.encounter.given = Some((head, values));
    }

    /// The meeting has ended. What it ended with comes back where nobody waits for it.
    pub(crate) fn end_meeting(&mut self, generation: u64, met: Met<L>) -> Option<Met<L>> {
        if self.encounter.generation != generation {
            return Some(met);
        }
        self.encounter.met = Some(met);
        None
    }

    /// What the meeting has for the rank at work.
    pub(crate) fn next_of_meeting(&mut self) -> Option<Next<L>> {
        if let Some(met) = self.encounter.met.take() {
            self.encounter.generation = 0;
            return Some(Next::Ended(met));
        }
        self.wanted().map(Next::Wants)
    }

    /// Nobody waits for the meeting any more. Returns what it has ended with, if it has.
    pub(crate) fn abandon_meeting(&mut self) -> Option<Met<L>> {
        std::mem::take(&mut self.encounter).met
    }
}
