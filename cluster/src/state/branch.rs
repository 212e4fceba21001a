//! Rewinds and forks: the points at which a job continues from an earlier state. See ADR 49.

use super::{Job, Manifest};
use crate::ids::{FolderId, History, JobName, Step};

/// A request to continue from an earlier state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The job that is forked; `None` for a rewind.
    pub parent: Option<JobName>,
    /// The number of steps that are retained.
    pub step: Step,
    /// The step of the checkpoint from which the ranks recompute up to `step`, or 0.
    pub from_step: Step,
    /// The history of the rewound or forked job when the request was made.
    pub history: History,
}

/// A rewind or a fork that has been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchRecord {
    /// The request.
    pub branch: Branch,
    /// The history that it started.
    pub history: History,
    /// The folder that a rewind has left. The job never writes to it again.
    pub left_folder: Option<FolderId>,
    /// The checkpoints after the step of a rewind. Only a person deletes their files.
    pub abandoned: Vec<Manifest>,
}

impl Branch {
    /// Returns the addition to the reason of the job's next world. It is hashed into the ledger, so
    /// its wording must never change.
    #[must_use]
    pub fn ledger_text(&self) -> String {
        let step = self.step.0;
        match &self.parent {
            Some(parent) => format!("forked from job {} at step {step}", parent.as_str()),
            None => format!("rewound to step {step}"),
        }
    }
}

impl Job {
    /// Whether a rewind has left this checkpoint folder.
    pub(crate) fn has_left(&self, folder: &str) -> bool {
        let mut left = self.branches.iter().filter_map(|it| it.left_folder);
        left.any(|id| FolderId::of_folder(folder) == Some(id))
    }

    /// Iterates over the branches that no world has recorded in the ledger yet.
    pub(crate) fn unrecorded_branches(&self) -> impl Iterator<Item = &Branch> {
        let recorded = self.ledger.last().map(|world| world.history);
        let records = self.branches.iter();
        records
            .filter(move |record| Some(record.history) > recorded)
            .map(|record| &record.branch)
    }
}
