//! The interface between the rank engine and the simulator: the state shared by a rank's tasks,
//! their requests, and the events delivered to them.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::{Feed, FeedRequest};
use muster_rank_engine::segments::SegmentPlan;
use muster_rank_engine::{Control, OutgoingPart};

use super::super::env::{Env, Failpoint, JobEnv, PlantedBug};
use super::super::group::CollectiveMode;
use super::super::model::Change;
use super::super::net::{StreamId, Time};
use super::links::{Connections, SimLinks};
use super::mesh::Mesh;

/// The maximum number of steps queued for a joining process.
const MAX_QUEUED_STEPS: usize = 4;

pub(super) type LocalTask = Pin<Box<dyn Future<Output = ()>>>;

/// A request from a task to the simulator.
#[derive(Debug)]
pub(super) enum Request {
    /// Start a timer with a random duration in this range.
    Timer(u64, (Time, Time)),
    Failpoint(Failpoint),
    Record(v1::StepRecord),
    Report(v1::RankReport),
    /// Report a change to the training state, which is at the given step.
    Change(u64, Change),
    /// Connect to the ranks of the mesh.
    ConnectMesh,
    /// Monitor these connections for timeouts.
    WatchSilence(Vec<StreamId>),
    /// Abort connection setup.
    AbortMesh(Mesh),
    /// Leave a world.
    LeaveWorld(Rc<RefCell<Connections>>),
    Follow(ProcessId, String),
    SendToFeed(ProcessId, FeedRequest),
    Unfollow(ProcessId),
    Exit(String),
}

/// The state shared between a rank's tasks and the simulator.
pub(super) struct SharedState {
    pub(super) pid: u32,
    pub(super) now: Time,
    pub(super) bug: PlantedBug,
    pub(super) collective: CollectiveMode,
    pub(super) control: Control<SimLinks>,
    pub(super) feed: Feed<OutgoingPart, Arc<AppliedStep>>,
    pub(super) requests: Vec<Request>,
    /// Newly spawned tasks, which run concurrently with the existing ones.
    pub(super) tasks: Vec<LocalTask>,
    /// Whether anything has changed that a task may be waiting for.
    pub(super) has_changed: bool,
    /// Whether each timer has expired, by timer number.
    pub(super) timers: BTreeMap<u64, bool>,
    num_timers: u64,
    pub(super) mesh: Option<Mesh>,
    /// The connections of the worlds that the rank has not left yet.
    pub(super) groups: Vec<Rc<RefCell<Connections>>>,
    /// The job's checkpoint files and step delay, shared by all machines.
    pub(super) job: Rc<JobEnv>,
    /// The plan for distributing the optimizer state in the current world.
    pub(super) segments: Option<SegmentPlan>,
}

/// A shared handle to a [`SharedState`].
#[derive(Clone)]
pub(crate) struct RankProcess(Rc<RefCell<SharedState>>);

impl RankProcess {
    pub(super) fn new(pid: u32, assignment: v1::Assignment, env: &mut Env) -> Self {
        let job = env.job(&assignment.job);
        Self(Rc::new(RefCell::new(SharedState {
            pid,
            now: env.net.now,
            bug: env.bug,
            collective: env.collective,
            control: Control::new(assignment),
            feed: Feed::new(MAX_QUEUED_STEPS),
            requests: Vec::new(),
            tasks: Vec::new(),
            has_changed: true,
            timers: BTreeMap::new(),
            num_timers: 0,
            mesh: None,
            groups: Vec::new(),
            job,
            segments: None,
        })))
    }

    pub(super) fn shared(&self) -> RefMut<'_, SharedState> {
        self.0.borrow_mut()
    }
}

impl SharedState {
    /// Starts a timer with a random duration in `range` and returns its number.
    pub(super) fn start_timer(&mut self, range: (Time, Time)) -> u64 {
        self.num_timers += 1;
        self.timers.insert(self.num_timers, false);
        self.requests.push(Request::Timer(self.num_timers, range));
        self.num_timers
    }

    /// Whether a timer has expired. An expired timer is removed.
    pub(super) fn has_expired(&mut self, timer: u64) -> bool {
        let has_expired = self.timers.get(&timer).copied().unwrap_or(true);
        if has_expired {
            self.timers.remove(&timer);
        }
        has_expired
    }

    /// Queues the records, reports and exit that result from a change to the shared state.
    pub(super) fn queue_effects(&mut self) {
        self.has_changed = true;
        let mut effects = self.control.take_effects();
        if self.bug == PlantedBug::ReportBeforeDurable {
            for record in &effects.records {
                let machine = self.control.machine();
                match &record.record {
                    Some(v1::step_record::Record::Applied(applied)) => {
                        machine.on_acked((applied.step, false));
                    }
                    Some(v1::step_record::Record::Evaluated(evaluated)) => {
                        machine.on_acked((evaluated.step, true));
                    }
                    None => {}
                }
            }
            effects.reports.extend(self.control.take_effects().reports);
        }
        let records = effects.records.into_iter().map(Request::Record);
        self.requests.extend(records);
        let reports = effects.reports.into_iter().map(Request::Report);
        self.requests.extend(reports);
        if effects.should_exit {
            let reason = "exited early without losing any data".to_owned();
            self.requests.push(Request::Exit(reason));
        }
    }
}
