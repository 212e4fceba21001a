//! The driver: the single task that owns the coordinator's state machine. It feeds in inputs and
//! clock ticks and executes the outputs, but makes no decisions itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::TICK_MS;
use muster_coordinator_core::{Coordinator, Input, Now, Output, ReplyTo, Session};
use muster_proto::event::Event;
use muster_proto::v1;
use muster_security::{Digest, Keyring};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use self::held_records::HeldRecords;
use crate::background_report::{BackgroundReport, PeerRefusal};
use crate::cleanup::Cleanup;
use crate::disk::Disk;
use crate::driver_handle::{
    AccessView, Call, CallResult, DirectiveSender, Handle, Leadership, PeerCall, StateRead,
};
use crate::event_files::{Compression, EventFiles, EventFilesError};
use crate::leader_change::LeaderChange;
use crate::logs::Logs;
use crate::peers::Peers;
use crate::snapshots::{SnapshotError, Snapshotter};
use crate::store::StoreError;
use crate::store::thread::{StoreReport, StoreThread};
use crate::system::{millis, wall_ms};

mod calls;
mod execute;
mod held_records;
mod publish;

/// Maximum number of calls that the state machine handles in one batch.
const MAX_BATCH_SIZE: usize = 512;

/// Time that a leader waits during shutdown for another member to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that a leader waits during shutdown for workers to report that they are shutting down too.
/// A service manager signals all of them at the same time.
const WORKER_SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// Maximum time that the leader then waits for those workers' ranks to save a checkpoint and leave.
/// A checkpoint is valid only once it is committed to the log. Workers end a stalled save sooner.
const WORKER_SHUTDOWN_TIMEOUT: Duration = Duration::from_hours(1);

/// Maximum number of acknowledgements that a slow worker may fall behind by. Beyond that, the
/// stream is closed and the worker resends its step records.
const MAX_ACK_LAG: usize = 4096;

/// An error that stops the driver.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The log cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The events cannot be written.
    #[error(transparent)]
    EventFiles(#[from] EventFilesError),
    /// A snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The state machine found an inconsistency and cannot continue.
    #[error("the replicated log is inconsistent: {0}")]
    Broken(String),
    /// The other members refused this member, for the given reason.
    #[error("{0}")]
    Refused(String),
    /// An operator removed this member, whose id is given.
    #[error("member {0} was removed from the group; its data directory can be deleted")]
    Removed(u64),
}

/// Sends the result to a waiting service.
type Responder = tokio::sync::oneshot::Sender<CallResult>;

/// The components that a driver owns: the state machine, and the threads and connections it uses.
pub(crate) struct Components {
    pub(crate) coordinator: Coordinator,
    pub(crate) store: StoreThread,
    pub(crate) event_files: EventFiles,
    pub(crate) logs: Logs,
    pub(crate) cleanup: Cleanup,
    pub(crate) compression: Compression,
    pub(crate) disk: Disk,
    pub(crate) snapshotter: Snapshotter,
    pub(crate) peers: Peers,
    /// `None` on an open cluster.
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) reports: mpsc::UnboundedReceiver<BackgroundReport>,
}

/// The state of the driver task.
pub(crate) struct Driver {
    components: Components,
    /// Passes job-finished events to the hooks while this coordinator is the leader.
    hook_events: mpsc::UnboundedSender<Event>,
    calls: mpsc::Receiver<Call>,
    peer_calls: mpsc::Receiver<PeerCall>,
    leadership: watch::Sender<Leadership>,
    access: watch::Sender<Arc<AccessView>>,
    revoked: watch::Sender<Vec<Digest>>,
    acks: broadcast::Sender<v1::RecordAck>,
    wall_ms: Arc<AtomicU64>,
    outputs_due: Arc<tokio::sync::Notify>,
    start: Instant,
    sessions: BTreeMap<Session, DirectiveSender>,
    responders: BTreeMap<ReplyTo, Responder>,
    next_reply_id: u64,
    /// Linearizable reads waiting for the next leadership confirmation to start.
    waiting_reads: Vec<StateRead>,
    /// The reads covered by the leadership confirmation in progress.
    reads_in_flight: Option<(ReplyTo, Vec<StateRead>)>,
    /// Snapshots that are written but not yet recorded in the log store, as a map from last log
    /// index to file size in bytes.
    snapshots: BTreeMap<u64, u64>,
    /// The last log index of the newest snapshot received from a leader.
    restored_index: u64,
    /// Number of times this coordinator has gained or lost leadership.
    epoch: u64,
    last_leader_change: LeaderChange,
    /// The members that have refused this member while there is no leader.
    refused_by: BTreeSet<ReplicaId>,
    /// The members that run an incompatible build, which would derive a different state from the
    /// same log. No messages are sent to them.
    incompatible_peers: BTreeSet<ReplicaId>,
    /// Inputs that the state machine has not handled yet.
    inputs: Vec<Input>,
    held_records: HeldRecords,
}

