//! The leader's view of worker streams: the worker on each stream, the time of its last message,
//! and the directives sent to it. `coordinator/reconciler.rs` decides which directives to send.

use std::collections::BTreeMap;

use muster_cluster::command::Node;
use muster_cluster::ids::{Generation, Incarnation, JobName, ProcessId, Step, WorkerName};
use muster_proto::v1;

use crate::gpu_use::GpuSamples;

/// The ID of a worker's control stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Session(pub u64);

/// The ID of a job's process.
pub(crate) type ProcessKey = (JobName, ProcessId);

/// The directives sent on this stream for one process. Most fields hold the generation (the number
/// of the job's process group) for which the directive was sent. A new stream starts with no sent
/// directives, so every directive that still applies is sent again.
#[derive(Clone, Debug, Default)]
pub(crate) struct SentDirectives {
    /// Set when the assignment is sent or the worker reports that the process is running. A standby
    /// is assigned to generation 0.
    pub assigned: Option<Generation>,
    pub peers: Option<Generation>,
    pub stop: Option<Generation>,
    pub pause: Option<Generation>,
    pub close: Option<Generation>,
    /// The directive to kill an unresponsive process.
    pub kill: Option<Generation>,
    /// The step of the latest checkpoint announced to the process, and whether the process was
    /// asked to write the checkpoint's metadata file.
    pub committed: Option<(Step, bool)>,
    /// The number of replaced checkpoints that the process was last asked to delete.
    pub num_replaced: usize,
    /// For a standby, the last directive that listed the processes to replicate the state from.
    pub follow: Option<v1::Follow>,
}

/// A control stream and the worker connected to it.
#[derive(Debug)]
pub(crate) struct Link {
    pub worker: WorkerName,
    pub node: Node,
    pub last_seen_ms: u64,
    /// Whether the worker is shutting down and waiting for its ranks to leave.
    pub is_leaving: bool,
    pub version: Option<v1::Version>,
    /// The machine utilization that the worker last reported.
    pub machine: Option<v1::MachineUse>,
    pub gpus: GpuSamples,
    /// The state of the worker's health check, which it repeats to each new leader.
    pub health: Option<v1::WorkerHealth>,
    pub sent: BTreeMap<ProcessKey, SentDirectives>,
}

impl Link {
    pub(crate) fn new(
        worker: WorkerName,
        node: Node,
        version: Option<v1::Version>,
        now_ms: u64,
    ) -> Self {
        Self {
            worker,
            node,
            last_seen_ms: now_ms,
            is_leaving: false,
            version,
            machine: None,
            gpus: GpuSamples::default(),
            health: None,
            sent: BTreeMap::new(),
        }
    }

    /// Updates the faults of the worker's GPUs. The leader then commits the changed registration.
    pub(crate) fn set_gpu_faults(&mut self, mut report: v1::GpuFaults) {
        for gpu in &mut self.node.gpus {
            let fault = report.faults.remove(&gpu.index);
            gpu.fault = fault.filter(|fault| !fault.is_empty());
        }
    }

    /// Returns the directives sent for a process, so that the caller can mark new ones.
    pub(crate) fn sent_directives(
        &mut self,
        job: &JobName,
        process: ProcessId,
    ) -> &mut SentDirectives {
        self.sent.entry((job.clone(), process)).or_default()
    }
}

/// The open streams, one per worker.
#[derive(Debug, Default)]
pub(crate) struct Links {
    by_session: BTreeMap<Session, Link>,
    by_worker: BTreeMap<WorkerName, Session>,
}

impl Links {
    /// Adds a new stream. The caller must first [`remove`](Self::remove) any older stream of the
    /// same worker.
    pub(crate) fn insert(&mut self, session: Session, link: Link) {
        self.by_worker.insert(link.worker.clone(), session);
        self.by_session.insert(session, link);
    }

    pub(crate) fn remove(&mut self, session: Session) -> Option<Link> {
        let link = self.by_session.remove(&session)?;
        if self.by_worker.get(&link.worker) == Some(&session) {
            self.by_worker.remove(&link.worker);
        }
        Some(link)
    }

    pub(crate) fn get(&self, session: Session) -> Option<&Link> {
        self.by_session.get(&session)
    }

    pub(crate) fn get_mut(&mut self, session: Session) -> Option<&mut Link> {
        self.by_session.get_mut(&session)
    }

    /// Returns a worker's stream.
    pub(crate) fn get_by_worker(&self, worker: &WorkerName) -> Option<(Session, &Link)> {
        let session = *self.by_worker.get(worker)?;
        Some((session, self.by_session.get(&session)?))
    }

    /// Returns a worker's stream, unless the daemon has restarted since the run that `incarnation`
    /// identifies.
    pub(crate) fn get_for_incarnation(
        &mut self,
        worker: &WorkerName,
        incarnation: Incarnation,
    ) -> Option<(Session, &mut Link)> {
        let session = *self.by_worker.get(worker)?;
        let link = self.by_session.get_mut(&session)?;
        (link.node.incarnation == incarnation).then_some((session, link))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Session, &Link)> {
        self.by_session
            .iter()
            .map(|(session, link)| (*session, link))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (Session, &mut Link)> {
        let links = self.by_session.iter_mut();
        links.map(|(session, link)| (*session, link))
    }
}
