//! The worker's logic, without IO. It tracks running processes, routes messages between them and
//! the coordinator, and stores reports that may have to be resent.
//!
//! Guarantee: an assignment starts at most one process.

pub mod agent;
pub mod outbox;
