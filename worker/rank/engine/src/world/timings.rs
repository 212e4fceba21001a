//! A rank's timing measurements and the step records that report them.

use std::time::Duration;

use muster_proto::v1;
use muster_trainer::StepReport;
use v1::step_record::Record;

use super::step::Computed;
use crate::applied_step::take_loss;
use crate::metadata::RankTimings;
use crate::process::Process;
use crate::training_loop::{TimeSpent, TrainingLoop};
use crate::wire::spike_message;

/// The times at which a step's gradients were computed and reduced, for the step record.
pub(crate) struct StepTimes {
    pub(super) contributed: Duration,
    pub(super) reduced: Duration,
    /// The timings of each rank, indexed by rank.
    pub(super) rank_timings: Vec<RankTimings>,
}

/// A total step count of at least this value means that the job runs until its data is exhausted.
const UNKNOWN_STEPS: u64 = 1 << 63;

impl StepTimes {
    /// Returns empty timings, for a step that other ranks computed.
    pub(crate) fn empty(now: Duration) -> Self {
        Self {
            contributed: now,
            reduced: now,
            rank_timings: Vec::new(),
        }
    }

    /// Whether this rank measured the step.
    pub(super) fn is_measured_locally(&self) -> bool {
        !self.rank_timings.is_empty()
    }
}

impl<P: Process> TrainingLoop<P> {
    /// Replaces the compute time with the one that the program has measured on its device. A program
    /// reports a shard once it has launched the kernels, and waits for them only in the reduction.
    pub(super) fn adopt_device_time(&mut self, computed: &mut Computed) {
        let Some(per_shard) = self.resident().device_time_per_shard() else {
            return;
        };
        let start = computed
            .ended_at
            .saturating_sub(self.time_spent.contributing);
        let total = per_shard.saturating_mul(self.time_spent.num_contributed as u32);
        // The mean may include slower shards from an earlier world.
        self.time_spent.contributing = total.min(self.process.now() - start);
        computed.ended_at = start + self.time_spent.contributing;
    }

    /// Returns this rank's timings, which it sends to the other ranks with the step.
    pub(super) fn rank_timings(&mut self) -> RankTimings {
        let time_spent = &self.time_spent;
        let straggler = time_spent.straggler.unwrap_or_default();
        RankTimings {
            shard: if time_spent.num_contributed > 0.0 {
                (f64::from(micros(time_spent.contributing)) / time_spent.num_contributed) as u32
            } else {
                0
            },
            data: micros(self.trainer.take_data_loading_time()),
            checkpoint: micros(time_spent.snapshot),
            update: micros(time_spent.update),
            straggler: straggler.0.0,
            straggler_wait: micros(straggler.1),
        }
    }

    /// Builds the record of the step that was just applied, under the given key.
    pub(crate) fn build_step_record(
        &mut self,
        report: StepReport,
        times: &StepTimes,
        key: v1::RankKey,
    ) -> v1::StepRecord {
        let end = self.process.now();
        let wall = end - std::mem::replace(&mut self.step_started_at, end);
        let next = TimeSpent {
            update: end - times.reduced,
            straggler: self.time_spent.straggler,
            ..TimeSpent::default()
        };
        let time_spent = std::mem::replace(&mut self.time_spent, next);
        let batch = match self.trainer.as_program() {
            Some(program) => program.last_batch_size(),
            None => self.train.global_batch_size.into(),
        };
        let mut metrics = report.means;
        let rank_timings = || times.rank_timings.iter();
        let data_us: f64 = rank_timings().map(|timings| f64::from(timings.data)).sum();
        let checkpoint_us = rank_timings().map(|timings| timings.checkpoint).max();
        let applied = Record::Applied(v1::StepApplied {
            step: report.step.0,
            loss: take_loss(&mut metrics),
            metrics,
            samples_per_s: throughput(batch, wall),
            learning_rate: report.learning_rate,
            grad_norm: report.grad_norm,
            grad_digest: report.grad_digest,
            sample_digest: report.sample_digest,
            wall_ms: millis(wall),
            contribute_ms: millis(time_spent.contributing),
            reduce_ms: millis(times.reduced - times.contributed),
            update_ms: millis(end - times.reduced),
            total_steps: match self.settings.total_steps {
                UNKNOWN_STEPS.. => 0,
                total_steps => total_steps,
            },
            data_ms: data_us / f64::from(saturating_u32(times.rank_timings.len()).max(1)) / 1000.0,
            checkpoint_ms: f64::from(checkpoint_us.unwrap_or_default()) / 1000.0,
            evaluate_ms: millis(time_spent.evaluating),
            rank_timings: rank_timings().map(Into::into).collect(),
            spike: report.verdict.spike.map(spike_message),
            skipped: report
                .skipped
                .map(|reason| reason.to_string())
                .or(report.verdict.skipped)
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

/// Converts with a single rounding, so that an event has 0.084637 and not 0.08463699999999999.
fn millis(time: Duration) -> f64 {
    time.as_nanos() as f64 / 1e6
}

/// Returns the samples per second to six significant digits. Further digits are noise, which
/// coordinators would store for every step.
fn throughput(num_samples: f64, time: Duration) -> f64 {
    let exact = num_samples / time.as_secs_f64().max(f64::MIN_POSITIVE);
    format!("{exact:.5e}").parse().unwrap_or(exact)
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
