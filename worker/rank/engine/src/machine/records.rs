//! Unacknowledged step records. Only rank 0 sends them, but every rank creates or inherits a copy,
//! so they survive the failure of rank 0.

use std::collections::VecDeque;

use muster_proto::v1;
use v1::step_record::Record;

/// A record's position in its history: the step, and whether it is the evaluation after that step.
pub type Place = (u64, bool);

#[derive(Debug, Default)]
pub(super) struct Records {
    kept: VecDeque<(Place, v1::StepRecord)>,
    /// The number of records at the front of `kept` that this process has sent.
    num_sent: usize,
    acked: Place,
}

impl Records {
    pub(super) fn push(&mut self, record: v1::StepRecord) {
        let place = match &record.record {
            Some(Record::Applied(applied)) => (applied.step, false),
            Some(Record::Evaluated(evaluated)) => (evaluated.step, true),
            None => return,
        };
        // An evaluation that is repeated after a recovery is recorded only once.
        let last = self.kept.back().map_or(self.acked, |(last, _)| *last);
        if place > last {
            self.kept.push_back((place, record));
        }
    }

    pub(super) fn kept(&self) -> impl Iterator<Item = &v1::StepRecord> {
        self.kept.iter().map(|(_, record)| record)
    }

    pub(super) fn take_unsent(&mut self) -> Vec<v1::StepRecord> {
        let unsent = self.kept.iter().skip(self.num_sent);
        let unsent = unsent.map(|(_, record)| record.clone()).collect();
        self.num_sent = self.kept.len();
        unsent
    }

    pub(super) fn send_all_again(&mut self) {
        self.num_sent = 0;
    }

    pub(super) fn acked(&mut self, place: Place) {
        self.acked = self.acked.max(place);
        while self.kept.pop_front_if(|(kept, _)| *kept <= place).is_some() {
            self.num_sent = self.num_sent.saturating_sub(1);
        }
    }

    pub(super) fn last_acked(&self) -> Place {
        self.acked
    }

    /// Returns the position of the oldest unacknowledged record.
    pub(super) fn first(&self) -> Option<Place> {
        self.kept.front().map(|(place, _)| *place)
    }

    pub(super) fn len(&self) -> usize {
        self.kept.len()
    }
}
