//! The records of the steps that led to a job's current state.

use std::collections::BTreeMap;

use muster_proto::event::{Event, EventKind};

/// The results of one step.
#[derive(Clone, Debug, Default)]
pub struct StepRecord {
    pub history: u64,
    pub loss: f64,
    pub grad_norm: f64,
    pub is_skipped: bool,
    /// The digest of the reduced gradient. Earlier releases recorded no digests.
    pub gradient: Option<String>,
    /// The digest of the step's samples.
    pub samples: Option<String>,
}

impl StepRecord {
    /// Returns the number and the record of a `step` event.
    #[must_use]
    pub fn from_event(event: &Event) -> Option<(u64, Self)> {
        let EventKind::Step {
            step,
            loss,
            grad_norm,
            skipped,
            grad_digest,
            sample_digest,
            ..
        } = &event.what
        else {
            return None;
        };
        let record = Self {
            history: event.history,
            loss: *loss,
            grad_norm: *grad_norm,
            is_skipped: skipped.is_some(),
            gradient: grad_digest.clone(),
            samples: sample_digest.clone(),
        };
        Some((*step, record))
    }
}

/// Collects step records, and drops those that a later history replaces.
#[derive(Default)]
pub(super) struct EffectiveSteps {
    pub(super) records: BTreeMap<u64, StepRecord>,
    history: u64,
}

impl EffectiveSteps {
    pub(super) fn add(&mut self, event: &Event) {
        match &event.what {
            EventKind::Submitted { from_step, .. } | EventKind::Generation { from_step, .. }
                if event.history > self.history =>
            {
                self.history = event.history;
                self.records.retain(|step, _| step <= from_step);
            }
            _ if event.history < self.history => {}
            _ => self.records.extend(StepRecord::from_event(event)),
        }
    }
}
