//! Checks of the repository's structure, and of the end-to-end harness.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod deletion;
mod harness;
mod import_table;
mod layout;
mod selection;
mod source_hygiene;
mod warnings;
