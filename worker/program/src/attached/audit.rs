//! Collects the checksums of the shards that a program computes in an audited step.

use std::io;

use muster_cluster::job::JobSpec;
use muster_training::{Error, Step};
use serde::Serialize;

use super::invalid_message;
use super::wire::Request;
use crate::jobs::audit_interval;

/// The reason why a shard of an audited step is computed.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Purpose {
    Contribute,
    /// Only the checksum is needed.
    Recompute,
}

/// The audits of one rank's program.
#[derive(Debug)]
pub(super) struct Audit {
    interval: Option<u64>,
    /// The number of completed steps when the checksums were computed.
    step: Step,
    checksums: Vec<(u32, u64)>,
}

impl Audit {
    pub(super) fn new(spec: &JobSpec) -> Self {
        Self {
            interval: audit_interval(spec),
            step: Step(0),
            checksums: Vec::new(),
        }
    }

    /// Returns the checksums of the step after `step`, or `None` if it is not audited.
    pub(super) fn checksums(&self, step: Step) -> Option<&[(u32, u64)]> {
        let is_due = step.next().0.is_multiple_of(self.interval?);
        is_due.then(|| {
            if self.step == step {
                self.checksums.as_slice()
            } else {
                &[]
            }
        })
    }

    /// Takes the checksum out of the result of a shard of the step after `step`.
    pub(super) fn record(
        &mut self,
        step: Step,
        shard: u32,
        result: &mut Request,
    ) -> Result<(), Error> {
        let halves = ["checksum_high", "checksum_low"].map(|name| result.metrics.remove(name));
        let [Some(high), Some(low)] = halves else {
            let error = io::Error::other("an audited shard has no checksum");
            return Err(invalid_message(&error));
        };
        if std::mem::replace(&mut self.step, step) != step {
            self.checksums.clear();
        }
        self.checksums
            .push((shard, ((high as u64) << 32) | low as u64));
        Ok(())
    }
}
