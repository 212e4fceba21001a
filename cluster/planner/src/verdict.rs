//! The planner's decisions about a single job: keep running, close the world, wait, recover or fall
//! back to a checkpoint.
//!
//! Closing a world makes its ranks stop training and report their state.

use std::collections::BTreeSet;

use muster_cluster::command::Command;
use muster_cluster::ids::ProcessId;
use muster_cluster::state::SuspectShards;

use super::rank_status::RankStatus;

/// The decision about a running world.
pub(super) enum Verdict {
    Healthy,
    /// The world must close. The string is the reason why the job waits once it has closed.
    Close(CloseDirective, Option<String>),
    /// The world is closed, and too few ranks have its state to form the next one.
    Wait {
        closing: CloseDirective,
        message: String,
        /// The processes of unresponsive ranks whose workers are connected and can kill them.
        unresponsive: BTreeSet<ProcessId>,
    },
    /// A command that starts a world at the current step, or that suspends or ends the job.
    Recover(Command),
    /// No rank can continue. Contains the reason and the logical shards suspected of crashing
    /// ranks.
    FallBack(String, Option<SuspectShards>),
}

/// A directive to close a world, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloseDirective {
    /// Close immediately, because the world cannot continue.
    Now(String),
    /// Close after the current step, because the next world has different ranks or shards.
    AfterStep(String),
}

/// The reason why a job has no world yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Whether the job has enough workers and is only waiting briefly for more.
    pub waits_for_more_ranks: bool,
    /// The reason, in one sentence.
    pub reason: String,
}

impl Wait {
    /// Creates the wait of a job that lacks the devices to start.
    pub(super) fn new(reason: String) -> Self {
        Self {
            waits_for_more_ranks: false,
            reason,
        }
    }
}

impl std::fmt::Display for Wait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reason)
    }
}

/// Decides how the remaining ranks close the world: after the current step if no rank has failed or
/// closed mid-step, and immediately otherwise.
pub(super) fn closing(statuses: &[RankStatus<'_>], reason: String) -> CloseDirective {
    let is_orderly = |status: &RankStatus<'_>| match status {
        RankStatus::Closed(report) => report.paused,
        RankStatus::Alive | RankStatus::Silent => true,
        RankStatus::Gone(_) | RankStatus::Unreachable(_) => false,
    };
    if statuses.iter().all(is_orderly) {
        CloseDirective::AfterStep(reason)
    } else {
        CloseDirective::Now(reason)
    }
}
