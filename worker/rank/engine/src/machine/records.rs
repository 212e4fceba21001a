//! The records (metrics of steps and evaluations) that the coordinator has not acknowledged yet.
//! Rank 0 sends them, but every rank creates or inherits a copy, so they survive the failure of
//! rank 0.

use std::collections::VecDeque;

use muster_proto::v1;
use v1::step_record::Record;

/// A record's sort key: the step, and whether the record is for the evaluation after that step.
pub type RecordPosition = (u64, bool);

/// The time that the unacknowledged records may span before they count as overdue, in seconds.
const MAX_UNACKED_SPAN_S: f64 = 2.0;

#[derive(Debug, Default)]
pub(super) struct Records {
    unacked: VecDeque<(RecordPosition, v1::StepRecord)>,
    /// The number of records at the front of `unacked` that this process has sent.
    num_sent: usize,
    acked: RecordPosition,
}

impl Records {
    pub(super) fn push(&mut self, record: v1::StepRecord) {
        let position = match &record.record {
            Some(Record::Applied(applied)) => (applied.step, false),
            Some(Record::Evaluated(evaluated)) => (evaluated.step, true),
            None => return,
        };
        // An evaluation that is repeated after a recovery is recorded only once.
        let last = self.unacked.back().map_or(self.acked, |(last, _)| *last);
        if position > last {
            self.unacked.push_back((position, record));
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &v1::StepRecord> {
        self.unacked.iter().map(|(_, record)| record)
    }

    pub(super) fn take_unsent(&mut self) -> Vec<v1::StepRecord> {
        let unsent = self.unacked.iter().skip(self.num_sent);
        let unsent = unsent.map(|(_, record)| record.clone()).collect();
        self.num_sent = self.unacked.len();
        unsent
    }

    /// Whether the job has trained for a while without any acknowledgement.
    pub(super) fn is_overdue(&self) -> bool {
        let span = self.unacked.front().zip(self.unacked.back());
        span.is_some_and(|((_, first), (_, last))| last.time - first.time > MAX_UNACKED_SPAN_S)
    }

    pub(super) fn mark_all_unsent(&mut self) {
        self.num_sent = 0;
    }

    pub(super) fn remove_acked(&mut self, position: RecordPosition) {
        self.acked = self.acked.max(position);
        while self
            .unacked
            .pop_front_if(|(oldest, _)| *oldest <= position)
            .is_some()
        {
            self.num_sent = self.num_sent.saturating_sub(1);
        }
    }

    pub(super) fn last_acked(&self) -> RecordPosition {
        self.acked
    }

    /// Returns the position of the oldest unacknowledged record.
    pub(super) fn first(&self) -> Option<RecordPosition> {
        self.unacked.front().map(|(position, _)| *position)
    }

    pub(super) fn len(&self) -> usize {
        self.unacked.len()
    }
}
