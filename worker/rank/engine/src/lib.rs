//! The lifecycle of a rank, without IO, clocks or threads. A rank prepares, connects to the other
//! ranks of its world and runs training steps with them. It also writes checkpoints, moves segments
//! (slices of the sharded optimizer state) between ranks, and replicates the job's state while on
//! standby.
//!
//! The logic is sequential async code. A [`Process`] performs everything that it awaits: a real
//! process uses threads, sockets and files, and a simulated one uses a virtual clock.
//!
//! 1. [`run_lifecycle`] runs from the first assignment until the process exits. `world` runs one
//!    world, and `world::step` one step in the world's mode. `rendezvous` connects the ranks of a
//!    new world, `follow` runs on standby, and `checkpoints` writes files. [`groups`] is the
//!    lifecycle of a rank in a replica group.
//! 2. [`Control`] is the state shared by a rank's tasks, including the coordinator's directives.
//!    [`Process`] is their interface to the environment.
//! 3. Decisions: [`machine`] (world membership and the action at each step boundary), [`follower`]
//!    and [`feed`], [`segments`], [`audit`], and `routes` (where the sums of pipeline stages go).
//! 4. Messages between ranks: [`metadata`], [`applied_step`], [`offer`], [`wire`].
//!
//! Guarantees:
//!
//! - No step of a closed world is applied.
//! - A checkpoint or a failure is reported only after the records of the preceding steps are
//!   durable.
//! - A copied segment is released only after all ranks have completed the world's first step. If
//!   memory is short, it is released as soon as all ranks have confirmed their copies.
//! - A rank removes a segment from its reports before it frees the segment.
//! - A rank that holds a segment also holds that segment's parameters.

pub mod applied_step;
pub mod audit;
mod checkpoints;
pub mod control;
mod error;
pub mod feed;
mod follow;
pub mod follower;
pub mod groups;
mod lifecycle;
pub mod machine;
pub mod metadata;
mod missing_replicas;
pub mod offer;
mod outbox;
mod partial_sums;
pub mod process;
mod rendezvous;
mod rescue;
mod restore;
mod routes;
pub mod segments;
mod state_copy;
mod suspects;
mod training_loop;
pub mod wire;
mod world;

pub use control::{Control, Effects, ProcessExit};
pub use error::{RankError, fatal, rank_error};
pub use feed::OutgoingPart;
pub use lifecycle::{Job, run_lifecycle};
pub use partial_sums::{DeviceSummand, PartialSums, ReducedVector};
pub use process::{Connector, Links, Process, Task};
pub use restore::{checkpoint_identity, starts_from_initial_values};
