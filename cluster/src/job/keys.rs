//! The declarations of the job keys that the control plane and users' programs read, by section.
//! The crates of built-in models declare their own keys in the same way.
//!
//! Code names a key only by its constant, so a misspelled one does not compile.

pub mod built_in;
pub mod checkpoint;
pub mod program;
pub mod queue;
pub mod train;
pub mod workers;
