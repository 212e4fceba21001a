//! Test helpers: values whose sum depends on the order of additions, reference sums, and mutations
//! for fuzzing.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_cluster::splitmix::{GOLDEN_GAMMA, SplitMix64};
use muster_cluster::tree::{self, IndexRange};
use muster_cluster::{Generation, History, RankId};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::{DirectPeers, Membership, Topology, TopologyOptions};

/// Returns the topology of each rank of a world without direct peers. `hosts` is indexed by rank.
pub(crate) fn topologies(hosts: &[usize], radix: usize) -> Vec<Arc<Topology>> {
    let size = hosts.len() as u32;
    let topology = |rank| {
        let options = TopologyOptions {
            membership: Membership {
                history: History(1),
                generation: Generation(1),
                rank: RankId(rank),
                size,
            },
            direct_peers: DirectPeers::Only(BTreeSet::new()),
            radix,
        };
        Arc::new(Topology::new(options, hosts).expect("the options are valid"))
    };
    (0..size).map(topology).collect()
}

/// Generates a shard's test gradient: zeros and magnitudes from 1e-6 to 1e6, of both signs. A
/// different summation order changes the result in almost every element.
pub(crate) fn shard_values(shard: u32, num_elements: usize) -> Vec<f32> {
    let magnitudes: [f32; 13] = std::array::from_fn(|index| 10f32.powi(index as i32 - 6));
    let mut rng = SplitMix64::new(u64::from(shard).wrapping_mul(GOLDEN_GAMMA) ^ 0x1234_5678);
    let value = |bits: u64| {
        if bits.is_multiple_of(97) {
            return -0.0;
        }
        let fraction = (bits >> 40) as f32 / (1u32 << 24) as f32 - 0.5;
        fraction * magnitudes[(bits % 13) as usize]
    };
    (0..num_elements).map(|_| value(rng.next_u64())).collect()
}

/// Computes the reference sum of the shards in `node` on one thread, in the fixed tree order.
pub(crate) fn tree_sum(node: IndexRange, num_elements: usize) -> Vec<f32> {
    match tree::split(node) {
        None => shard_values(node.start, num_elements),
        Some((left, right)) => {
            let mut sum = tree_sum(left, num_elements);
            for (sum, right) in sum.iter_mut().zip(tree_sum(right, num_elements)) {
                *sum += right;
            }
            sum
        }
    }
}

/// Returns the bit patterns of `values`, for comparisons that distinguish -0.0 from 0.0.
pub(crate) fn bits(values: &[f32]) -> Vec<u32> {
    bytemuck::cast_slice::<f32, u32>(values).to_vec()
}

/// A change to a byte string: its kind, its position, and a byte or length.
pub(crate) type Mutation = (u8, Index, u8);

/// Generates up to three mutations.
pub(crate) fn mutations() -> impl Strategy<Value = Vec<Mutation>> {
    prop::collection::vec((0..6u8, any::<Index>(), any::<u8>()), 0..4)
}

/// Flips, overwrites, inserts, removes, repeats or truncates bytes.
pub(crate) fn mutate(bytes: &[u8], mutations: &[Mutation]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for &(kind, position, byte) in mutations {
        if bytes.is_empty() {
            break;
        }
        let start = position.index(bytes.len());
        let end = bytes.len().min(start + usize::from(byte));
        match kind {
            0 => bytes[start] ^= 1 << (byte % 8),
            1 => bytes[start] = byte,
            2 => bytes.insert(start, byte),
            3 => drop(bytes.drain(start..end)),
            4 => bytes = [&bytes[..end], &bytes[start..]].concat(),
            _ => bytes.truncate(start),
        }
    }
    bytes
}

#[test]
fn summation_order_affects_the_test_values() {
    let forwards = (0..8).map(|shard| shard_values(shard, 1000));
    let forwards = forwards.reduce(|a, b| a.iter().zip(&b).map(|(a, b)| a + b).collect());
    let differing = forwards
        .iter()
        .flatten()
        .zip(tree_sum(IndexRange::new(0, 8), 1000));
    assert!(
        differing
            .filter(|(a, b)| a.to_bits() != b.to_bits())
            .count()
            > 300
    );
}
