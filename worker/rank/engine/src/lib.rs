//! A rank's whole life, without IO, clock or threads: it prepares, meets the other ranks of a world, computes
//! steps with them, moves segments, writes checkpoints, follows while it waits, and leaves.
//!
//! It is written as one would tell it, in functions that wait. What they wait for, the process has to do
//! ([`Process`]): a real one with threads, sockets and files, a simulated one with a clock of its own.
//!
//! 1. [`live`]: a life from the first assignment to the dismissal. `world`: what a rank does in one world;
//!    `meeting`: how the ranks of a new one meet; `follow`: what it does while it waits; `checkpoints`.
//! 2. [`Control`]: what the tasks of a rank share, and take from the coordinator. [`Process`]: what they ask for.
//! 3. The machines that decide: [`machine`] (which world it is part of, and what it does at each boundary),
//!    [`follower`] and [`feed`], [`segments`], [`audit`]; `routes`: where the sums of stages go.
//! 4. What crosses between ranks: [`note`], [`applied_step`], [`offer`], [`wire`].
//!
//! Promises:
//!
//! - Nothing of a closed generation is applied.
//! - A checkpoint is reported only when the records of its steps are durable, and so is a failure.
//! - A segment that is copied is given up only behind the first step that all ranks have made; where memory is
//!   short, once all have said that they have their copies.
//! - The reports of a rank no longer name a segment when the rank frees it.
//! - A rank that has a segment has its parameters.

pub mod applied_step;
pub mod audit;
mod checkpoints;
pub mod control;
pub mod feed;
mod feeding;
mod follow;
pub mod follower;
mod held;
mod life;
pub mod machine;
mod meeting;
pub mod note;
pub mod offer;
mod outbox;
pub mod process;
mod restore;
mod routes;
pub mod segments;
mod suspects;
mod trouble;
pub mod wire;
mod work;
mod world;

pub use control::{Control, Effects, Ending};
pub use feed::OutgoingPart;
pub use held::{Held, Reduced, There};
pub use life::{Job, live};
pub use process::{Connector, Links, Process, Task};
pub use restore::identity_of;
pub use trouble::{Trouble, failed, trouble};
