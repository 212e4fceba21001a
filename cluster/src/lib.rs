//! The vocabulary and the decisions of Muster, as plain values and functions.
//!
//! Nothing here knows the time, draws a random number, opens a file or a socket: `now` and seeds
//! are arguments. Nor does anything know a model, an optimizer or a form of data. Read in this order; each module
//! imports only those before it:
//!
//! 1. [`ids`]: one type per number that must not be mistaken for another.
//! 2. [`tree`]: the canonical reduction tree over logical shards; [`segments`]: which ranks keep which part of an
//!    optimizer's state.
//! 3. [`device`]: what a rank runs on, and what of it decides bits.
//! 4. [`job`]: a job as written (`JobDraft`), with every default, and as the control plane keeps it (`JobSpec`).
//! 5. [`answer`]: what a command is answered; [`answered`]: what retries are answered.
//! 6. [`state`]: what Raft replicates; [`command`]: what can be asked of it; [`apply`]: how a
//!    command changes it.
//! 7. [`plan`]: what the leader decides, from the state, what it observed, and the time.
//! 8. [`partition`]: which rank of a world computes what of a model that is divided.
//!
//! Promises:
//!
//! - No clock, chance or IO (clippy bans them).
//! - `apply` is total: a refusal is an answer.
//! - The same commands give the same state everywhere.

pub mod answer;
pub mod answered;
pub mod apply;
mod chain;
pub mod command;
pub mod device;
pub mod ids;
pub mod job;
pub mod partition;
pub mod plan;
pub mod segments;
pub mod state;
pub mod text;
pub mod tree;

pub use chain::chain as error_chain;
pub use device::Device;
pub use ids::{Generation, History, Incarnation, JobName, RankId, ShardId, Step, WorkerName};

#[cfg(test)]
mod testing;
