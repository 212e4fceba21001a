//! The status that each rank sends to all others in every round.

use std::collections::BTreeSet;

use muster_trainer::group::{Contact, Exit, ProgramStatus};
use serde::{Deserialize, Serialize};

use crate::machine::RecordPosition;

/// Everything about one rank that a decision may depend on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) contact: Contact,
    pub(super) membership: Option<Membership>,
    pub(super) program: ProgramState,
    /// Whether the program has a training state, even if it is busy.
    pub(super) has_state: bool,
    pub(super) copies: Vec<CopyInfo>,
    /// The copy that the program is writing.
    pub(super) saving: Option<CopySet>,
    /// Whether a program has changed its state while it was being copied in the background.
    pub(super) changes_state_early: bool,
    /// Whether a program has failed in an update that it repeated from a copy of the gradient.
    pub(super) needs_inner_loop: bool,
    /// The number of updates that this rank has seen groups with different orders apply.
    pub(super) num_mixed_updates: u64,
    /// The notices that this rank has had recorded in the ledger.
    pub(super) notices: BTreeSet<Notice>,
    /// The number of steps that the rank knows to be committed.
    pub(super) step: u64,
    /// The step of the checkpoint or initial values that the process was started from, if any.
    pub(super) start_step: Option<u64>,
    /// The id of the rank's memory pool and its free bytes, while its program waits for a state.
    pub(super) memory: Option<(u64, u64)>,
    /// The final state, once the programs have left their loops.
    pub(super) summary: Option<Summary>,
    pub(super) checkpoints: CheckpointStatus,
    pub(super) acked: RecordPosition,
    pub(super) is_stopped: bool,
    pub(super) is_leaving: bool,
    /// The reason to close the world between two steps.
    pub(super) pause: Option<String>,
}

impl Status {
    /// Whether two ranks can expect to open each other's buffers.
    pub(super) fn is_local_to(&self, other: &Self) -> bool {
        self.contact.boot_id == other.contact.boot_id && self.contact.host == other.contact.host
    }
}

/// A fact about an order of summation that the job reports once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Notice {
    /// Groups with this order stay idle.
    Excluded(u64),
    /// Groups with this order train, so results may differ by rounding.
    Accepted(u64),
    /// Groups with different orders have reached different states, and no longer train together.
    Diverged,
}

/// A rank's view of the job's checkpoints.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct CheckpointStatus {
    /// The step of the newest committed checkpoint, or 0.
    pub(super) committed: u64,
    /// The step of the checkpoint that this world has begun before it ends.
    pub(super) last: Option<u64>,
    pub(super) is_due: bool,
    pub(super) due_in_ms: Option<u64>,
    pub(super) is_writing: bool,
    /// Whether the last write ended so long ago that a failing job no longer waits for its commit.
    pub(super) is_commit_late: bool,
}

/// One start of a group's programs. Earlier starts compare as less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LaunchId {
    pub(super) round: u64,
    pub(super) group: usize,
}

/// A program's place in the group that it was started in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Membership {
    pub(super) launch: LaunchId,
    pub(super) position: u32,
    pub(super) group_size: u32,
}

/// The state of a rank's program.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum ProgramState {
    #[default]
    Absent,
    /// The program has not reached its training loop yet.
    Starting,
    Idle(Box<ProgramStatus>),
    Busy,
    /// The program is running the code after its loop.
    Finishing {
        in_first_group: bool,
    },
    Finished {
        in_first_group: bool,
    },
    /// The program has exited unexpectedly.
    Exited(Exit),
    /// The rank has killed the program, and is waiting for its exit.
    Stopping,
}

/// The content of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum CopyKind {
    /// The state before a step.
    State,
    /// The mean gradient of that step.
    Mean,
}

/// The copies of all positions that together form one state or gradient.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct CopySet {
    pub(super) step: u64,
    pub(super) group_size: u32,
    pub(super) kind: CopyKind,
}

impl CopySet {
    /// Returns the mean gradient that belongs to this state.
    pub(super) fn mean(self) -> Self {
        let kind = CopyKind::Mean;
        Self { kind, ..self }
    }
}

/// The description of one position's copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyInfo {
    pub(super) set: CopySet,
    pub(super) position: u32,
    pub(super) bytes: u64,
    pub(super) trace: String,
}

/// The description of a whole state, for a manifest or the final report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) step: u64,
    pub(super) trace: String,
    /// The sums of the members' hash terms. Only running programs can compute them.
    pub(super) hashes: Option<[u64; 2]>,
    /// As in [`ProgramStatus::end`].
    pub(super) end: Option<String>,
}
