//! Raft consensus without IO: a wrapper around raft-rs that turns inputs into outputs.
//!
//! 1. [`Replica`]: the state machine, which handles [`Input`]s and emits [`Output`]s.
//! 2. [`Options`]: a replica's id and timeouts.
//! 3. The plain data types of the API: [`Entry`], [`HardState`], [`Recovered`], [`ReplicaId`],
//!    [`Membership`], [`Change`], and [`SnapshotMeta`] (the log position at which a snapshot ends).
//!
//! This is the only crate that imports raft-rs. It uses no clock, thread, socket or disk. The
//! caller supplies ticks, messages and write completions, and receives requests to persist, send
//! and apply. The contents of entries and snapshots are opaque to this crate.
//!
//! Guarantees:
//!
//! - Nothing is sent or applied before the state that it depends on is durable.
//! - No raft-rs type appears in the public API.
//! - A replica that detects a safety violation stops instead of propagating it.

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
    Change, Entry, EntryKind, HardState, Membership, Options, Recovered, ReplicaId, SnapshotMeta,
};
