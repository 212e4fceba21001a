//! The commands that investigate and correct a run.

pub(super) mod diff;
pub(super) mod fork;
mod launch;
pub(super) mod replay;
pub(super) mod rewind;
