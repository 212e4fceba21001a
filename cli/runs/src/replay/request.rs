//! The options of a replay.

use std::path::{Path, PathBuf};

use muster_cluster::job::JobSpec;
use serde::Serialize;

/// The steps to recompute, and the way to run them.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The last step to compute, counting from 1.
    pub step: u64,
    /// The step of the newest checkpoint that may be used. The default is the step before `step`.
    pub latest_start: Option<u64>,
    /// Whether to fail instead of replacing a deleted checkpoint with the initial state.
    pub needs_checkpoint: bool,
    /// Additional environment variables of the computing processes.
    pub variables: Vec<(String, String)>,
    /// An absolute folder to which those processes may write their results.
    pub output_folder: Option<PathBuf>,
    /// Whether to write a checkpoint of `step` into `output_folder`.
    pub saves_checkpoint: bool,
    /// The steps that run the program's files as they are now, instead of the job's saved code.
    pub current_code: Option<CurrentCode>,
    /// Whether the caller has already told the user what is being computed.
    pub is_quiet: bool,
    /// Whether to end at the first step that differs from its record.
    pub stops_at_difference: bool,
    /// Further absolute folders in which the program's writes take effect.
    pub writable: Vec<PathBuf>,
    pub breakpoint: Option<Breakpoint>,
}

impl Request {
    /// Whether the last steps run with a command that the job has not recorded.
    pub(super) fn has_new_command(&self) -> bool {
        let current_code = self.current_code.as_ref();
        current_code.is_some_and(|code| code.spec.is_some())
    }

    /// Returns the request for the steps up to `step`. If more follow, it saves a checkpoint for
    /// them in `folder`.
    pub(super) fn up_to(&self, step: u64, folder: &Path) -> Self {
        let mut part = self.clone();
        if step < self.step {
            part.step = step;
            part.breakpoint = None;
            part.saves_checkpoint = true;
            part.writable
                .extend(part.output_folder.replace(folder.to_owned()));
        }
        part
    }
}

/// The last steps of a replay, which try a program's current files.
#[derive(Clone, Debug)]
pub struct CurrentCode {
    /// The first of them, counting from 1.
    pub first_step: u64,
    /// Their command and settings. The default is those that trained the last step.
    pub spec: Option<Box<JobSpec>>,
}

/// The place in the last step at which a program enters pdb.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Breakpoint {
    pub shard: u32,
    /// The position in a replica group. The default is the first that computes the shard.
    pub member: Option<u32>,
}
