//! Authentication and authorization on a secure cluster.
//!
//! - `setup` creates or fetches this member's keys before it starts, and `sync` keeps them current.
//!   `founding` admits the other members of a new group.
//! - `preshared` has the tokens that exist before the cluster, with which `formation` forms and
//!   repairs a group.
//! - `gate` identifies the caller of every RPC, and applies the table in `rules`.
//! - `principal` is the result, with which services check ownership.
//! - `service` implements the `Access` RPCs, with `join` and `rotation`.
//! - `secrets` encrypts the secrets of jobs, and decrypts them for workers.

pub(crate) mod formation;
mod founding;
mod gate;
mod join;
mod preshared;
mod principal;
mod rotation;
mod rules;
pub(crate) mod secrets;
mod service;
pub(crate) mod setup;
pub(crate) mod sync;

pub(crate) use founding::FoundingToken;
pub(crate) use gate::{Gate, WithPath, intercept};
pub use preshared::PresharedTokens;
pub(crate) use principal::Principal;
pub(crate) use service::AccessService;
pub use setup::{Security, admin_marker, last_listen_address, local_address};
