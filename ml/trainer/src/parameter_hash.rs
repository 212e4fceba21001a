//! Computes the BLAKE3 hash of all parameters when they are sharded across ranks.
//!
//! BLAKE3 is a tree hash over 1 KiB chunks. Its tree has the same shape as the gradient reduction
//! tree, so this module reuses [`tree`]. Segments start at chunk boundaries, so each rank can hash
//! the subtrees inside its own segments.

use std::collections::BTreeMap;

use blake3::hazmat::{HasherExt as _, Mode, merge_subtrees_non_root, merge_subtrees_root};
use muster_cluster::tree::{self, IndexRange};

use crate::segments::{self, SegmentLayout};

const CHUNK_ELEMENTS: usize = blake3::CHUNK_LEN / size_of::<f32>();

fn chunk_index(element: usize) -> u32 {
    u32::try_from(element.div_ceil(CHUNK_ELEMENTS))
        .expect("invariant: no model has 2^40 parameters")
}

fn subtrees(num_elements: usize, segment: u32) -> Vec<IndexRange> {
    let range = SegmentLayout::new(num_elements).range(segment);
    tree::subtrees(
        chunk_index(num_elements),
        IndexRange::new(chunk_index(range.start), chunk_index(range.end)),
    )
}

/// Returns the subtree hashes of one segment's `parameters`, in a parameter buffer of length
/// `num_elements`.
#[must_use]
pub fn hash_segment(num_elements: usize, segment: u32, mut parameters: &[f32]) -> Vec<u8> {
    let hashes = subtrees(num_elements, segment)
        .into_iter()
        .flat_map(|subtree| {
            let len = parameters
                .len()
                .min(subtree.num_shards() as usize * CHUNK_ELEMENTS);
            let mut hasher = blake3::Hasher::new();
            hasher.set_input_offset(u64::from(subtree.start) * blake3::CHUNK_LEN as u64);
            hasher.update(bytemuck::cast_slice(&parameters[..len]));
            parameters = &parameters[len..];
            if len == num_elements {
                hasher.finalize().into()
            } else {
                hasher.finalize_non_root()
            }
        });
    hashes.collect()
}

/// Combines the subtree hashes into the parameter buffer's hash, in hex. `next` yields the next 32
/// bytes of [`hash_segment`]'s output for a segment. Returns `None` if any are missing.
pub fn combine(
    num_elements: usize,
    mut next: impl FnMut(u32) -> Option<[u8; 32]>,
) -> Option<String> {
    let mut nodes = BTreeMap::new();
    for segment in segments::all() {
        for subtree in subtrees(num_elements, segment) {
            nodes.insert(subtree, next(segment)?);
        }
    }
    let root = IndexRange::new(0, chunk_index(num_elements));
    let hash = match nodes.remove(&root) {
        Some(hash) => blake3::Hash::from(hash),
        None => {
            let mut merge = |left, right| merge_subtrees_non_root(&left, &right, Mode::Hash);
            let mut fold =
                |node| tree::fold(node, &mut |subtree| nodes.remove(&subtree), &mut merge);
            let (left, right) = tree::split(root)?;
            merge_subtrees_root(&fold(left)?, &fold(right)?, Mode::Hash)
        }
    };
    Some(hash.to_hex().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_hashes_combine_into_the_hash_of_all_parameters() {
        for len in [
            1, 256, 257, 1024, 1025, 3072, 22_602, 32_768, 100_000, 777_777,
        ] {
            let flat_params: Vec<f32> = (0..len).map(|index| index as f32).collect();
            let part = |segment| {
                hash_segment(
                    len,
                    segment,
                    &flat_params[SegmentLayout::new(len).range(segment)],
                )
            };
            let subtree_hashes: Vec<u8> = segments::all().flat_map(part).collect();
            let mut hashes = subtree_hashes.as_chunks().0.iter().copied();
            let expected = blake3::hash(bytemuck::cast_slice(&flat_params));
            assert_eq!(
                combine(len, |_| hashes.next()),
                Some(expected.to_string()),
                "{len}"
            );
            assert_eq!(combine(len, |_| None), None);
        }
    }
}
