//! Derives a job's GPU use from the samples of its workers, and decides when it has been idle for too
//! long. Times are on the leader's monotonic clock.

use std::collections::BTreeMap;

use muster_cluster::command::QueueCommand;
use muster_cluster::policy::{IdleAction, IdleGpus};
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::state::{Eviction, Job};
use muster_proto::v1;

/// The age at which a sample says nothing about a GPU. Workers send one every 5 s.
const MAX_SAMPLE_AGE_MS: u64 = 30_000;

/// The latest samples of one worker's GPUs, by index.
#[derive(Debug, Default)]
pub(crate) struct GpuSamples(BTreeMap<u32, Sample>);

/// The latest sample of one GPU.
#[derive(Debug)]
pub(crate) struct Sample {
    usage: v1::GpuUse,
    received_ms: u64,
    /// The start of the unbroken series of idle samples that ends with this one.
    idle_since_ms: Option<u64>,
}

impl GpuSamples {
    /// Replaces the samples. A GPU is idle if its measured utilization is at most `max_idle`.
    pub(crate) fn record(&mut self, gpus: &[v1::GpuUse], max_idle: f64, now_ms: u64) {
        let samples = gpus.iter().map(|usage| {
            let is_idle = utilization(usage).is_some_and(|busy| busy <= max_idle);
            let since_ms = self
                .recent(usage.index, now_ms)
                .and_then(|it| it.idle_since_ms);
            let sample = Sample {
                usage: *usage,
                received_ms: now_ms,
                idle_since_ms: is_idle.then_some(since_ms.unwrap_or(now_ms)),
            };
            (usage.index, sample)
        });
        self.0 = samples.collect();
    }

    /// Returns a GPU's sample, unless it is stale.
    pub(crate) fn recent(&self, index: u32, now_ms: u64) -> Option<&Sample> {
        let sample = self.0.get(&index)?;
        (now_ms.saturating_sub(sample.received_ms) < MAX_SAMPLE_AGE_MS).then_some(sample)
    }
}

/// Combines the samples of all GPUs of a job. Idle time counts from `ready_since_ms` at the earliest.
pub(crate) fn summarize(samples: &[&Sample], ready_since_ms: Option<u64>) -> Option<v1::JobGpuUse> {
    let num_gpus = u32::try_from(samples.len())
        .ok()
        .filter(|count| *count > 0)?;
    let usages = || samples.iter().map(|sample| &sample.usage);
    let total_busy: Option<f64> = usages().map(utilization).sum();
    let has_memory = usages().all(|usage| usage.memory_total_bytes > 0);
    let sum = |bytes: fn(&v1::GpuUse) -> u64| {
        has_memory.then(|| usages().map(bytes).fold(0, u64::saturating_add))
    };
    (total_busy.is_some() || has_memory).then(|| v1::JobGpuUse {
        num_gpus,
        utilization: total_busy.map(|total| total / f64::from(num_gpus)),
        memory_bytes: sum(|usage| usage.memory_bytes),
        memory_total_bytes: sum(|usage| usage.memory_total_bytes),
        idle_ms: ready_since_ms.and_then(|ms| idle_ms(samples, ms)),
    })
}

/// Returns the command that takes the GPUs from a job, if they have been idle for too long.
pub(crate) fn enforce(limit: IdleGpus, job: &Job, usage: v1::JobGpuUse) -> Option<QueueCommand> {
    if usage.idle_ms? < limit.timeout_ms {
        return None;
    }
    let timeout = format_duration_ms(limit.timeout_ms);
    let reason = format!("its GPUs were idle for {timeout} (idle_gpus.timeout)");
    Some(match limit.action {
        IdleAction::Suspend => QueueCommand::SuspendAndHold {
            job: job.spec.name.clone(),
            generation: job.generation,
            reason: format!("suspended because {reason}"),
        },
        IdleAction::Stop => QueueCommand::Evict {
            job: job.spec.name.clone(),
            generation: job.generation,
            eviction: Eviction {
                requeues: false,
                reason,
            },
        },
    })
}

fn utilization(usage: &v1::GpuUse) -> Option<f64> {
    (usage.is_busy_known && (0.0..=1.0).contains(&usage.busy)).then_some(usage.busy)
}

/// Returns the time for which all GPUs were measured as idle. It ends at the oldest sample.
fn idle_ms(samples: &[&Sample], mut since_ms: u64) -> Option<u64> {
    for sample in samples {
        since_ms = since_ms.max(sample.idle_since_ms?);
    }
    let until_ms = samples.iter().map(|sample| sample.received_ms).min()?;
    until_ms.checked_sub(since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the samples of one GPU after these measurements, each with its time in seconds.
    fn measured(series: &[(u64, Option<f64>)]) -> GpuSamples {
        let mut samples = GpuSamples::default();
        for (time_s, busy) in series {
            let usage = v1::GpuUse {
                busy: busy.unwrap_or_default(),
                is_busy_known: busy.is_some(),
                memory_bytes: 3,
                memory_total_bytes: 8,
                ..v1::GpuUse::default()
            };
            samples.record(&[usage], 0.1, time_s * 1_000);
        }
        samples
    }

    #[test]
    fn busy_unavailable_or_missing_sample_restarts_the_idle_time() {
        for (second, expected_ms) in [
            ((20, Some(0.1)), 45_000),
            ((20, Some(0.2)), 5_000),
            ((20, None), 5_000),
            ((20, Some(f64::NAN)), 5_000),
            ((10, Some(0.0)), 5_000),
        ] {
            let gpu = measured(&[(0, Some(0.0)), second, (40, Some(0.0)), (45, Some(0.0))]);
            assert_eq!(idle_ms(&[&gpu.0[&0]], 0), Some(expected_ms), "{second:?}");
            assert!(gpu.recent(0, 75_000).is_none());
        }
    }

    #[test]
    fn value_of_a_job_needs_all_of_its_gpus() {
        let idle = measured(&[(0, Some(0.0)), (9, Some(0.0))]);
        let with = |busy| {
            let other = measured(&[(2, busy), (12, busy)]);
            let usage = summarize(&[&idle.0[&0], &other.0[&0]], Some(0)).unwrap();
            (usage.utilization, usage.memory_bytes, usage.idle_ms)
        };
        assert_eq!(with(Some(0.0)), (Some(0.0), Some(6), Some(7_000)));
        assert_eq!(with(Some(0.5)), (Some(0.25), Some(6), None));
        assert_eq!(with(None), (None, Some(6), None));
    }
}
