//! The trace: a running hash of the samples that a job has read.
//!
//! ```text
//! shard(step, s) = BLAKE3(row numbers of its samples, in order)    sent in its metadata
//! trace(0)       = BLAKE3("muster trace 1")
//! trace(step+1)  = BLAKE3(trace(step), step, shard(step, 0), shard(step, 1), ...)
//! ```
//! All numbers are little-endian u64.

use muster_cluster::Step;

/// Returns the initial trace, before the first step.
#[must_use]
pub fn start() -> [u8; 32] {
    blake3::hash(b"muster trace 1").into()
}

/// Returns the trace after a step, given the previous trace and the step's digests in shard order.
#[must_use]
pub fn after_step(
    trace: [u8; 32],
    step: Step,
    shards: impl IntoIterator<Item = [u8; 32]>,
) -> [u8; 32] {
    // BLAKE3 hashes several chunks in parallel only if it gets them in one call.
    let digests: Vec<[u8; 32]> = shards.into_iter().collect();
    let parts: [&[u8]; 3] = [&trace, &step.0.to_le_bytes(), digests.as_flattened()];
    blake3::hash(&parts.concat()).into()
}
