//! First come, first served: free devices are reserved for the jobs that wait for more of them, so
//! that later jobs, which need fewer, do not take them away for ever. Which devices a job then gets
//! is decided elsewhere.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::devices::{Devices, Kind, Pool};
use super::observed::Observed;
use super::timeouts::Timeouts;
use crate::command::Command;
use crate::ids::{JobName, WorkerName};
use crate::state::{ClusterState, Job, Node, Placement};

/// A worker that is silent is counted on for so many times `detect_ms`: it may have been started again,
/// or the leader may be a new one.
const COUNTED_ON: u64 = 30;

/// How many devices each pool of the cluster has, busy ones included.
type Capacity<'a> = Rc<BTreeMap<Pool<'a>, u32>>;

/// The free devices, and the jobs that some of them are reserved for.
pub(super) struct Reservations<'a> {
    state: &'a ClusterState,
    observed: &'a Observed,
    timeouts: Timeouts,
    now_ms: u64,
    /// All devices that no process holds.
    free: Devices,
    /// The free devices that no job waits for; `None` while no job waits.
    unreserved: Option<Devices>,
    /// The jobs that free devices are reserved for, in the order of their submission.
    waiting: Vec<(Kind, &'a JobName)>,
    /// The capacities that were counted already, for jobs that trust all workers.
    counted: Vec<(Kind, Capacity<'a>)>,
}

/// The position of a job that finds too few devices, which says why it waits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueuePosition<'a> {
    /// The size of the largest pool that the cluster has for the job, busy devices included.
    pub(super) capacity: u32,
    /// The first job that such devices are reserved for.
    pub(super) behind: Option<&'a JobName>,
}

impl<'a> Reservations<'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        observed: &'a Observed,
        (timeouts, now_ms): (Timeouts, u64),
    ) -> Self {
        Self {
            state,
            observed,
            timeouts,
            now_ms,
            free: Devices::free(state, observed),
            unreserved: None,
            waiting: Vec::new(),
            counted: Vec::new(),
        }
    }

    /// The devices that a job without a world may have.
    pub(super) fn unreserved(&self) -> &Devices {
        self.unreserved.as_ref().unwrap_or(&self.free)
    }

    /// The devices that a job may have which holds some, and needs more to go on: no other job
    /// could have those that it holds meanwhile, so that two jobs would wait for each other if it
    /// waited in line.
    pub(super) fn free(&self) -> &Devices {
        &self.free
    }

    /// The position of a job that finds too few devices.
    pub(super) fn position(&mut self, job: &Job, kind: Kind) -> QueuePosition<'a> {
        let capacity = self.capacity(job, kind).values().copied().max();
        QueuePosition {
            capacity: capacity.unwrap_or_default(),
            behind: self.first_waiting(kind),
        }
    }

    /// Reserves the devices that a waiting job could have: jobs behind it do not get them. A job
    /// for which the cluster will never have enough reserves nothing.
    pub(super) fn reserve(&mut self, name: &'a JobName, job: &Job, kind: Kind) {
        let capacity = self.capacity(job, kind);
        let min = job.spec.workers.min;
        let fits = |pool: Pool<'_>| capacity.get(&pool).is_some_and(|count| *count >= min);
        if !capacity.values().any(|count| *count >= min) {
            return;
        }
        let mut unreserved = self.unreserved.take().unwrap_or_else(|| self.free.clone());
        let nodes = self.state.nodes.iter();
        let mut reserves_any = false;
        for (worker, node) in nodes.filter(|(worker, _)| !job.distrusted.contains_key(*worker)) {
            reserves_any |= unreserved.withhold(worker, node, kind, fits);
        }
        self.unreserved = Some(unreserved);
        if reserves_any && self.first_waiting(kind).is_none() {
            self.waiting.push((kind, name));
        }
    }

    /// The first job that such devices are reserved for.
    fn first_waiting(&self, kind: Kind) -> Option<&'a JobName> {
        let is_alike = |other: Kind| (other == Kind::Slots) == (kind == Kind::Slots);
        let mut waiting = self.waiting.iter().filter(|(other, _)| is_alike(*other));
        waiting.next().map(|(_, name)| *name)
    }

    /// Takes out the devices of a world for a job that had none.
    pub(super) fn start_world(&mut self, command: &Command) {
        for rank in ranks_of(command) {
            self.free.take(&rank.seat);
            if let Some(unreserved) = &mut self.unreserved {
                unreserved.take(&rank.seat);
            }
        }
    }

    /// Takes out the devices of a world that replaces a lost one; `left` are those that are free
    /// then.
    pub(super) fn replace_world(&mut self, command: &Command, left: Devices) {
        self.free = left;
        // Devices that the job gave back do not go to jobs behind it before others had their turn.
        if let Some(unreserved) = &mut self.unreserved {
            for rank in ranks_of(command) {
                unreserved.take(&rank.seat);
            }
        }
    }

    /// Has a running job decide on one more standby. The device comes from all free ones where the
    /// job is short of ranks, else from those that no job waits for.
    pub(super) fn choose_standby(
        &mut self,
        is_short: impl FnOnce() -> bool,
        choose: impl FnOnce(&mut Devices) -> Option<Command>,
    ) -> Option<Command> {
        let Some(unreserved) = &mut self.unreserved else {
            return choose(&mut self.free);
        };
        let (from, other) = if is_short() {
            (&mut self.free, unreserved)
        } else {
            (unreserved, &mut self.free)
        };
        let command = choose(from);
        if let Some(Command::StartStandby { seat, .. }) = &command {
            other.take(seat);
        }
        command
    }

    fn capacity(&mut self, job: &Job, kind: Kind) -> Capacity<'a> {
        let is_usual = job.distrusted.is_empty();
        let known = self.counted.iter().find(|(known, _)| *known == kind);
        if let Some((_, known)) = known.filter(|_| is_usual) {
            return Rc::clone(known);
        }
        let mut counts: BTreeMap<Pool<'a>, u32> = BTreeMap::new();
        let state = self.state;
        for (worker, node) in &state.nodes {
            let is_left_out = state.draining.contains(worker)
                || self.observed.leaving.contains(worker)
                || job.distrusted.contains_key(worker);
            if is_left_out || !self.counts_on(worker, node) {
                continue;
            }
            if kind == Kind::Slots {
                let count = counts.entry(Pool::of(node, &node.class)).or_default();
                *count = count.saturating_add(node.num_devices);
            }
            for gpu in node.gpus.iter().filter(|gpu| kind.takes_gpu(gpu.index)) {
                *counts.entry(Pool::of(node, &gpu.class)).or_default() += 1;
            }
        }
        let counts = Rc::new(counts);
        if is_usual {
            self.counted.push((kind, Rc::clone(&counts)));
        }
        counts
    }

    /// Whether a worker is connected, or may be again in a moment.
    fn counts_on(&self, worker: &WorkerName, node: &Node) -> bool {
        if let Some(life) = self.observed.connected.get(worker) {
            return *life == node.incarnation;
        }
        let since = self.observed.silent_since_ms.get(worker);
        since.is_some_and(|since| {
            let silent_ms = self.now_ms.saturating_sub(*since);
            silent_ms <= self.timeouts.detect_ms.saturating_mul(COUNTED_ON)
        })
    }
}

fn ranks_of(command: &Command) -> &[Placement] {
    match command {
        Command::StartWorld { world, .. } => &world.ranks,
        _ => &[],
    }
}
