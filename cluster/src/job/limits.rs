//! The limits on the values of job keys.

/// The maximum number of logical shards. It exceeds any cluster's device count.
pub const MAX_SHARDS: u32 = 1 << 16;
/// The maximum number of pipeline stages.
pub const MAX_STAGES: u32 = 64;
/// The maximum number of steps in a job, chosen so that sums of steps cannot overflow.
pub const MAX_STEPS: u64 = 1_000_000_000_000;
/// The maximum number of GPUs of one process.
pub const MAX_GPUS_PER_PROCESS: u32 = 64;
/// The maximum number of jobs in an array, and of dependencies of one job.
pub const MAX_ARRAY_SIZE: u32 = 1_000;
