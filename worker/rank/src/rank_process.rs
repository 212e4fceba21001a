//! The implementation of the engine's [`Process`] trait for a real operating system process. Each
//! future blocks its thread and completes on the first poll.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use muster_cluster::ids::{ProcessId, Step};
use muster_cluster::state::FileRef;
use muster_collective::{Revoker, tcp};
use muster_proto::v1;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::{Feed, FeedRequest};
use muster_rank_engine::offer::Resources;
use muster_rank_engine::process::{ExpectedLengths, FaultSite, LifecyclePoint};
use muster_rank_engine::{Control, OutgoingPart, Process, RankError, Task};
use muster_trainer::checkpoint::{Bytes, CheckpointError, File, FileKind, StreamedFile};
use muster_trainer::{Program, Training, log_warning};

use crate::checkpoints::CheckpointStore;
use crate::connect::{WorldConnector, membership, token};
use crate::devices::PreparedDevice;
use crate::failpoints;
use crate::fast_network::{FastConnector, FastNetwork};
use crate::fault_injection::FaultInjector;
use crate::feed::{FeedIdentity, FeedServer};
use crate::feed_client::FeedClient;
use crate::link_monitor::LinkMonitor;
use crate::memory;
use crate::resources::{self, Heap};
use crate::shared::Shared;
use crate::telemetry;
use crate::world_links::WorldLinks;

/// A handle to the rank's operating system process.
#[derive(Clone, Debug)]
pub(crate) struct RankProcess(Arc<ProcessResources>);

/// The resources of a rank's process.
#[derive(Debug)]
pub(crate) struct ProcessResources {
    pub(crate) shared: Arc<Shared>,
    pub(crate) listener: Arc<tcp::Listener>,
    pub(crate) fast_network: Arc<FastNetwork>,
    /// The store that has the checkpoint from which the process starts, if there is one.
    pub(crate) source: Option<Arc<dyn CheckpointStore>>,
    /// The store to which it writes checkpoints.
    pub(crate) store: Arc<dyn CheckpointStore>,
    pub(crate) device: PreparedDevice,
    pub(crate) heap: Heap,
    pub(crate) is_on_gpu: bool,
    /// The server that replicates this process's state to standby processes.
    pub(crate) feed: Arc<FeedServer>,
    pub(crate) identity: FeedIdentity,
    /// The connections to the processes that this one replicates while it is on standby.
    pub(crate) feed_clients: Mutex<BTreeMap<ProcessId, Arc<FeedClient>>>,
    /// Present if the rank runs a program.
    pub(crate) link_monitor: Option<LinkMonitor>,
    pub(crate) fault_injector: Mutex<FaultInjector>,
}

/// Runs an engine task to completion on the current thread. No future in this process returns
/// `Pending`.
pub(crate) fn block_on<T>(task: impl Future<Output = T>) -> T {
    match pin!(task).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => {
            unreachable!("futures of a real process block instead of returning Pending")
        }
    }
}

impl RankProcess {
    pub(crate) fn new(inner: ProcessResources) -> Self {
        Self(Arc::new(inner))
    }

    fn source(&self) -> &dyn CheckpointStore {
        &**self.0.source.as_ref().unwrap_or(&self.0.store)
    }

    fn feed_clients(&self) -> MutexGuard<'_, BTreeMap<ProcessId, Arc<FeedClient>>> {
        self.0
            .feed_clients
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Process for RankProcess {
    type Links = WorldLinks;
    type Connector = WorldConnector;

    fn update<T>(&self, change: impl FnOnce(&mut Control<WorldLinks>) -> T) -> T {
        self.0.shared.update(change)
    }

    async fn wait<T>(&self, ready: impl FnMut(&mut Control<WorldLinks>) -> Option<T>) -> T {
        self.0.shared.wait(ready)
    }

    fn start(&self, task: Task<Self>) -> Result<(), RankError> {
        let process = self.clone();
        let name = task.name();
        let started = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || block_on(task.run(process)));
        let spawn_error =
            |error| RankError::Fault(format!("cannot spawn the {name} thread: {error}"));
        started.map(drop).map_err(spawn_error)
    }

    async fn reach(&self, point: LifecyclePoint) {
        if point == LifecyclePoint::Ready {
            memory::reset_peak();
            telemetry::export_prepare_span();
        }
        failpoints::hit_lifecycle(&self.0.shared, point);
    }

    fn now(&self) -> Duration {
        self.0.shared.now()
    }

