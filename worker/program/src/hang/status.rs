//! The status of one rank's script, as sent to the rank that diagnoses hangs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The activity of one rank's script, and its duration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankStatus {
    pub(super) activity: Activity,
    /// The line in the user's source, such as `train.py:12 in main`.
    pub(super) location: Option<String>,
    /// The number of operations issued in each of the rank's process groups, by name.
    pub(super) counts: BTreeMap<String, u64>,
    /// The time since a collective was last issued or completed.
    pub(super) quiet_ms: u64,
    /// The part of that time for which the stack has not changed.
    pub(super) still_ms: u64,
    /// The part of `still_ms` for which the main thread has used almost no CPU time.
    pub(super) idle_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Activity {
    /// The script has sent no sample yet.
    #[default]
    Starting,
    Running,
    Loading,
    Waiting(Wait),
    /// In a backward pass or in DDP, with no Flight Recorder to tell computing from waiting.
    InDdp,
    /// The process is alive, but the probe's thread does not run.
    HoldingGil,
    Stopped {
        pid: i32,
    },
    Exited,
}

/// An operation that needs other ranks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Wait {
    pub(super) operation: String,
    /// The name of the process group, if the Flight Recorder has the operation.
    pub(super) group: Option<String>,
    /// Whether it may be an `isend` or `irecv` that stays posted while the rank does other work.
    #[serde(default)]
    pub(super) may_be_async: bool,
}

impl RankStatus {
    /// Whether the script has ever sent a sample.
    #[must_use]
    pub fn is_observed(&self) -> bool {
        self.activity != Activity::Starting
    }
}
