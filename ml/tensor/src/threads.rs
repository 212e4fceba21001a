//! Splits large operations across threads. Results are unaffected, because the summation order does
//! not depend on the number of threads.

use rayon::prelude::*;

/// The minimum number of multiplications that justifies the cost of waking other threads.
const PARALLEL_THRESHOLD: usize = 192 * 192 * 192;

/// Returns the number of compute threads in this process.
#[must_use]
pub fn num_threads() -> usize {
    rayon::current_num_threads()
}

/// Sets the number of compute threads for this process. Has no effect once the thread pool has
/// started.
pub fn use_threads(num_threads: usize) {
    let _ = rayon::ThreadPoolBuilder::new()
        .num_threads(num_threads)
        .build_global();
}

/// Whether an operation with this many multiplications should use several threads.
pub(crate) fn should_parallelize(multiplications: usize) -> bool {
    multiplications >= PARALLEL_THRESHOLD && rayon::current_num_threads() > 1
}

/// Splits `out` into parts of length `len` (the last may be shorter) and calls `work` with each
/// part's index and elements. `multiplications` is the cost of one part, which determines whether
/// the parts run in parallel.
pub(crate) fn for_each_chunk<T: Send>(
    out: &mut [T],
    len: usize,
    multiplications: usize,
    work: impl Fn(usize, &mut [T]) + Sync,
) {
    let len = len.max(1);
    let num_parts = out.len().div_ceil(len);
    if num_parts > 1 && should_parallelize(num_parts.saturating_mul(multiplications)) {
        let parts = out.par_chunks_mut(len).enumerate();
        parts.for_each(|(index, part)| work(index, part));
    } else {
        for (index, part) in out.chunks_mut(len).enumerate() {
            work(index, part);
        }
    }
}
