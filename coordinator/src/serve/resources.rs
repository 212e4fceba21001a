//! Opens a coordinator's data directory, and rebuilds the state machine from it.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_cluster::job::is_url;
use muster_coordinator_core::consensus::{Recovered, ReplicaId};
use muster_coordinator_core::coordinator::{GENESIS_INDEX, Options as CoreOptions};
use muster_coordinator_core::{Coordinator, Snapshot};
use muster_security::{Connector, Keyring};
use tokio::sync::mpsc;

use crate::background_report::BackgroundReport;
use crate::bootstrap;
use crate::cleanup::Cleanup;
use crate::disk::Disk;
use crate::driver::Components;
use crate::error::Error;
use crate::event_files::{Compression, EventFiles, event_lengths};
use crate::in_use;
use crate::lazy_metrics_store::LazyMetricsStore;
use crate::logs::Logs;
use crate::operators::Storage;
use crate::options::Options;
use crate::peers::Peers;
use crate::snapshots::{self, Snapshotter};
use crate::store::thread::StoreThread;
use crate::store::{Store, StoreError};

/// The resources that are opened before the first connection is accepted.
pub(super) struct Resources {
    pub(super) components: Components,
    pub(super) storage: Storage,
    pub(super) metrics_store: LazyMetricsStore,
    /// The outputs that the state machine produced at startup.
    pub(super) initial_outputs: Vec<muster_coordinator_core::Output>,
}

/// Opens the data directory and builds the state machine from its contents.
pub(super) async fn open(
    options: &Options,
    address: SocketAddr,
    keyring: Option<Arc<Keyring>>,
    connector: &Connector,
    open_disk: impl FnOnce(&Path) -> io::Result<Disk>,
) -> Result<Resources, Error> {
    let data = std::path::absolute(&options.data).map_err(io_error(&options.data))?;
    bootstrap::check_first_start(options, connector, address, &data).await?;
    std::fs::create_dir_all(&data).map_err(io_error(&data))?;
    let checkpoints = checkpoint_location(options, &data)?;

    // Open the store first: its lock stops a second coordinator from touching anything else.
    let folder = data.join("log");
    let open_store = || async { Store::open(&folder) };
    let is_in_use = |error: &StoreError| matches!(error, StoreError::InUse { .. });
    let (mut store, recovered, meta) = in_use::retry(open_store, is_in_use).await?;
    let member = bootstrap::member_options(
        options,
        connector,
        address,
        &data,
        meta.cluster_id,
        &recovered,
    )
    .await?;
    crate::permissions::protect(&data).map_err(io_error(&data))?;
    let snapshot_folder = data.join("snapshots");
    snapshots::remove_unfinished(&snapshot_folder).map_err(io_error(&snapshot_folder))?;
    let recovered = write_genesis(&mut store, recovered, &member)?;
    let start = recovered.start.index;
    let has_snapshot = start > GENESIS_INDEX;
    let load = || snapshots::load(&snapshot_folder, start, &options.resolve_job);
    let snapshot = has_snapshot.then(load).transpose()?;

    let disk = open_disk(&data).map_err(io_error(&data))?;
    store.use_reserve(&disk);
    let (reports, receiver) = mpsc::unbounded_channel();
    let (event_files, logs, cleanup) =
        open_job_files(&data, start, snapshot.as_ref(), disk.clone(), &reports)?;
    let compression = Compression::default();
    compression.start(event_files.lengths());
    let core_options = CoreOptions {
        checkpoints: checkpoints.display().to_string(),
        ..member
    };
    let mut initial_outputs = Vec::new();
    let coordinator = Coordinator::new(core_options, recovered, snapshot, &mut initial_outputs);
    let coordinator = coordinator
        .map_err(|reason| Error::Recover {
            folder: folder.clone(),
            reason,
        })?
        .with_timeouts(options.timeouts);
    let report = reporter(&reports, BackgroundReport::Store);
    let store = StoreThread::spawn(store, report).map_err(io_error(&folder))?;
    let snapshotter = Snapshotter::spawn(
        snapshot_folder.clone(),
        event_files.clone(),
        disk.clone(),
        reporter(&reports, BackgroundReport::SnapshotWritten),
    );
    let snapshotter = snapshotter.map_err(io_error(&data))?;
    let storage = Storage {
        data,
        snapshots: snapshot_folder.clone(),
        syncs: store.syncs(),
        events_size: Arc::default(),
    };
    let metrics_store = LazyMetricsStore::open(storage.data.join("history"));
    let peers = Peers::new(
        reports,
        event_files.clone(),
        logs.clone(),
        snapshot_folder,
        Arc::clone(&options.resolve_job),
        connector.clone(),
    );
    let components = Components {
        coordinator,
        store,
        event_files,
        logs,
        cleanup,
        compression,
        disk,
        snapshotter,
        peers,
        keyring,
        reports: receiver,
    };
    Ok(Resources {
        components,
        storage,
        metrics_store,
        initial_outputs,
    })
}

