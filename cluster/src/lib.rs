//! Muster's core types and replicated state, as plain values and pure functions.
//!
//! This crate reads no clock, has no source of randomness and opens no files or sockets: the time
//! and seeds are arguments. It knows nothing about models, optimizers or data formats. Read the
//! modules in this order; each imports only earlier ones:
//!
//! 1. [`ids`]: newtypes for numbers and names; [`splitmix`]: pseudorandom numbers from a seed.
//! 2. [`tree`]: the canonical reduction tree over logical shards; [`segments`]: the sharding of
//!    optimizer state across ranks.
//! 3. [`device`]: compute devices, and which of them compute bitwise-identical results.
//! 4. [`job`]: job configuration, from the user's file (`JobDraft`) to the validated form that the
//!    control plane stores (`JobSpec`); [`toml_reader`]: the reader of other configuration files;
//!    [`policy`]: the admin's configuration of the queue; [`segment_assignment`]: the ranks that
//!    hold each segment.
//! 5. [`response`]: the results of commands; [`response_cache`]: the cache of results for retries;
//!    [`access`]: the roles, tokens and credentials of a secure cluster.
//! 6. [`state`]: the state that Raft replicates; [`command`]: the commands that change it;
//!    [`apply`]: their implementation.
//! 7. [`Timeouts`] and [`holdings`]: inputs of `muster-planner`, which schedules the jobs;
//!    [`retirement`]: the rule for deleting checkpoint files; [`copies`]: the leader's decisions
//!    about checkpoints on private disks.
//! 8. [`partition`]: the assignment of a partitioned model's work to ranks.
//!
//! Guarantees:
//!
//! - No clock, randomness or IO (enforced by clippy).
//! - `apply` is total: an invalid command returns a refusal.
//! - The same commands produce the same state on every replica.

pub mod access;
pub mod apply;
pub mod command;
pub mod copies;
pub mod device;
mod error_chain;
pub mod holdings;
pub mod ids;
pub mod job;
pub mod partition;
pub mod policy;
pub mod pools;
pub mod quantity;
pub mod response;
pub mod response_cache;
pub mod retirement;
pub mod segment_assignment;
pub mod segments;
pub mod splitmix;
pub mod state;
pub mod text;
mod timeouts;
pub mod toml_reader;
pub mod tree;

pub use device::Device;
pub use error_chain::error_chain;
pub use ids::{Generation, History, Incarnation, JobName, RankId, ShardId, Step, WorkerName};
pub use timeouts::Timeouts;

// `muster-planner` compiles the fixtures too, so they import this crate by its name.
#[cfg(test)]
extern crate self as muster_cluster;
#[cfg(test)]
#[expect(dead_code, reason = "only the planner uses some fixtures")]
mod testing;
