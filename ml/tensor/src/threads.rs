//! Which work is worth several threads. It changes no result: the order in which a sum is added up does
//! not depend on it.

use rayon::prelude::*;

/// The number of multiplications that take longer than it takes to wake the others.
const WORTH_WAKING: usize = 192 * 192 * 192;

/// How many threads this process computes with.
#[must_use]
pub fn num_threads() -> usize {
    rayon::current_num_threads()
}

/// Has this process compute with so many threads, unless it has computed already.
pub fn use_threads(num_threads: usize) {
    let _ = rayon::ThreadPoolBuilder::new()
        .num_threads(num_threads)
        .build_global();
}

/// Whether so many multiplications are worth several threads.
pub(crate) fn are_worth(multiplications: usize) -> bool {
    multiplications >= WORTH_WAKING && rayon::current_num_threads() > 1
}

/// Calls `work` with the number and the elements of each part of `out`; parts are `len` long but for the last, and each is worth
/// so many multiplications.
pub(crate) fn each_part<T: Send>(
    out: &mut [T],
    len: usize,
    multiplications: usize,
    work: impl Fn(usize, &mut [T]) + Sync,
) {
    let len = len.max(1);
    let num_parts = out.len().div_ceil(len);
    if num_parts > 1 && are_worth(num_parts.saturating_mul(multiplications)) {
        let parts = out.par_chunks_mut(len).enumerate();
        parts.for_each(|(number, part)| work(number, part));
    } else {
        for (number, part) in out.chunks_mut(len).enumerate() {
            work(number, part);
        }
    }
}
