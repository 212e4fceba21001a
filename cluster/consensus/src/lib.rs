//! Raft without IO: raft-rs behind one surface of inputs and outputs.
//!
//! 1. [`Replica`]: the machine; [`Input`]s in, [`Output`]s out.
//! 2. [`Options`]: its id and its timeouts.
//! 3. The plain values that cross its face: [`Entry`], [`HardState`], [`Recovered`], [`ReplicaId`],
//!    [`Membership`] and the [`Change`]s of it, and the [`Mark`] at which a snapshot ends.
//!
//! The only crate that imports raft-rs. It has no clock, no thread, no socket and no disk: ticks,
//! messages and "this is durable now" come in, "make this durable", "send this" and "apply this"
//! go out. It knows neither what an entry means nor what is in a snapshot.
//!
//! Promises:
//!
//! - Nothing is sent or applied before what it rests on is durable.
//! - No type of raft-rs leaves this crate.
//! - A contradiction stops the replica instead of spreading.

mod change;
mod check;
mod error;
mod io;
mod log;
mod replica;
mod types;

pub use error::Error;
pub use io::{Input, Output};
pub use replica::{Peer, Replica, Role, Status};
pub use types::{
    Change, Entry, EntryKind, HardState, Mark, Membership, Options, Recovered, ReplicaId,
};