impl Driver {
    /// Creates a driver and the handle that services use to call it.
    pub(crate) fn new(
        components: Components,
        hook_events: mpsc::UnboundedSender<Event>,
    ) -> (Self, Handle) {
        let (handle, calls, peer_calls, leadership, access) =
            Handle::new(MAX_ACK_LAG, components.disk.clone());
        let driver = Self {
            components,
            hook_events,
            calls,
            peer_calls,
            leadership,
            access,
            revoked: handle.revoked.clone(),
            acks: handle.acks.clone(),
            wall_ms: Arc::clone(&handle.wall_ms),
            outputs_due: Arc::clone(&handle.outputs_due),
            start: Instant::now(),
            sessions: BTreeMap::new(),
            responders: BTreeMap::new(),
            next_reply_id: 1,
            waiting_reads: Vec::new(),
            reads_in_flight: None,
            snapshots: BTreeMap::new(),
            restored_index: 0,
            epoch: 0,
            last_leader_change: LeaderChange::default(),
            refused_by: BTreeSet::new(),
            incompatible_peers: BTreeSet::new(),
            inputs: Vec::new(),
            held_records: HeldRecords::default(),
        };
        driver.publish_access();
        (driver, handle)
    }

    /// Runs until shutdown is requested or a fatal error occurs. `initial_outputs` holds the
    /// outputs that the state machine produced at startup.
    pub(crate) async fn run(
        mut self,
        initial_outputs: Vec<Output>,
        handle: Handle,
        shutdown: CancellationToken,
    ) -> Result<(), DriverError> {
        self.components.peers.start(handle);
        self.execute(initial_outputs)?;
        self.publish_leadership();
        let mut ticks = tokio::time::interval(Duration::from_millis(TICK_MS));
        // After a stall, the state machine must see the gap rather than a burst of ticks that hides
        // it.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The number of ticks that the timer stands for.
        let mut num_ticks = 1;
        let mut shutdown_at = None::<Instant>;
        let mut exit_deadline = None::<Instant>;
        let mut reports = Vec::new();
        let mut peers = Vec::new();
        let mut calls = Vec::new();
        loop {
            if exit_deadline.is_none()
                && shutdown_at.is_some_and(|start| !self.must_keep_serving(start.elapsed()))
            {
                exit_deadline = Some(Instant::now() + TRANSFER_TIMEOUT);
                if self.must_transfer_leadership() {
                    self.inputs.push(Input::Transfer(None));
                }
            }
            if let Some(deadline) = exit_deadline
                && (!self.must_transfer_leadership() || Instant::now() >= deadline)
            {
                break;
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled(), if shutdown_at.is_none() => shutdown_at = Some(Instant::now()),
                1.. = self.components.reports.recv_many(&mut reports, MAX_BATCH_SIZE) => {
                    for report in reports.drain(..) {
                        self.handle_report(report)?;
                    }
                }
                1.. = self.peer_calls.recv_many(&mut peers, MAX_BATCH_SIZE) => {
                    for call in peers.drain(..) {
                        self.handle_peer_call(call);
                    }
                }
                _ = ticks.tick() => {
                    // If a decision takes longer than a tick, the branch below is never reached.
                    self.handle_waiting_calls();
                    self.inputs.extend((0..num_ticks).map(|_| Input::Tick));
                    self.step()?;
                    num_ticks = self.components.coordinator.ticks_until_due();
                    if num_ticks > 1 {
                        ticks.reset_after(ticks.period() * num_ticks);
                    }
                }
                1.. = self.calls.recv_many(&mut calls, MAX_BATCH_SIZE) => {
                    for call in calls.drain(..) {
                        self.handle_call(call);
                    }
                }
            }
            let coordinator = &self.components.coordinator;
            let disk = &self.components.disk;
            let released = self.held_records.release(coordinator, disk.pressure());
            self.inputs.extend(released);
            self.step()?;
        }
        self.components.store.shutdown();
        Ok(())
    }

    fn handle_waiting_calls(&mut self) {
        for _ in 0..MAX_BATCH_SIZE {
            let Ok(call) = self.calls.try_recv() else {
                return;
            };
            self.handle_call(call);
        }
    }

    /// Whether a leader must keep running to serve workers that are also shutting down. `elapsed`
    /// is the time since shutdown was requested.
    fn must_keep_serving(&self, elapsed: Duration) -> bool {
        // Without the events of the last exits, the next leader would take them for failures.
        let has_work =
            !self.sessions.is_empty() || self.components.coordinator.has_uncommitted_observations();
        let in_grace_period = has_work && elapsed < WORKER_SHUTDOWN_GRACE;
        let has_leaving_workers = self.components.coordinator.view().has_leaving_workers()
            && elapsed < WORKER_SHUTDOWN_TIMEOUT;
        self.components.coordinator.is_leader() && (in_grace_period || has_leaving_workers)
    }

