//! Copies parts of a state, and computes the checksums that show whether its replicas agree.
//!
//! Training waits for this, and memory bandwidth limits it. Most values that are both copied and
//! summed are therefore read only once, and several threads share the work.

use std::ops::Range;

use super::parallel;

/// The number of values in a checksum, which is the wrapping sum of their bits. With an even
/// number, negating all of them would not change it.
const BLOCK_LEN: usize = 1023;

/// The maximum length of a piece. One that is only partly in a copied range is read twice.
const PIECE_LEN: usize = 128 * BLOCK_LEN;

/// Consecutive blocks of the state, and the place for their checksums.
struct Piece<'a> {
    range: Range<usize>,
    checksums: &'a mut [u32],
}

/// A unit of work for one thread.
enum Task<'a> {
    Sum(Piece<'a>),
    /// Fills `target` from index `start` of the state, and sums the `pieces` within that range.
    Copy {
        start: usize,
        target: &'a mut [u32],
        pieces: Vec<Piece<'a>>,
    },
}

/// Returns the number of checksums that [`sum_and_copy`] writes for these ranges.
pub fn num_checksums(summed: &[Range<usize>]) -> usize {
    let counts = summed.iter().map(|range| range.len().div_ceil(BLOCK_LEN));
    counts.sum()
}

/// Writes the checksums of the `summed` ranges of `state` to `output`, and then the values of the
/// `copied` ranges. The summed ranges must be ascending and disjoint.
///
/// # Panics
/// Panics if a range is outside the state, or if `output` is too short.
pub fn sum_and_copy(
    state: &[u32],
    summed: &[Range<usize>],
    copied: &[Range<usize>],
    mut output: &mut [u32],
) {
    let num_bytes = size_of_val(output);
    let mut take = |len: usize| output.split_off_mut(..len).expect("the output has room");
    let mut remaining = Vec::new();
    for whole in summed {
        for start in whole.clone().step_by(PIECE_LEN) {
            let range = start..whole.end.min(start + PIECE_LEN);
            let checksums = take(range.len().div_ceil(BLOCK_LEN));
            remaining.push(Piece { range, checksums });
        }
    }
    let mut tasks = Vec::new();
    for range in copied {
        let first = remaining.partition_point(|piece| piece.range.start < range.start);
        let count = remaining[first..].partition_point(|piece| piece.range.end <= range.end);
        tasks.push(Task::Copy {
            start: range.start,
            target: take(range.len()),
            pieces: remaining.drain(first..first + count).collect(),
        });
    }
    tasks.extend(remaining.into_iter().map(Task::Sum));
    parallel::map(tasks.into_iter(), num_bytes, |task| match task {
        Task::Sum(piece) => piece.sum(state),
        Task::Copy {
            start,
            target,
            pieces,
        } => copy(state, start, target, pieces),
    });
}

impl Piece<'_> {
    fn sum(self, state: &[u32]) {
        let blocks = state[self.range].chunks(BLOCK_LEN);
        for (checksum, block) in self.checksums.iter_mut().zip(blocks) {
            *checksum = block.iter().copied().fold(0, u32::wrapping_add);
        }
    }

    fn sum_and_copy(self, state: &[u32], target: &mut [u32]) {
        let blocks = state[self.range].chunks(BLOCK_LEN);
        let pairs = blocks.zip(target.chunks_mut(BLOCK_LEN));
        for (checksum, (block, copies)) in self.checksums.iter_mut().zip(pairs) {
            *checksum = block.iter().zip(copies).fold(0, |sum, (&value, copy)| {
                *copy = value;
                value.wrapping_add(sum)
            });
        }
    }
}

fn copy(state: &[u32], start: usize, target: &mut [u32], pieces: Vec<Piece<'_>>) {
    let source = &state[start..][..target.len()];
    let mut position = 0;
    for piece in pieces {
        let gap = position..piece.range.start - start;
        position = piece.range.end - start;
        target[gap.clone()].copy_from_slice(&source[gap.clone()]);
        piece.sum_and_copy(state, &mut target[gap.end..position]);
    }
    target[position..].copy_from_slice(&source[position..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_equals_separate_sums_and_copies() {
        // The state is large enough for two threads.
        let len = 40 * PIECE_LEN;
        let values = (1..=len as u32).map(|index| index.wrapping_mul(0x9e37_79b9));
        let state: Vec<u32> = values.collect();
        let summed = [0..1, 1..1, 5..PIECE_LEN + 5, 2 * PIECE_LEN..len - 9];
        for copied in [
            vec![],
            vec![len - 9..len, 0..len - 9],
            vec![7..7, 8..20, 3 * PIECE_LEN - 1..6 * PIECE_LEN + 1],
            vec![5..PIECE_LEN + 5, 0..3 * PIECE_LEN - 1],
        ] {
            let mut expected = Vec::new();
            for range in summed.clone() {
                for block in state[range].chunks(BLOCK_LEN) {
                    expected.push(block.iter().copied().map(u64::from).sum::<u64>() as u32);
                }
            }
            assert_eq!(expected.len(), num_checksums(&summed));
            for range in &copied {
                expected.extend_from_slice(&state[range.clone()]);
            }
            let mut output = vec![0; expected.len()];
            sum_and_copy(&state, &summed, &copied, &mut output);
            assert!(output == expected, "{copied:?}");
        }
    }
}
