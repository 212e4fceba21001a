//! The options of a replay.

use std::path::PathBuf;

use serde::Serialize;

/// The steps to recompute, and the way to run them.
#[derive(Debug, Default)]
pub(crate) struct Request {
    /// The last step to compute, counting from 1.
    pub(crate) step: u64,
    /// The step of the newest checkpoint that may be used. The default is the step before `step`.
    pub(crate) latest_start: Option<u64>,
    /// Whether to fail instead of replacing a deleted checkpoint with the initial state.
    pub(crate) needs_checkpoint: bool,
    /// Additional environment variables of the computing processes.
    pub(crate) variables: Vec<(String, String)>,
    /// An absolute folder to which those processes may write their results.
    pub(crate) output_folder: Option<PathBuf>,
    /// Whether to write a checkpoint of `step` into `output_folder`.
    pub(crate) saves_checkpoint: bool,
    /// Whether to run the job's saved code if the files have been edited, instead of failing.
    pub(crate) allows_changed_code: bool,
    /// Whether to end at the first step that differs from its record.
    pub(crate) stops_at_difference: bool,
    /// Further absolute folders in which the program's writes take effect.
    pub(crate) writable: Vec<PathBuf>,
    pub(crate) breakpoint: Option<Breakpoint>,
}

/// The place in the last step at which a program enters pdb.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Breakpoint {
    pub(crate) shard: u32,
    /// The position in a replica group. The default is the first that computes the shard.
    pub(crate) member: Option<u32>,
}
