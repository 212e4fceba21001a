//! The worker's logic, without IO: tracks running processes and the reports that the coordinator
//! still needs, and routes messages between the two.
//!
//! Guarantee: an assignment starts at most one process.

pub mod agent;
pub mod outbox;
