//! State shared by all simulated processes: the network, the checkpoint disk, the oracle (invariant
//! checker) and the log. Also defines deliberate bugs that the oracle must detect.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use muster_proto::v1;

use super::files::Files;
use super::group::CollectiveMode;
use super::net::{Net, Node, StreamId, Time};
use super::oracle::Oracle;

/// A deliberate bug, planted either in the simulated IO layer or between a state machine's
/// decisions and their execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    NoBug,
    /// A rank applies a step that completed after the rank reported that it had left its world.
    ApplyWhenClosed,
    /// Frames are matched by sender only, ignoring their generation.
    IgnoreGeneration,
    /// Gradients from a failed rank are counted in addition to the recomputed ones.
    CountFailedRankTwice,
    /// A checkpoint's files are reported before the records of its steps are durable.
    ReportBeforeDurable,
    /// A coordinator treats a write as durable before it has been synced.
    ReplyBeforeSync,
    /// A coordinator that lost its disk rejoins under its old id, and the other members do not
    /// check the store id. It therefore votes, and counts toward a quorum, a second time.
    RejoinWithEmptyDisk,
    /// Checkpoint files written before a rollback are reported late, and accepted as if they had
    /// been written after it.
    IgnoreHistory,
    // Bugs that involve optimizer state segments.
    /// A rank releases segments as soon as its own copies finish, before the world has run a step.
    /// At that point no rank knows whether the receivers have the segments.
    ReleaseSegmentsEarly,
    /// Segments are freed without reporting their release.
    FreeWithoutNotice,
    /// A rank reports holding a segment before it has received it.
    NotifyBeforeReceiving,
    /// A rank reports having all parameters before it has gathered them.
    NotifyBeforeGathering,
    /// A segment is copied without its parameters, which are left to a later gather. If the world
    /// closes first, the receiver sends stale parameters in the next world.
    CopyWithoutParameters,
    /// Segments are never released.
    NeverReleaseSegments,
    /// A rank of a partitioned model discards its sums for an unfinished step when the world
    /// closes.
    DiscardPartialSums,
    // Bugs in the queue. The coordinators get a policy that lacks one kind of setting.
    /// No team has a quota.
    IgnoreQuotas,
    /// No team has a cap.
    IgnoreCaps,
    /// The minimum run time is zero.
    IgnoreMinRunTime,
    /// A member of a replica group does not repeat the action that it missed in the last world.
    SkipMissedAction,
}

impl PlantedBug {
    /// Whether the bug appears only when the optimizer state is sharded into segments.
    pub(crate) fn needs_segments(self) -> bool {
        matches!(
            self,
            Self::ReleaseSegmentsEarly
                | Self::FreeWithoutNotice
                | Self::NotifyBeforeReceiving
                | Self::NotifyBeforeGathering
                | Self::CopyWithoutParameters
                | Self::NeverReleaseSegments
                | Self::DiscardPartialSums
        )
    }
}

/// A point in a process's execution at which a fault can be triggered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failpoint {
    Preparing,
    Entering,
    /// The ranks of a new world start their rendezvous.
    Rendezvous,
    /// A rank sends part of its state or a reduced vector.
    Sending,
    /// A rank receives part of a state or a reduced vector.
    Receiving,
    Computing,
    Reducing,
    Applying,
    Applied,
    Evaluating,
    Writing,
    /// A rank sends or receives an optimizer state segment.
    Moving,
    /// A rank is about to gather parameters.
    Gathering,
    /// A standby requests the training state.
    RequestingState,
    /// A rank copies its part of the state for a standby.
    Copying,
    /// A standby has applied a step.
    Following,
    Closed,
    Done,
    Decided,
    Committed,
    // Control plane points.
    Elected,
    Snapshotting,
    /// A coordinator sends a snapshot.
    SendingSnapshot,
    Restored,
    /// An operator requests a membership change. `Changed` follows when a member applies it.
    Changing,
    Changed,
}

/// The points that coordinators reach.
pub(crate) const GROUP_FAILPOINTS: [Failpoint; 8] = [
    Failpoint::Decided,
    Failpoint::Committed,
    Failpoint::Elected,
    Failpoint::Snapshotting,
    Failpoint::SendingSnapshot,
    Failpoint::Restored,
    Failpoint::Changing,
    Failpoint::Changed,
];

