//! Adds the cause and the remedy to the failure of a program that trains with `muster.Run`.

use std::fmt;

use muster_cluster::device::GpuError;
use serde::Deserialize;

use super::{describe, describe_exit, gpu_error};
use crate::jobs::Numerics;
use crate::keeper::ExitReason;

/// The maximum number of samples that an error lists.
const MAX_LISTED_SAMPLES: usize = 16;

const MEMORY_ADVICE: &str = "turn on activation checkpointing, or else use smaller micro-batches \
    with the same global batch size (micro_batch_size of run.steps, or a trainer's gradient \
    accumulation), and run the job again to resume";

/// The samples that a program was computing when it failed.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FailedBatch {
    /// The step, counting from 1.
    pub(crate) step: u64,
    pub(crate) shard: u32,
    /// The indices in the dataset. A stream has none.
    pub(crate) samples: Vec<u64>,
}

impl fmt::Display for FailedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            step,
            shard,
            samples,
        } = self;
        write!(f, "while computing shard {shard} of step {step}")?;
        if samples.is_empty() {
            return Ok(());
        }
        let first = samples.iter().take(MAX_LISTED_SAMPLES);
        let mut listed: Vec<String> = first.map(ToString::to_string).collect();
        if samples.len() > listed.len() {
            listed.push(format!("and {} more", samples.len() - listed.len()));
        }
        write!(f, " (samples {})", listed.join(", "))
    }
}

/// Like [`describe`], with the advice that lets the job resume.
pub(crate) fn describe_run(
    exit_reason: &ExitReason,
    log: &str,
    numerics: Numerics,
    batch: Option<&FailedBatch>,
) -> String {
    if let Some((GpuError::OutOfMemory, _)) = gpu_error(exit_reason, log) {
        let place = batch.map(|batch| format!(" {batch}")).unwrap_or_default();
        let description = describe_exit(exit_reason, log);
        return format!("the GPU is out of memory{place}: {description}; {MEMORY_ADVICE}");
    }
    let description = describe(exit_reason, log);
    if batch.is_some() && description.contains("DefaultCPUAllocator") {
        return format!("{description}; {MEMORY_ADVICE}");
    }
    // PyTorch, FlashAttention and others each have their own wording.
    let is_about_determinism = description.to_lowercase().contains("deterministic");
    if is_about_determinism && numerics.is_deterministic != Some(false) {
        return format!(
            "{description}; Muster turns on deterministic algorithms on GPUs, so run the job again \
             with --no-deterministic (train.deterministic = false) to resume without them"
        );
    }
    description
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_error(log: &str, is_deterministic: Option<bool>, samples: Vec<u64>) -> String {
        let numerics = Numerics {
            is_deterministic,
            has_master_weights: true,
        };
        let batch = FailedBatch {
            step: 7,
            shard: 1,
            samples,
        };
        describe_run(&ExitReason::Code(1), log, numerics, Some(&batch))
    }

    #[test]
    fn out_of_memory_error_lists_the_first_samples() {
        let log = "torch.OutOfMemoryError: CUDA out of memory.\n";
        let start = |samples| {
            let message = describe_error(log, None, samples);
            message.split_once(':').unwrap().0.to_owned()
        };
        let place = "the GPU is out of memory while computing shard 1 of step 7";
        assert_eq!(start(Vec::new()), place);
        assert_eq!(start(vec![37, 2]), format!("{place} (samples 37, 2)"));
        assert!(start((0..20).collect()).ends_with("14, 15, and 4 more)"));
    }

    #[test]
    fn out_of_memory_error_names_the_size_of_a_micro_batch() {
        for log in [
            "torch.OutOfMemoryError: CUDA out of memory.\n",
            "RuntimeError: DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes.\n",
        ] {
            assert!(describe_error(log, None, Vec::new()).contains("micro_batch_size"));
        }
    }

    #[test]
    fn determinism_option_is_named_unless_the_job_has_it() {
        let names_option = |log, is_deterministic| {
            describe_error(log, is_deterministic, Vec::new()).contains("--no-deterministic")
        };
        let flash = "RuntimeError: Deterministic backward not supported for hdim 256.\n";
        assert!(names_option(flash, None));
        assert!(!names_option(flash, Some(false)));
        assert!(!names_option("ValueError: bad label\n", None));
    }
}
