//! A rank's timing measurements and the step records that report them.

use std::time::Duration;

use muster_proto::v1;
use muster_trainer::StepReport;
use v1::step_record::Record;

use crate::note::Pace;
use crate::process::Process;
use crate::work::{Spent, Work};

/// The times at which a step's contributions were computed and reduced, for the step record.
pub(crate) struct Times {
    pub(super) contributed: Duration,
    pub(super) reduced: Duration,
    /// The timings of each rank, indexed by rank.
    pub(super) paces: Vec<Pace>,
}

impl Times {
    /// Returns empty timings, for a step that other ranks computed.
    pub(crate) fn empty(now: Duration) -> Self {
        Self {
            contributed: now,
            reduced: now,
            paces: Vec::new(),
        }
    }

    /// Whether this rank measured the step.
    pub(super) fn is_own(&self) -> bool {
        !self.paces.is_empty()
    }
}

impl<P: Process> Work<P> {
    /// Returns this rank's timings for its step note.
    pub(super) fn pace(&mut self) -> Pace {
        let spent = &self.spent;
        let awaited = spent.awaited.unwrap_or_default();
        Pace {
            shard: match spent.num_contributed > 0.0 {
                true => (f64::from(micros(spent.contributing)) / spent.num_contributed) as u32,
                false => 0,
            },
            data: micros(self.trainer.take_reading_time()),
            checkpoint: micros(spent.snapshot),
            update: micros(spent.update),
            awaited: awaited.0.0,
            awaited_for: micros(awaited.1),
        }
    }

    /// Builds the record of the step that was just applied, under the given key.
    pub(crate) fn record_of(
        &mut self,
        report: StepReport,
        times: &Times,
        key: v1::RankKey,
    ) -> v1::StepRecord {
        let end = self.process.now();
        let wall = end - std::mem::replace(&mut self.since, end);
        let next = Spent {
            update: end - times.reduced,
            awaited: self.spent.awaited,
            ..Spent::default()
        };
        let spent = std::mem::replace(&mut self.spent, next);
        let batch = f64::from(self.train.global_batch_size);
        let mut metrics = report.means;
        let paces = || times.paces.iter();
        let data_us: f64 = paces().map(|pace| f64::from(pace.data)).sum();
        let checkpoint_us = paces().map(|pace| pace.checkpoint).max();
        let applied = Record::Applied(v1::StepApplied {
            step: report.step.0,
            loss: metrics.remove("loss").unwrap_or_default(),
            metrics,
            samples_per_s: batch / wall.as_secs_f64().max(f64::MIN_POSITIVE),
            learning_rate: report.learning_rate,
            grad_norm: report.grad_norm,
            wall_ms: millis(wall),
            contribute_ms: millis(spent.contributing),
            reduce_ms: millis(times.reduced - times.contributed),
            update_ms: millis(end - times.reduced),
            total_steps: self.rules.total_steps,
            data_ms: data_us / f64::from(size(times.paces.len()).max(1)) / 1000.0,
            checkpoint_ms: f64::from(checkpoint_us.unwrap_or_default()) / 1000.0,
            evaluate_ms: millis(spent.evaluating),
            paces: paces().map(Into::into).collect(),
            skipped: report
                .skipped
                .map(|fault| fault.to_string())
                .unwrap_or_default(),
        });
        self.record(applied, key)
    }

    pub(super) fn record(&self, record: Record, key: v1::RankKey) -> v1::StepRecord {
        v1::StepRecord {
            key: Some(key),
            time: self.process.time(),
            record: Some(record),
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn size(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
