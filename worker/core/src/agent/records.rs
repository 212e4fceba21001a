//! Step records that a worker buffers until the coordinator acknowledges them. Rank 0 sends the
//! records. Another process may become rank 0 and resend the same records, so duplicates are
//! dropped. Records are ordered within a history (an id that increases at each rollback or
//! resubmission).

use std::collections::{BTreeMap, VecDeque};

use muster_proto::v1;
use v1::step_record::Record;

/// The records that the coordinator has not acknowledged.
#[derive(Debug, Default)]
pub struct Unacked {
    /// Records by job and history, sorted by position, without duplicates.
    streams: BTreeMap<(String, u64), VecDeque<v1::StepRecord>>,
}

impl Unacked {
    /// Stores a record and returns whether it is new. Duplicates, and records without a key or a
    /// position, are dropped.
    pub fn insert(&mut self, record: &v1::StepRecord) -> bool {
        let (Some(key), Some(position)) = (&record.key, position(record)) else {
            return false;
        };
        let stream = self
            .streams
            .entry((key.job.clone(), key.history))
            .or_default();
        match stream.binary_search_by_key(&Some(position), self::position) {
            Ok(_) => false,
            Err(index) => {
                stream.insert(index, record.clone());
                true
            }
        }
    }

    /// Drops the acknowledged record and all earlier records in its stream.
    pub fn acknowledge(&mut self, ack: &v1::RecordAck) {
        let stream_key = (ack.job.clone(), ack.history);
        let Some(stream) = self.streams.get_mut(&stream_key) else {
            return;
        };
        let is_acknowledged =
            |record: &v1::StepRecord| position(record) <= Some((ack.step, ack.evaluated));
        while stream
            .pop_front_if(|record| is_acknowledged(record))
            .is_some()
        {}
        if stream.is_empty() {
            self.streams.remove(&stream_key);
        }
    }

    /// Returns the records to resend on a new stream to the coordinator, in order.
    pub fn iter(&self) -> impl Iterator<Item = &v1::StepRecord> {
        self.streams.values().flatten()
    }
}

/// Returns a record's position in its history. An evaluation sorts after its step.
fn position(record: &v1::StepRecord) -> Option<(u64, bool)> {
    match record.record.as_ref()? {
        Record::Applied(applied) => Some((applied.step, false)),
        Record::Evaluated(evaluated) => Some((evaluated.step, true)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(process: u64, step: u64, is_evaluation: bool) -> v1::StepRecord {
        let record = if is_evaluation {
            Record::Evaluated(v1::Evaluated {
                step,
                ..Default::default()
            })
        } else {
            Record::Applied(v1::StepApplied {
                step,
                ..Default::default()
            })
        };
        v1::StepRecord {
            key: Some(v1::RankKey {
                job: "job".to_owned(),
                history: 1,
                process,
                ..Default::default()
            }),
            time: 0.0,
            record: Some(record),
        }
    }

    fn ack(history: u64, step: u64, evaluated: bool) -> v1::RecordAck {
        v1::RecordAck {
            job: "job".to_owned(),
            history,
            step,
            evaluated,
            output_line: 0,
        }
    }

    fn positions(unacked: &Unacked) -> Vec<(u64, bool)> {
        unacked.iter().filter_map(position).collect()
    }

    #[test]
    fn records_resent_by_new_rank_0_are_deduplicated_and_ordered() {
        let mut unacked = Unacked::default();
        for (step, is_evaluation) in [(5, false), (5, true), (6, false)] {
            assert!(unacked.insert(&record(1, step, is_evaluation)));
        }
        // Process 2 has seen fewer acknowledgements and has reached a later step.
        let are_new = [(4, false), (5, false), (5, true), (6, false), (7, false)]
            .map(|(step, is_evaluation)| unacked.insert(&record(2, step, is_evaluation)));
        assert_eq!(are_new, [true, false, false, false, true]);
        assert_eq!(
            positions(&unacked),
            [(4, false), (5, false), (5, true), (6, false), (7, false)]
        );
    }

    #[test]
    fn acknowledgement_covers_earlier_records_of_its_history_only() {
        let mut unacked = Unacked::default();
        for (step, is_evaluation) in [(1, false), (2, false), (2, true)] {
            assert!(unacked.insert(&record(1, step, is_evaluation)));
        }
        unacked.acknowledge(&ack(2, 9, true));
        assert_eq!(positions(&unacked).len(), 3);
        unacked.acknowledge(&ack(1, 2, false));
        assert_eq!(positions(&unacked), [(2, true)]);
        unacked.acknowledge(&ack(1, 2, true));
        assert_eq!(positions(&unacked), []);
        assert!(
            unacked.insert(&record(2, 2, false)),
            "a process that missed the acknowledgement gets another one"
        );
    }

    #[test]
    fn record_without_key_or_payload_is_dropped() {
        let mut unacked = Unacked::default();
        let empty = v1::StepRecord {
            record: None,
            ..record(1, 1, false)
        };
        let keyless = v1::StepRecord {
            key: None,
            ..record(1, 1, false)
        };
        assert!(!unacked.insert(&empty));
        assert!(!unacked.insert(&keyless));
        assert_eq!(positions(&unacked), []);
    }
}
