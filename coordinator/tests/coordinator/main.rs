//! Tests of coordinators that run in process, with real sockets and disks.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod common;
mod group;
mod lists;
