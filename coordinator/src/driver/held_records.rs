//! Step records that wait in memory while the disk is full. To the state machine, they are merely
//! late. Their ranks keep them too, and pause when too many are unacknowledged (ADR 1).

use std::collections::BTreeMap;

use muster_cluster::state::Phase;
use muster_coordinator_core::{Coordinator, Input};
use muster_proto::v1::step_record::Record;
use muster_proto::{convert, v1};

use crate::disk::Pressure;

/// The number of records that are released at once, before the disk is checked again.
const MAX_RELEASED: usize = 256;

/// A record's history and step, whether it is the evaluation that follows the step, and its process,
/// which may be that of a removed job with the same name.
type Position = (u64, u64, bool, u64);

/// The waiting records of each job, in order and without the duplicates that workers resend.
#[derive(Debug, Default)]
pub(super) struct HeldRecords(BTreeMap<String, BTreeMap<Position, v1::StepRecord>>);

impl HeldRecords {
    /// Returns a record as an input, unless it must wait for space or for earlier records.
    pub(super) fn admit(&mut self, record: v1::StepRecord, pressure: Pressure) -> Option<Input> {
        let key = record.key.as_ref()?;
        if pressure == Pressure::None && !self.0.contains_key(&key.job) {
            return Some(Input::Record(record));
        }
        let position = match record.record.as_ref()? {
            Record::Applied(applied) => (key.history, applied.step, false, key.process),
            Record::Evaluated(evaluated) => (key.history, evaluated.step, true, key.process),
        };
        let records = self.0.entry(key.job.clone()).or_default();
        records.entry(position).or_insert(record);
        None
    }

    /// Returns the next records for which there is room.
    pub(super) fn release(&mut self, coordinator: &Coordinator, pressure: Pressure) -> Vec<Input> {
        let mut inputs = Vec::new();
        if self.0.is_empty() || coordinator.has_queued_observations() {
            return inputs;
        }
        let share = MAX_RELEASED.div_ceil(self.0.len());
        self.0.retain(|name, records| {
            let name = convert::job_name(name).ok();
            let has_room = match name.and_then(|name| coordinator.state().jobs.get(&name)) {
                // A job can commit its last checkpoint only after its records.
                Some(job) if matches!(job.phase, Phase::Stopping(_)) => {
                    pressure < Pressure::Critical
                }
                Some(job) if job.has_world() => pressure < Pressure::Full,
                // The state machine discards these records.
                _ => true,
            };
            if has_room {
                let oldest = std::iter::from_fn(|| records.pop_first()).take(share);
                inputs.extend(oldest.map(|(_, record)| Input::Record(record)));
            }
            !records.is_empty()
        });
        inputs
    }

    /// Drops all records. Workers resend them to the next leader.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
