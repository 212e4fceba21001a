//! Downloads, hashes and copies large checkpoint files on several threads.
//!
//! These threads are separate from the compute threads. A rank often has only one of those, while
//! the machine's other cores are idle until the restore ends. Results do not depend on the number
//! of threads.

use std::sync::{Mutex, PoisonError};
use std::thread;

use blake3::hazmat::{
    ChainingValue, HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root,
};

/// The size of one unit of work. It is a power of two, so each part is a subtree of a BLAKE3 hash.
pub(super) const PART_BYTES: usize = 8 << 20;

/// Limits oversubscription when all ranks on a machine restore at once.
const MAX_THREADS: usize = 8;

/// Calls `work` on each item, and returns the results in order. `num_bytes` is the total size of
/// the work, which determines the number of threads.
pub(super) fn map<T, R: Send>(
    items: impl Iterator<Item = T> + Send,
    num_bytes: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let num_threads = match (num_bytes / PART_BYTES).min(MAX_THREADS) {
        0 | 1 => 1,
        wanted => wanted.min(thread::available_parallelism().map_or(1, usize::from)),
    };
    map_on(items, num_threads, work)
}

/// Like [`map`], with a given number of threads.
pub(super) fn map_on<T, R: Send>(
    items: impl Iterator<Item = T> + Send,
    num_threads: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    if num_threads < 2 {
        return items.map(work).collect();
    }
    let items = Mutex::new(items.enumerate());
    let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();
    let drain = || -> Vec<(usize, R)> {
        let items = std::iter::from_fn(&next);
        items.map(|(index, item)| (index, work(item))).collect()
    };
    let mut results = thread::scope(|scope| {
        // If a thread cannot be created, the others do its share.
        let threads: Vec<_> = (1..num_threads)
            .filter_map(|_| thread::Builder::new().spawn_scoped(scope, drain).ok())
            .collect();
        let mut results = drain();
        for thread in threads {
            let joined = thread.join();
            results.extend(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        results
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Returns the same value as [`blake3::hash`].
pub(super) fn hash(bytes: &[u8]) -> blake3::Hash {
    if bytes.len() <= PART_BYTES {
        return blake3::hash(bytes);
    }
    let parts = bytes.chunks(PART_BYTES).enumerate();
    let hash = |(index, part)| hash_part(index * PART_BYTES, part);
    combine_hashes(&map(parts, bytes.len(), hash))
}

/// Hashes the part of a file at `offset`, a multiple of [`PART_BYTES`].
pub(super) fn hash_part(offset: usize, part: &[u8]) -> ChainingValue {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(offset as u64);
    hasher.update(part).finalize_non_root()
}

/// Returns the hash of a file from those of its two or more parts.
pub(super) fn combine_hashes(subtrees: &[ChainingValue]) -> blake3::Hash {
    let [left, right] = children(subtrees);
    merge_subtrees_root(&left, &right, Mode::Hash)
}

/// Returns the two children of the node that covers two or more `subtrees`. The left child covers
/// the largest power of two that leaves the right child non-empty.
fn children(subtrees: &[ChainingValue]) -> [ChainingValue; 2] {
    let (left, right) = subtrees.split_at(subtrees.len().next_power_of_two() / 2);
    [left, right].map(|side| {
        if let [only] = side {
            return *only;
        }
        let [left, right] = children(side);
        merge_subtrees_non_root(&left, &right, Mode::Hash)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_keep_the_order_of_the_items() {
        let expected: Vec<_> = (0..1000).map(|item| item * 2).collect();
        for num_bytes in [0, usize::MAX] {
            let doubled = map(0..1000, num_bytes, |item| {
                thread::yield_now();
                item * 2
            });
            assert_eq!(doubled, expected);
        }
    }

    #[test]
    fn hash_equals_the_sequential_hash() {
        let mut bytes = vec![0; 6 * PART_BYTES + 1025];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        for (num_parts, rest) in [(0, 0), (1, 0), (1, 1), (3, 0), (4, 0), (4, 1), (6, 1025)] {
            let bytes = &bytes[..num_parts * PART_BYTES + rest];
            assert_eq!(hash(bytes), blake3::hash(bytes), "{} bytes", bytes.len());
        }
    }
}