/// Returns a callback that sends a background thread's results to the driver.
fn reporter<T>(
    reports: &mpsc::UnboundedSender<BackgroundReport>,
    wrap: fn(T) -> BackgroundReport,
) -> impl Fn(T) + use<T> {
    let reports = reports.clone();
    // The driver may have stopped.
    move |result| drop(reports.send(wrap(result)))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.to_owned();
    move |source| Error::Io { path, source }
}

/// Returns the absolute path or the URL for the checkpoints of jobs that specify none.
fn checkpoint_location(options: &Options, data: &Path) -> Result<PathBuf, Error> {
    let checkpoints = options.checkpoints.clone();
    let checkpoints = checkpoints.unwrap_or_else(|| data.join("checkpoints"));
    if checkpoints.to_str().is_some_and(is_url) {
        return Ok(checkpoints);
    }
    std::path::absolute(&checkpoints).map_err(io_error(&checkpoints))
}

/// Opens the jobs' event and log files. The Raft log begins after entry `start`, which `snapshot`
/// covers.
fn open_job_files(
    data: &Path,
    start: u64,
    snapshot: Option<&Snapshot>,
    disk: Disk,
    reports: &mpsc::UnboundedSender<BackgroundReport>,
) -> Result<(EventFiles, Logs, Cleanup), Error> {
    let lengths = snapshot.map(event_lengths).unwrap_or_default();
    let logs = data.join("logs");
    let events = data.join("events");
    crate::logs::rename_rotated_files(&logs, &events).map_err(io_error(&logs))?;
    let on_failure = reporter(reports, BackgroundReport::EventFilesFailed);
    let event_files = EventFiles::open(&events, start, lengths, disk, on_failure)?;
    let logs = Logs::open(&logs).map_err(io_error(&logs))?;
    let cleanup = Cleanup::default();
    if let Some(snapshot) = snapshot {
        for (key, _) in snapshot.event_bytes() {
            logs.set_key(&key);
        }
        cleanup.start(snapshot.removed_jobs());
    }
    Ok((event_files, logs, cleanup))
}

/// Initializes a founding member's log to start after entry 1. No log contains that entry, so every
/// member that joins later starts from a snapshot.
fn write_genesis(
    store: &mut Store,
    recovered: Recovered,
    member: &CoreOptions,
) -> Result<Recovered, StoreError> {
    let is_new = recovered == Recovered::default();
    let initial_members: Vec<ReplicaId> = member.initial_members.keys().copied().collect();
    if !is_new || initial_members.is_empty() {
        return Ok(recovered);
    }
    let genesis = Recovered::genesis(initial_members);
    store.append(&[], Some(genesis.hard_state), Some(&genesis.start))?;
    store.sync()?;
    Ok(genesis)
}