    fn time(&self) -> f64 {
        UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
    }

    async fn wait_until<T>(
        &self,
        time: Duration,
        ready: impl FnMut(&mut Control<WorldLinks>) -> Option<T>,
    ) -> Option<T> {
        self.0.shared.wait_until(Some(time), ready)
    }

    fn connector(
        &self,
        assignment: &v1::Assignment,
        trainer: Option<&dyn Training>,
    ) -> Result<WorldConnector, RankError> {
        let inner = &*self.0;
        let token = token(assignment)?;
        Ok(WorldConnector {
            shared: Arc::clone(&inner.shared),
            listener: Arc::clone(&inner.listener),
            membership: membership(assignment),
            token,
            revoker: Revoker::default(),
            fast: FastConnector {
                network: Arc::clone(&inner.fast_network),
                revoker: Revoker::default(),
            },
            detect_timeout: Duration::from_millis(assignment.detect_ms.max(1)),
            timeout: Duration::from_millis(assignment.collective_timeout_ms),
            device: inner
                .device
                .connector(&inner.shared, trainer, assignment, token)?,
            link_monitor: inner.link_monitor.clone(),
            fingerprint: trainer
                .and_then(muster_trainer::TrainingState::as_program)
                .map(Program::fingerprint),
        })
    }

    fn feed<T>(&self, change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T) -> T {
        self.0.feed.update(change)
    }

    fn follow_peer(
        &self,
        process: ProcessId,
        address: &str,
        lengths: ExpectedLengths,
    ) -> Result<(), RankError> {
        let address = address.to_owned();
        let identity = self.0.identity;
        let client = FeedClient::start(process, address, identity, lengths, &self.0.shared);
        let client = client.map_err(|error| {
            RankError::Fault(format!(
                "cannot spawn a thread to follow the ranks: {error}"
            ))
        })?;
        self.feed_clients().insert(process, client);
        Ok(())
    }

    fn send_request(&self, process: ProcessId, request: FeedRequest) {
        let client = self.feed_clients().get(&process).cloned();
        if let Some(client) = client {
            client.send_request(request);
        }
    }

    fn unfollow_peer(&self, process: ProcessId) {
        let client = self.feed_clients().remove(&process);
        if let Some(client) = client {
            client.close();
        }
    }

    async fn read(&self, checkpoint: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        failpoints::hit(&self.0.shared, "read");
        self.source().read(checkpoint, file)
    }

    fn stream(&self, _: &v1::Manifest, file: &FileRef) -> Option<StreamedFile> {
        let stream = self.source().stream(file)?;
        failpoints::hit(&self.0.shared, "read");
        Some(stream)
    }

    fn is_wait_excused(&self, duration: Duration) -> bool {
        muster_program::skipping::is_wait_excused(duration)
    }

    fn uploads_checkpoints(&self) -> bool {
        self.0.store.is_slow()
    }

    async fn publish(
        &self,
        step: Step,
        content: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        self.0.store.publish(step, content, file)
    }

    fn waits_for_disk_space(&self) -> bool {
        // No other job needs the devices, and a second Ctrl-C ends the wait.
        crate::checkpoints::is_in_local_run()
    }

    fn stage(&self, file: &File<'_>) -> Option<Bytes> {
        let warn = |error: &std::io::Error| {
            log_warning!(Speed, %error, "cannot copy a checkpoint to the cache; training waits for its upload");
        };
        file.stage().inspect_err(warn).ok()
    }

    fn peak_memory_bytes(&self) -> u64 {
        memory::peak_bytes()
    }

    fn resources(&self) -> Resources {
        resources::from_free_memory(&(self.0.heap.free_memory)(self.0.is_on_gpu))
    }

    fn release_memory(&self) {
        (self.0.heap.release)();
    }

    fn on_step_computed(&self, record: &v1::StepRecord) {
        telemetry::export_step(record);
    }

    async fn exit(&self) -> Infallible {
        self.0.shared.exit_now()
    }

    fn inject_fault(&self, site: FaultSite<'_>) {
        if let FaultSite::Contribution {
            step,
            is_audited: true,
            values,
        } = site
        {
            let injector = self.0.fault_injector.lock();
            let mut injector = injector.unwrap_or_else(PoisonError::into_inner);
            if let Err(error) = injector.corrupt(step, values) {
                tracing::error!(%error, "cannot inject the fault");
            }
        }
    }
}
