//! The parts of the training state that a rank of a replica group reports to the leader.

use crate::ids::Step;

/// The state that a rank holds in a job with replica groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupHoldings {
    /// Whether the rank's program is running, and has the state of its position.
    pub is_active: bool,
    pub shadows: Vec<ShadowCopy>,
    /// A clause for the next world's ledger entry, if the rank has closed its world to record one.
    pub notice: Option<String>,
}

/// A copy of one position's state in a rank's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShadowCopy {
    /// The number of steps after which the copy restores the state.
    pub step: Step,
    pub position: u32,
    /// The size of the group that wrote it.
    pub group_size: u32,
}
