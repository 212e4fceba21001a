//! The integration tests of tensors. They share one executable, which is faster to build than one
//! for each file.

#![allow(
    clippy::unwrap_used,
    reason = "a failed unwrap fails the test and reports its location"
)]

mod attention;
mod instruction_sets;
mod operations;
