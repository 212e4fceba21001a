//! The output of a pass.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The decisions of a pass, at most one for each name.
#[derive(Debug, Default)]
pub struct Plan {
    pub decisions: Vec<Decision>,
    /// The reasons for not acting. A note's text stays the same for as long as it applies.
    pub notes: Vec<String>,
    /// The machines that stay until a person acts, because they may have the only copy of a file.
    /// Each has the reason.
    pub kept_machines: BTreeMap<String, String>,
    /// The reason why a job has too few machines to start, by job.
    pub waiting_jobs: BTreeMap<String, String>,
    /// The workers whose files the next observation must describe, which is costly.
    pub workers_to_examine: BTreeSet<String>,
}

/// An action on a machine or its worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The pool's position in the file.
    pub pool: usize,
    pub name: String,
    pub action: Action,
    pub reason: String,
}

/// A call to a provider or to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    /// Drains the worker, unless it has got a rank since the observation.
    DrainIfIdle,
    /// Drains the worker, and moves its ranks elsewhere.
    Drain,
    Destroy {
        id: String,
    },
    /// Removes the worker of a machine that is gone.
    Remove,
    /// Frees the name of a machine that is gone, if a job still refers to its drained worker.
    Undrain,
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.action {
            Action::Create => "create",
            Action::DrainIfIdle | Action::Drain => "drain",
            Action::Destroy { .. } => "destroy",
            Action::Remove => "remove worker",
            Action::Undrain => "undrain worker",
        };
        write!(f, "{verb} {}: {}", self.name, self.reason)
    }
}