    /// Whether the other members would be left without a leader if this member exited now.
    fn must_transfer_leadership(&self) -> bool {
        self.components.coordinator.is_leader()
            && self.components.coordinator.status().membership.voters.len() > 1
    }

    fn handle_report(&mut self, report: BackgroundReport) -> Result<(), DriverError> {
        let input = match report {
            BackgroundReport::Store(StoreReport::Durable { batch }) => Input::Persisted { batch },
            BackgroundReport::Store(StoreReport::SnapshotSet { snapshot_meta }) => {
                self.components
                    .snapshotter
                    .remove_below(snapshot_meta.index);
                (self.components.cleanup).on_snapshot_durable(snapshot_meta.index);
                (self.components.compression).on_snapshot_durable(snapshot_meta.index);
                let num_bytes = self
                    .snapshots
                    .remove(&snapshot_meta.index)
                    .unwrap_or_default();
                Input::Snapshotted {
                    snapshot_meta,
                    num_bytes,
                }
            }
            BackgroundReport::Store(StoreReport::Failed(error)) => return Err(error.into()),
            BackgroundReport::EventFilesFailed(error) => return Err(error.into()),
            BackgroundReport::SnapshotWritten(written) => {
                let (snapshot_meta, num_bytes) = written?;
                if snapshot_meta.index <= self.restored_index {
                    // A newer snapshot has been received from the leader in the meantime.
                    self.inputs.push(Input::Snapshotted {
                        snapshot_meta,
                        num_bytes,
                    });
                    return Ok(());
                }
                self.snapshots.insert(snapshot_meta.index, num_bytes);
                // If the store thread has exited, its last report contains the error.
                let _ = self.components.store.set_snapshot(snapshot_meta);
                return Ok(());
            }
            BackgroundReport::Unreachable(peer) => Input::Unreachable(peer),
            BackgroundReport::SnapshotSent { to, delivered } => {
                Input::SnapshotSent { to, delivered }
            }
            BackgroundReport::Refused(peer, refusal) => return self.handle_refusal(peer, &refusal),
        };
        self.inputs.push(input);
        Ok(())
    }

    /// Handles a connection that another member refused. This coordinator exits if it is the cause
    /// of the problem. Otherwise it waits for the other member to be fixed.
    fn handle_refusal(
        &mut self,
        peer: ReplicaId,
        refusal: &PeerRefusal,
    ) -> Result<(), DriverError> {
        let PeerRefusal { reason, is_fatal } = refusal;
        let coordinator = &self.components.coordinator;
        if coordinator.leader().is_some() {
            self.refused_by.clear();
        }
        self.refused_by.insert(peer);
        let num_members = coordinator.members().iter().count();
        let num_remaining = num_members.saturating_sub(self.refused_by.len());
        // Exit if the refusals leave too few members to form a majority. Skip that check for a
        // joining member, which does not know any members yet.
        if *is_fatal || num_members > 0 && num_remaining <= num_members / 2 {
            let peer = peer.0;
            let reason = format!("member {peer} refused this member: {reason}");
            return Err(DriverError::Refused(reason));
        }
        tracing::warn!("member {} refused this member: {reason}", peer.0);
        Ok(())
    }

    fn now(&self) -> Now {
        Now {
            monotonic_ms: millis(self.start.elapsed()),
            wall_ms: wall_ms(),
        }
    }

    /// Feeds pending inputs to the state machine and executes its outputs until no inputs remain.
    fn step(&mut self) -> Result<(), DriverError> {
        loop {
            self.begin_reads();
            if self.inputs.is_empty() {
                return Ok(());
            }
            let inputs = std::mem::take(&mut self.inputs);
            let mut outputs = Vec::new();
            let now = self.now();
            self.components
                .coordinator
                .handle_all(inputs, now, &mut outputs);
            // A client may use a new credential as soon as it has the reply.
            self.publish_access();
            self.execute(outputs)?;
            self.publish_leadership();
        }
    }

    /// Starts one leadership confirmation for all waiting reads. Reads that arrive during it wait
    /// for the next confirmation.
    fn begin_reads(&mut self) {
        if self.reads_in_flight.is_none() && !self.waiting_reads.is_empty() {
            let reply_to = ReplyTo(self.next_reply_id);
            self.next_reply_id += 1;
            self.reads_in_flight = Some((reply_to, std::mem::take(&mut self.waiting_reads)));
            self.inputs.push(Input::Read { reply_to });
        }
    }
}