/// The points that a job with replica groups reaches.
pub(crate) const REPLICA_GROUP_FAILPOINTS: [Failpoint; 15] = [
    Failpoint::Preparing,
    Failpoint::Entering,
    Failpoint::Rendezvous,
    Failpoint::Sending,
    Failpoint::Receiving,
    Failpoint::Computing,
    Failpoint::Reducing,
    Failpoint::Applying,
    Failpoint::Evaluating,
    Failpoint::Writing,
    Failpoint::Copying,
    Failpoint::Closed,
    Failpoint::Done,
    Failpoint::Decided,
    Failpoint::Committed,
];

pub(crate) const FAILPOINTS: [Failpoint; 20] = [
    Failpoint::Preparing,
    Failpoint::Entering,
    Failpoint::Rendezvous,
    Failpoint::Sending,
    Failpoint::Receiving,
    Failpoint::Computing,
    Failpoint::Reducing,
    Failpoint::Applying,
    Failpoint::Applied,
    Failpoint::Evaluating,
    Failpoint::Writing,
    Failpoint::Moving,
    Failpoint::Gathering,
    Failpoint::RequestingState,
    Failpoint::Copying,
    Failpoint::Following,
    Failpoint::Closed,
    Failpoint::Done,
    Failpoint::Decided,
    Failpoint::Committed,
];

/// A report that [`PlantedBug::IgnoreHistory`] delivers to the coordinator late.
#[derive(Debug)]
pub(crate) struct DelayedReport {
    pub(crate) report: v1::RankReport,
    pub(crate) stream: StreamId,
    pub(crate) since: Time,
}

/// A process spawned by a worker, which the simulator has yet to start.
#[derive(Debug)]
pub(crate) struct Spawn {
    pub(crate) pid: u32,
    pub(crate) host: u32,
    pub(crate) worker_incarnation: u64,
    pub(crate) key: v1::RankKey,
}

/// The state that all processes of one job share.
#[derive(Debug)]
pub(crate) struct JobEnv {
    /// The job's checkpoint folder.
    pub(crate) files: RefCell<Files>,
    /// Extra time that each step takes, which makes a job long without adding computation.
    pub(crate) step_delay: Cell<Time>,
}

#[derive(Debug)]
pub(crate) struct Env {
    pub(crate) net: Net,
    pub(crate) oracle: Oracle,
    pub(crate) bug: PlantedBug,
    pub(crate) collective: CollectiveMode,
    pub(crate) jobs: BTreeMap<String, Rc<JobEnv>>,
    pub(crate) is_disk_sometimes_full: bool,
    pub(crate) delayed_reports: Vec<DelayedReport>,
    pub(crate) hit_failpoints: Vec<(Failpoint, Node)>,
    pub(crate) spawns: Vec<Spawn>,
    /// Processes that exited voluntarily, with their reasons.
    pub(crate) exits: Vec<(u32, String)>,
    pub(crate) num_pids: u32,
    /// The listening coordinators, by slot (machine number).
    pub(crate) listening: BTreeMap<u32, Node>,
    /// Slots whose machines are powered off. Connections to them hang instead of being refused.
    pub(crate) powered_off: BTreeSet<u32>,
    /// The log lines, or `None` if logging is disabled.
    pub(crate) log: Option<Vec<String>>,
}

impl Env {
    pub(crate) fn log(&mut self, line: fmt::Arguments<'_>) {
        if let Some(log) = &mut self.log {
            let now = self.net.now;
            log.push(format!(
                "{:>4}.{:06} {line}",
                now / 1_000_000,
                now % 1_000_000
            ));
        }
    }

    pub(crate) fn job(&mut self, name: &str) -> Rc<JobEnv> {
        let job = self.jobs.entry(name.to_owned()).or_insert_with(|| {
            Rc::new(JobEnv {
                files: RefCell::new(Files::new(self.is_disk_sometimes_full)),
                step_delay: Cell::new(0),
            })
        });
        Rc::clone(job)
    }

    pub(crate) fn hit_failpoint(&mut self, point: Failpoint, node: Node) {
        self.hit_failpoints.push((point, node));
    }

    /// Returns the coordinator listening at a slot.
    pub(crate) fn coordinator_at(&self, slot: u32) -> Option<Node> {
        self.listening.get(&slot).copied()
    }

    /// Whether the machine at a slot is powered off.
    pub(crate) fn is_powered_off(&self, slot: u32) -> bool {
        self.powered_off.contains(&slot)
    }

    pub(crate) fn new_pid(&mut self) -> u32 {
        self.num_pids += 1;
        self.num_pids
    }
}
