//! The short digests of a step's gradient and samples, which its record carries (ADR 50).
//!
//! A gradient's checksum is the wrapping sum of one term per part, so ranks can compute the parts in
//! any order. It detects accidental differences, and is not cryptographic.

use blake3::hazmat::HasherExt as _;

use crate::group::ProgramStatus;
use crate::metadata::ShardMetadata;

/// The number of 64-bit words in a row of [`checksum`].
const ROW_WORDS: usize = 512;
const ROW_LEN: usize = 2 * ROW_WORDS;
/// The number of rows that share one multiplication per column, which is the slowest operation.
const GROUP_ROWS: usize = 4;

static COLUMN_KEYS: [u64; ROW_WORDS] = {
    let mut keys = [0; ROW_WORDS];
    let mut column = 0;
    while column < ROW_WORDS {
        keys[column] = key(!(column as u64));
        column += 1;
    }
    keys
};

/// The way in which a built-in model's gradient is summarized. It depends only on the model's
/// device, and not on where a particular sum is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// [`checksum`], for models on a CPU.
    WeightedSums,
    /// BLAKE3 subtree hashes, which GPUs have kernels for.
    Blake3,
}

impl Method {
    /// Returns the method for a model that computes on `device`.
    #[must_use]
    pub fn for_device(device: &muster_tensor::Device) -> Self {
        if *device == muster_tensor::Device::Host {
            Self::WeightedSums
        } else {
            Self::Blake3
        }
    }

    /// Returns the term of the [block](crate::clip::BLOCK) at offset `start`.
    #[must_use]
    pub fn block_term(self, start: usize, block: &[f32]) -> u64 {
        match self {
            Self::WeightedSums => checksum(start, block),
            Self::Blake3 => {
                let mut hasher = blake3::Hasher::new();
                hasher.set_input_offset((start * size_of::<f32>()) as u64);
                hasher.update(bytemuck::cast_slice(block));
                bytemuck::pod_read_unaligned(&hasher.finalize_non_root()[..8])
            }
        }
    }
}

/// Returns the term of the `values` at offset `start` of a vector, which is a multiple of 1024.
///
/// The vector is read as a matrix of 64-bit words. The sum of each row and of each column is
/// multiplied by its own odd key. `muster/_tensors/checksum.py` computes the same value.
#[must_use]
pub fn checksum(start: usize, values: &[f32]) -> u64 {
    let (rows, rest) = values.as_chunks::<ROW_LEN>();
    let (groups, single_rows) = rows.as_chunks::<GROUP_ROWS>();
    let mut index = start / ROW_LEN;
    let mut total = 0_u64;
    for group in groups {
        total = total.wrapping_add(rows_term(index, group));
        index += GROUP_ROWS;
    }
    for row in single_rows {
        total = total.wrapping_add(rows_term(index, std::array::from_ref(row)));
        index += 1;
    }
    if !rest.is_empty() {
        let mut padded = [0.0; ROW_LEN];
        padded[..rest.len()].copy_from_slice(rest);
        total = total.wrapping_add(rows_term(index, &[padded]));
    }
    total
}

/// Returns a checksum of the `values` at any offset `start` of a vector. The checksums of disjoint
/// ranges add up to that of their union.
#[must_use]
pub fn additive_checksum(start: usize, values: &[f32]) -> u64 {
    /// An odd number without a pattern in its bits. It makes each position's key odd.
    const KEY_STEP: u32 = 0x9e37_79b1;
    muster_tensor::vectorized(
        #[inline(always)]
        move || {
            let mut key = (2 * start + 1) as u32;
            key = key.wrapping_mul(KEY_STEP);
            let mut total = 0_u64;
            for value in values {
                let term = u64::from(value.to_bits()).wrapping_mul(u64::from(key));
                total = total.wrapping_add(term);
                key = key.wrapping_add(KEY_STEP.wrapping_mul(2));
            }
            total
        },
    )
}

