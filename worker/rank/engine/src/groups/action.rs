//! The actions that the ranks of a world carry out together. Ranks are named by their index in that
//! world, and running groups by their launch, which outlives it.

use serde::{Deserialize, Serialize};

use super::status::{CopyInfo, CopySet, LaunchId, Notice, Summary};

/// The outcome of a round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Action {
    /// Wait for the programs that are carrying out a command, and send these copies meanwhile.
    WaitForPrograms(Vec<Transfer>),
    /// Wait for the programs that are writing a copy in the background.
    WaitForCopies,
    /// Wait for something else, such as a start or a commit.
    Idle,
    /// Kill the programs of these ranks.
    Kill(Vec<usize>),
    /// Start the programs of these groups.
    Launch(Vec<usize>),
    /// Give a group the checkpoint or initial values that its ranks were started from.
    Begin(LaunchId),
    /// Give groups a state that their ranks have copies of.
    Load(Vec<LaunchId>, Source),
    /// Have each member of a group write its own copy, unless its rank has it.
    Save {
        group: LaunchId,
        set: CopySet,
        in_background: bool,
    },
    Copy(Vec<Transfer>),
    Hash(Vec<LaunchId>),
    Compute {
        shards: Vec<(LaunchId, Vec<u32>)>,
        /// The shadow copies to send meanwhile, or `None` if no copies are needed any more.
        shadows: Option<Vec<Transfer>>,
    },
    /// Compute shards again, for an audit.
    Recompute(Vec<(LaunchId, Vec<u32>)>),
    /// Reduce among all active groups.
    Reduce,
    /// Have groups forget their shards after an interrupted reduction.
    Discard(Vec<LaunchId>),
    /// Commit the step after `step`, and apply it.
    Update {
        groups: Vec<LaunchId>,
        step: u64,
        has_mixed_orders: bool,
    },
    Evaluate(Vec<LaunchId>),
    Evaluated(Vec<LaunchId>, Vec<String>),
    End(Vec<LaunchId>),
    Checkpoint {
        state: CopySet,
        /// The rank that writes each position's file.
        writers: Vec<usize>,
        summary: Summary,
        occasion: Occasion,
    },
    Finish(Vec<LaunchId>, Summary),
    /// Report the end of the job.
    Done(Summary),
    /// Close the world as the coordinator has asked.
    Pause(String),
    /// Close the world, so that the next one has this text in its ledger entry.
    Record(Notice, String),
    /// Let groups record that their state may be trained with this order of summation.
    AcceptOrder(Vec<LaunchId>, u64),
    /// Close the world without a state.
    FallBack,
    Fail(Failure),
}

/// The reason for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Occasion {
    Periodic,
    /// The job completes or stops, or a rank is leaving.
    Ending,
    Failing,
}

/// A complete set of copies from which a group can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) state: CopySet,
    pub(super) has_mean: bool,
}

impl Source {
    /// Returns the positions whose copies a member needs.
    pub(super) fn positions(self, position: u32, group_size: u32) -> std::ops::Range<u32> {
        if self.state.group_size == group_size {
            position..position + 1
        } else {
            0..self.state.group_size
        }
    }
}

/// The transfer of one copy between two ranks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Transfer {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) copy: CopyInfo,
    /// Whether both ranks are on one machine, and try to share the memory instead.
    pub(super) is_local: bool,
}

/// The error that ends a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    /// The rank that reports it.
    pub(super) rank: usize,
    pub(super) message: String,
    /// The exit code of the rank's program, if its failure is the cause; otherwise 0.
    pub(super) exit_code: u8,
}
