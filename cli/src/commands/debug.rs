//! The commands that investigate and correct a run.

pub(super) mod replay;