/// Returns the term of consecutive rows, starting with row `first`.
fn rows_term<const N: usize>(first: usize, rows: &[[f32; ROW_LEN]; N]) -> u64 {
    let rows: [&[[u8; 8]; ROW_WORDS]; N] = rows.each_ref().map(bytemuck::cast_ref);
    muster_tensor::vectorized(
        #[inline(always)]
        move || {
            let mut row_sums = [0_u64; N];
            let mut total = 0_u64;
            for (column, column_key) in COLUMN_KEYS.iter().enumerate() {
                let mut column_sum = 0_u64;
                for (row_sum, row) in row_sums.iter_mut().zip(&rows) {
                    let word = u64::from_le_bytes(row[column]);
                    *row_sum = row_sum.wrapping_add(word);
                    column_sum = column_sum.wrapping_add(word);
                }
                total = total.wrapping_add(column_sum.wrapping_mul(*column_key));
            }
            for (index, row_sum) in (first..).zip(row_sums) {
                total = total.wrapping_add(fold(row_sum).wrapping_mul(key(index as u64)));
            }
            total
        },
    )
}

/// Mixes the high half into the low half, since a product only carries differences upwards.
const fn fold(word: u64) -> u64 {
    word ^ (word >> 32)
}

const fn key(index: u64) -> u64 {
    const FACTOR: u64 = 0x5851_F42D_4C95_7F2D;
    fold(fold(index.wrapping_mul(FACTOR)).wrapping_mul(FACTOR)) | 1
}

/// Returns the digest of a gradient. One with a non-finite value has no `checksum`, because the bits
/// of a NaN depend on the order of an addition's operands.
#[must_use]
pub fn of_gradient(checksum: Option<u64>) -> String {
    checksum.map_or_else(|| "non-finite".to_owned(), |sum| format!("{sum:016x}"))
}

/// Returns the digest of the gradient of a replica group's last update.
#[must_use]
pub fn of_group_gradient<'a>(members: impl IntoIterator<Item = &'a ProgramStatus>) -> String {
    of_gradient(members.into_iter().try_fold(0_u64, |sum, member| {
        Some(sum.wrapping_add(member.update.as_ref()?.gradient_checksum?))
    }))
}

/// Returns the digest of a step's samples, given the metadata of its shards in order.
#[must_use]
pub fn of_samples(metadata: &[ShardMetadata]) -> String {
    let digests: Vec<[u8; 32]> = metadata.iter().map(|entry| entry.digest).collect();
    blake3::hash(digests.as_flattened()).to_hex()[..16].to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn values() -> Vec<f32> {
        (0..2 * ROW_LEN + 7).map(|i| i as f32 - 99.0).collect()
    }

    #[test]
    fn every_flipped_bit_changes_the_checksum() {
        let mut values = values();
        let original = checksum(0, &values);
        for index in 0..values.len() {
            let value = values[index];
            for bit in 0..32 {
                values[index] = f32::from_bits(value.to_bits() ^ (1 << bit));
                assert_ne!(checksum(0, &values), original, "bit {bit} of {index}");
            }
            values[index] = value;
        }
    }

    #[test]
    fn moved_and_scaled_values_change_the_checksum() {
        let mut seen = BTreeSet::from([checksum(0, &values())]);
        for distance in [1, 2, ROW_LEN, 2 * ROW_LEN] {
            let mut swapped = values();
            swapped.swap(3, 3 + distance);
            assert!(seen.insert(checksum(0, &swapped)), "{distance}");
        }
        for factor in [-1.0, 0.5, 2.0] {
            let scaled: Vec<f32> = values().iter().map(|value| value * factor).collect();
            assert!(seen.insert(checksum(0, &scaled)), "{factor}");
        }
    }

    #[test]
    fn grouped_rows_have_the_same_terms_as_single_rows() {
        let values = values().repeat(GROUP_ROWS + 1);
        let rows = values.chunks(ROW_LEN).zip(3..);
        let terms = rows.map(|(row, index)| checksum(index * ROW_LEN, row));
        assert_eq!(
            checksum(3 * ROW_LEN, &values),
            terms.fold(0, u64::wrapping_add)
        );
    }

    #[test]
    fn terms_add_up_to_the_checksum_of_the_python_package() {
        let values = values();
        let (first, rest) = values.split_at(ROW_LEN);
        let sum = checksum(0, first).wrapping_add(checksum(ROW_LEN, rest));
        assert_eq!(of_gradient(Some(sum)), "c626f69f7c1dd3e2");
    }
}
