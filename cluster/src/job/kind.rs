//! The four kinds of job.

use super::spec::JobSpec;

/// What a job's ranks run, and who keeps its training state. It follows from the stored spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// A built-in model. The ranks compute its steps and hold its state.
    BuiltIn,
    /// A torchrun script, or any other command. It saves its own state, computes no shards, and is
    /// restarted for each world.
    Script,
    /// A program that trains with `muster.Run`, directly or through an adapter. Each process holds
    /// the whole model.
    Run,
    /// A program that trains with `muster.Run`, and shards its model across a replica group.
    Groups,
}

impl JobSpec {
    /// Returns the job's kind.
    #[must_use]
    pub fn kind(&self) -> JobKind {
        // Only a script has a restart limit. Stored specs mark it in no other way.
        if self.restarts.is_some() {
            JobKind::Script
        } else if self.groups().is_some() {
            JobKind::Groups
        } else if self.is_program() {
            JobKind::Run
        } else {
            JobKind::BuiltIn
        }
    }

    /// Returns whether the job's kind is [`JobKind::Script`].
    #[must_use]
    pub fn is_script(&self) -> bool {
        self.kind() == JobKind::Script
    }
}
