//! The errors that interrupt a rank's work.

use muster_cluster::device::GpuError;
use muster_cluster::error_chain;
use muster_trainer::Error as TrainerError;

/// The reason why a rank's work was interrupted.
#[derive(Clone, Debug, PartialEq)]
pub enum RankError {
    /// The current process group is closed, and a new one will follow.
    Closed,
    /// The checkpoint to start from is corrupt.
    Damaged {
        /// The checkpoint's history id, which increases at each rollback or resubmission.
        history: u64,
        /// The step of the checkpoint.
        step: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// This process cannot continue, but a replacement might, possibly on another machine.
    Fault(String),
    /// This process's GPU is faulty. A replacement must run on another one.
    GpuFault(String),
    /// No process on this machine can run the job until the user fixes the problem.
    HostUnusable(String),
    /// This machine has no room for the job's code until files are deleted, possibly another job's.
    DiskFull(String),
    /// The job cannot continue on any machine.
    Failed(String),
    /// The user's program failed. If a signal terminated it, only this process is lost; otherwise
    /// the job fails.
    Program {
        /// A description of the program's exit, with the last error in its log.
        message: String,
        /// The exit code, or 128 plus the signal number.
        exit_code: u8,
        /// Whether a signal terminated the program.
        was_killed: bool,
    },
    /// The job cannot continue because ranks computed different results and the correct one cannot
    /// be determined.
    Inconclusive {
        /// A description of the mismatch.
        message: String,
        /// The ranks whose results differ.
        ranks: Vec<u32>,
    },
}

impl RankError {
    /// Reclassifies an error whose message reports a CUDA error. Such errors surface in any
    /// operation that waits for the GPU, so their type does not identify them.
    #[must_use]
    pub fn with_gpu_cause(self) -> Self {
        let (Self::Fault(message) | Self::Failed(message)) = &self else {
            return self;
        };
        // The other lines are context and backtraces.
        let classify = |line: &str| Some((GpuError::classify(line)?, line.trim().to_owned()));
        match message.lines().find_map(classify) {
            Some((GpuError::Hardware, line)) => Self::GpuFault(line),
            Some((GpuError::Ambiguous, line)) => Self::Fault(line),
            Some((GpuError::OutOfMemory, line)) if !line.ends_with(OUT_OF_MEMORY_ADVICE) => {
                Self::Failed(format!(
                    "the GPU is out of memory: {line}; {OUT_OF_MEMORY_ADVICE}"
                ))
            }
            _ => self,
        }
    }
}

const OUT_OF_MEMORY_ADVICE: &str = "raise train.logical_shards to make each shard smaller, or set \
                                    train.recompute or workers.partition";

/// Classifies a trainer error. If only this process is affected, the other ranks continue.
#[must_use]
pub fn rank_error(error: &TrainerError) -> RankError {
    match error {
        TrainerError::Unavailable(reason) => RankError::Fault(reason.clone()),
        TrainerError::Program {
            message,
            exit_code,
            was_killed,
        } => RankError::Program {
            message: message.clone(),
            exit_code: *exit_code,
            was_killed: *was_killed,
        },
        error => fatal(error),
    }
}

/// Converts an error that is fatal to the whole job, unless only this rank's device is affected.
#[must_use]
pub fn fatal(error: &(dyn std::error::Error + 'static)) -> RankError {
    let message = error_chain(error);
    match error.downcast_ref() {
        Some(TrainerError::Program { exit_code, .. }) => RankError::Program {
            message,
            exit_code: *exit_code,
            was_killed: false,
        },
        Some(TrainerError::Device(_)) => RankError::Fault(message).with_gpu_cause(),
        _ => RankError::Failed(message),
    }
}

/// The error for a job that divides the model of a trainer that is not
/// [`Partitionable`](muster_trainer::Partitionable).
pub(crate) fn not_partitionable() -> RankError {
    RankError::Failed("a program cannot be partitioned".to_owned())
}

#[cfg(test)]
mod tests {
    use muster_trainer::DeviceError;

    use super::*;

    #[test]
    fn device_error_fails_the_job_only_if_memory_ran_out() {
        let classify = |text: &str| {
            let error = rank_error(&TrainerError::Device(DeviceError(text.to_owned())));
            // A rank classifies its error again when it exits.
            error.with_gpu_cause()
        };
        let ecc = "DriverError(CUDA_ERROR_ECC_UNCORRECTABLE)";
        assert_eq!(
            classify(&format!("cannot read\nCaused by:\n  {ecc}\nBacktrace:")),
            RankError::GpuFault(ecc.to_owned())
        );
        let bug = "DriverError(CUDA_ERROR_ILLEGAL_ADDRESS)";
        assert_eq!(classify(bug), RankError::Fault(bug.to_owned()));
        let line = "out of device memory allocating 8 bytes";
        let message = format!("the GPU is out of memory: {line}; {OUT_OF_MEMORY_ADVICE}");
        assert_eq!(classify(line), RankError::Failed(message));
    }
}
