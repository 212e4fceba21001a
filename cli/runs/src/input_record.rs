//! The record of what a job's program has read and written during one submission. See ADR 74.
//!
//! 1. `store` creates a record before the submission, and deletes it once no revision needs it.
//! 2. `entry` is the format in which `python/boot` fills it, and `record` merges the entries.
//! 3. `comparison` finds the inputs that have changed, with `files`, `libraries` and `variables`.
//! 4. For a finished job, `code` locates the edits, and `outputs` checks the results.

mod code;
mod comparison;
mod entry;
mod files;
mod key;
mod libraries;
mod outputs;
mod record;
mod store;
#[cfg(test)]
mod tests;
mod variables;

pub use comparison::{Comparison, InputChange};
pub use outputs::StaleOutput;
pub use record::InputRecord;
pub use store::{Inheritance, RecordStore};
