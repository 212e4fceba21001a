//! Deterministic collective communication. Transfers and sums flat `f32` vectors among the ranks of
//! one world, with bitwise-identical results.
//!
//! This crate is independent of jobs, tensors, models and the coordinator. A rank is just a number,
//! and each logical shard contributes one vector. The caller decides which rank holds which shards.
//! Suggested reading order:
//!
//! 1. [`membership`]: the ranks of a world, and the generation number that fences off traffic from
//!    older worlds.
//! 2. [`accumulator`]: sums a rank's own shards along a fixed reduction tree.
//! 3. [`topology`] and [`reduction`]: the links and routes among the ranks, and the sans-IO state
//!    machine of one all-reduce along them.
//! 4. [`frame`]: the messages between ranks, and their wire format.
//! 5. [`group`]: a rank's handle, which is the same for every transport.
//! 6. The transports: [`memory`] (threads in one process) and [`tcp`] (processes; those on the same
//!    host use shared memory). [`ports`] chooses the ports of all of Muster's listeners.
//! 7. [`device`]: the same reductions over device memory, with a group for failure detection. The
//!    crate `muster-nccl` transfers data between NVIDIA GPUs.
//!
//! ```
//! use std::time::Duration;
//!
//! use muster_cluster::{Generation, History, ShardId, Step, tree};
//! use muster_collective::{Accumulator, Operation, memory};
//!
//! // Two ranks sum the vectors [s, 1] of the logical shards s = 0, 1, 2.
//! let ranges = tree::split_evenly(3, 2).unwrap();
//! let holdings: Vec<_> = ranges.iter().map(|range| tree::subtrees(3, *range)).collect();
//! let groups = memory::groups(History(0), Generation(1), 2);
//! let ranks = groups.into_iter().zip(ranges).map(|(mut group, range)| {
//!     let holdings = holdings.clone();
//!     std::thread::spawn(move || {
//!         let mut accumulator = Accumulator::new(3, 2, group.pool());
//!         for shard in range.shards() {
//!             let mut values = accumulator.buffer();
//!             values.copy_from_slice(&[shard as f32, 1.0]);
//!             accumulator.push(ShardId(shard), values).unwrap();
//!         }
//!         let operation = Operation {
//!             step: Step(0),
//!             num_shards: 3,
//!             num_elements: 2,
//!             holdings: holdings.into(),
//!             local_sums: accumulator.subtrees(),
//!             metadata: b"finite".to_vec(),
//!         };
//!         let reduced = group.all_reduce(operation, Duration::from_secs(10)).unwrap();
//!         assert_eq!(*reduced.vector, [3.0, 3.0]);
//!         assert_eq!(reduced.all_metadata, ["finite", "finite"]);
//!     })
//! });
//! for rank in ranks.collect::<Vec<_>>() {
//!     rank.join().unwrap();
//! }
//! ```
//!
//! Guarantees:
//!
//! - Results are bitwise identical for any number of ranks.
//! - A rank has a fixed number of threads. If hosts have similar numbers of ranks, the number of
//!   links and frames per rank grows logarithmically with the world size.
//! - Every operation returns a result or a typed error in bounded time.
//! - Unknown peers and stale generations are rejected and counted.
//! - On an encrypted link, data that was changed in transit fails the link and is never delivered.
//! - Once an operation over device memory returns, nothing accesses its vectors, unless the error
//!   states that the process must exit.

pub mod accumulator;
mod chunks;
pub mod device;
mod error;
pub mod frame;
pub mod group;
mod links;
pub mod membership;
pub mod memory;
pub mod ports;
mod queue;
mod records;
pub mod reduction;
mod slots;
pub mod tcp;
pub mod topology;
mod values;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod testing;

pub use accumulator::{Accumulator, PushError};
pub use error::{Error, LossReason};
pub use group::{Counters, Group, OnSent, Revoker};
pub use membership::Membership;
pub use reduction::{AllMetadata, Operation, Reduced, Reduction};
pub use topology::{DirectPeers, Topology, TopologyOptions};
pub use values::{Pool, Subtree, Summand, Values};
