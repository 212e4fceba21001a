//! Coordinator startup and shutdown: opens the data directory, then runs the driver and the gRPC
//! services.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::job::is_url;
use muster_coordinator_core::Coordinator;
use muster_coordinator_core::consensus::{Recovered, ReplicaId};
use muster_coordinator_core::coordinator::{GENESIS_INDEX, Options as CoreOptions};
use muster_proto::v1::access_server::AccessServer;
use muster_proto::v1::clients_server::ClientsServer;
use muster_proto::v1::coordinators_server::CoordinatorsServer;
use muster_proto::v1::files_server::FilesServer;
use muster_proto::v1::operators_server::OperatorsServer;
use muster_proto::v1::workers_server::WorkersServer;
use muster_security::{Acceptor, Connector, Keyring};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::{self, AccessService, FoundingToken, Gate, Security, WithPath};
use crate::background_report::BackgroundReport;
use crate::bootstrap::{self, BootstrapError};
use crate::cleanup::Cleanup;
use crate::clients::ClientsService;
use crate::driver::{Components, Driver, DriverError};
use crate::driver_handle::Handle;
use crate::event_files::{EventFiles, EventFilesError, event_lengths};
use crate::hooks::{self, DeliveredUntil};
use crate::http2_guard::{self, AllowedUsers, RefusalCounter};
use crate::lazy_metrics_store::LazyMetricsStore;
use crate::logs::Logs;
use crate::machines;
use crate::operators::{OperatorsService, Storage};
use crate::options::{MAX_MESSAGE_BYTES, Options};
use crate::other_members::OtherMembers;
use crate::peers::{CoordinatorsService, Peers};
use crate::retention::Enforcer;
use crate::snapshots::{self, SnapshotError, Snapshotter};
use crate::store::thread::StoreThread;
use crate::store::{RECOVERY_HINT, Store, StoreError};
use crate::workers::WorkersService;

/// Keepalive ping interval and timeout for idle clients. Pings are needed because a client whose
/// machine disappears never closes its connection.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum size of a health check, which anyone may send.
const MAX_HEALTH_REQUEST_BYTES: usize = 1024;

/// The service name for gRPC health checks that succeed only on the leader.
const LEADER_SERVICE: &str = "leader";

/// An error that prevents a coordinator from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The coordinator cannot listen on the address.
    #[error(
        "cannot listen on {address}: {source}; is another coordinator running there? Choose another address with --listen, or with --port of `muster up`"
    )]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying IO error.
        source: io::Error,
    },
    /// The log cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The events cannot be read.
    #[error(transparent)]
    EventFiles(#[from] EventFilesError),
    /// A snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The options do not match the Raft group or the data directory.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The keys cannot be read, created or fetched.
    #[error(transparent)]
    Security(#[from] muster_security::Error),
    /// The log is inconsistent.
    #[error("{}: {reason}; {}", .folder.display(), RECOVERY_HINT)]
    Recover {
        /// The log store's directory.
        folder: PathBuf,
        /// The inconsistency that was found.
        reason: String,
    },
    /// The gRPC reflection service cannot be built.
    #[error("the protobuf descriptors for gRPC reflection are invalid: {0}")]
    Reflection(String),
    /// The driver stopped with an error.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The gRPC server failed.
    #[error("the server failed")]
    Server(#[from] tonic::transport::Error),
    /// An operating system call failed.
    #[error("{}: cannot access this path", .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The underlying IO error.
        source: io::Error,
    },
}

/// Runs a coordinator until `shutdown` is cancelled. On a loopback address, it serves only root and
/// the user who started it. `ready` is called with the bound address once connections are accepted.
///
/// # Errors
/// Returns an error if the coordinator cannot start or continue. No acknowledged write is lost.
pub async fn serve(
    options: Options,
    shutdown: CancellationToken,
    ready: impl FnOnce(SocketAddr),
) -> Result<(), Error> {
    serve_users(AllowedUsers::CurrentUser, options, shutdown, ready).await
}

/// Like [`serve`], but serves the given set of local users.
///
/// # Errors
/// Returns an error in the same cases as [`serve`].
pub async fn serve_users(
    users: AllowedUsers,
    options: Options,
    shutdown: CancellationToken,
    ready: impl FnOnce(SocketAddr),
) -> Result<(), Error> {
    let ready = |address, _| ready(address);
    serve_with(users, Security::default(), options, shutdown, ready).await
}

/// Like [`serve_users`], with security options. A secure coordinator serves every local user who
/// has a login. `ready` also receives the coordinator's keys, if it is secure.
///
/// # Errors
/// Returns an error in the same cases as [`serve`], and if the keys cannot be set up.
pub async fn serve_with(
    users: AllowedUsers,
    security: Security,
    mut options: Options,
    shutdown: CancellationToken,
    ready: impl FnOnce(SocketAddr, Option<Arc<Keyring>>),
) -> Result<(), Error> {
    let listen_error = |source| Error::Listen {
        address: options.listen,
        source,
    };
    let listener = TcpListener::bind(options.listen)
        .await
        .map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?;
    let preparing = async {
        access::formation::form(&mut options, &security.preshared, &listener, address).await?;
        access::setup::prepare(&options, &security, address).await
    };
    let Some(keyring) = shutdown.run_until_cancelled(Box::pin(preparing)).await else {
        return Ok(());
    };
    let keyring = keyring?;
    let allows_plaintext = security.allows_plaintext;
    let connector = keyring
        .clone()
        .map(Connector::with_keyring)
        .unwrap_or_default();
    let connector = connector.allowing_plaintext(allows_plaintext);
    let acceptor = keyring.clone().map(Acceptor::for_grpc).transpose()?;
    // Without plaintext callers, the gate's refusal is the more useful one.
    let users = match keyring {
        Some(_) if !allows_plaintext => AllowedUsers::All,
        _ => users,
    };

    let Resources {
        components,
        storage,
        metrics_store,
        initial_outputs,
    } = open(&options, address, keyring.clone(), &connector).await?;
    let (event_files, logs) = (components.event_files.clone(), components.logs.clone());
    let cleanup = &components.cleanup;
    let cleanup = cleanup.task(event_files.clone(), logs.clone(), metrics_store.clone());
    let _cleanup = AbortOnDrop(tokio::spawn(cleanup));
    let (finished_sender, finished_receiver) = mpsc::unbounded_channel();
    let (driver, handle) = Driver::new(components, finished_sender);
    let other_members = OtherMembers {
        driver: handle.clone(),
        connector: connector.clone(),
    };
    let _logs = AbortOnDrop(tokio::spawn(logs.replicate(other_members.clone())));
    let delivered = DeliveredUntil::open(&storage.data, !options.hooks.is_empty());
    let _hooks = (!options.hooks.is_empty()).then(|| {
        let (handle, files) = (handle.clone(), event_files.clone());
        let hooks = hooks::watch(
            options.hooks.clone(),
            handle,
            files,
            storage.data.clone(),
            delivered.clone(),
            finished_receiver,
        );
        AbortOnDrop(tokio::spawn(hooks))
    });
    let enforcer = Enforcer {
        driver: handle.clone(),
        event_files: event_files.clone(),
        logs: logs.clone(),
        delivered: (!options.hooks.is_empty()).then(|| delivered.clone()),
    };
    let _retention = AbortOnDrop(tokio::spawn(enforcer.run()));
    let refusals = RefusalCounter::default();
    let gate = keyring.clone().map(|keyring| Gate {
        keyring,
        driver: handle.clone(),
        allows_plaintext,
        preshared: Arc::new(security.preshared),
    });
    let founding = FoundingToken::in_data(&storage.data);
    let _keys = gate
        .clone()
        .map(|gate| AbortOnDrop(tokio::spawn(access::sync::run(gate, founding.clone()))));
    let access = AccessService::new(gate.clone(), founding, refusals.clone());
    let members = CoordinatorsService::new(
        handle.clone(),
        event_files.clone(),
        logs.clone(),
        storage.snapshots.clone(),
        Arc::clone(&options.resolve_job),
    );
    let workers = WorkersService::new(handle.clone(), logs.clone(), refusals.clone(), gate.clone());
    let (files, file_tasks) = crate::files::open(
        &storage.data,
        handle.clone(),
        connector.clone(),
        logs.clone(),
    );
    let _file_tasks = AbortOnDrop(tokio::spawn(file_tasks));
    let clients = ClientsService {
        driver: handle.clone(),
        event_files: event_files.clone(),
        logs,
        records: files.records(),
        resolve_job: Arc::clone(&options.resolve_job),
        metrics_store: metrics_store.clone(),
        delivered: delivered.clone(),
        gate: gate.clone(),
    };
    let sampler = machines::sample(metrics_store, other_members, delivered);
    let _sampler = AbortOnDrop(tokio::spawn(sampler));
    let operators =
        OperatorsService::new(handle.clone(), event_files, storage, options.hooks.clone());
    let (health_reporter, health_service) = tonic_health::server::health_reporter();
    let _health = AbortOnDrop(tokio::spawn(report_leader_health(
        health_reporter,
        handle.clone(),
    )));
    let reflection_builder = || {
        let builder = tonic_reflection::server::Builder::configure();
        let builder = builder.register_encoded_file_descriptor_set(muster_proto::DESCRIPTORS);
        builder.register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let reflection_error =
        |error: tonic_reflection::server::Error| Error::Reflection(error.to_string());
    let reflection = reflection_builder().build_v1().map_err(reflection_error)?;
    // Most clients try the v1alpha reflection API first.
    let reflection_v1alpha = reflection_builder()
        .build_v1alpha()
        .map_err(reflection_error)?;
    let incoming = http2_guard::admit(listener, refusals.clone(), users, acceptor);
    let intercept = move |request| access::intercept(gate.as_ref(), &refusals, request);
    let server = Server::builder()
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .layer(tower_layer::layer_fn(WithPath))
        .layer(InterceptorLayer::new(intercept))
        .add_service(
            AccessServer::new(access).max_decoding_message_size(AccessService::MAX_REQUEST_BYTES),
        )
        .add_service(CoordinatorsServer::new(members).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(WorkersServer::new(workers).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ClientsServer::new(clients).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(FilesServer::new(files).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(OperatorsServer::new(operators))
        .add_service(health_service.max_decoding_message_size(MAX_HEALTH_REQUEST_BYTES))
        .add_service(reflection)
        .add_service(reflection_v1alpha)
        .serve_with_incoming(incoming);
    let data = options.data.display();
    tracing::info!("the coordinator is listening on {address} and stores its data in {data}");
    ready(address, keyring);
    // Run the driver (the state machine's task) on the same thread pool as the services. When a
    // service wakes the driver, the driver then usually runs on that service's thread.
    let mut driver = AbortOnDrop(tokio::spawn(driver.run(initial_outputs, handle, shutdown)));
    // No graceful server shutdown: it would wait forever, because a worker's streams stay open
    // while it runs.
    tokio::select! {
        result = &mut driver.0 => match result {
            Ok(result) => Ok(result?),
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Ok(()),
            },
        },
        result = server => Ok(result?),
    }
}

/// Keeps the `leader` health check status in sync with this coordinator's leadership.
async fn report_leader_health(health_reporter: HealthReporter, driver: Handle) {
    let mut leadership = driver.leadership();
    loop {
        let is_leader = leadership.borrow_and_update().is_leader;
        let status = if is_leader {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        health_reporter
            .set_service_status(LEADER_SERVICE, status)
            .await;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// A task that is aborted when its handle is dropped.
struct AbortOnDrop<T>(tokio::task::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The resources that are opened before the first connection is accepted.
struct Resources {
    components: Components,
    storage: Storage,
    metrics_store: LazyMetricsStore,
    /// The outputs that the state machine produced at startup.
    initial_outputs: Vec<muster_coordinator_core::Output>,
}

/// Opens the data directory and builds the state machine from its contents.
async fn open(
    options: &Options,
    address: SocketAddr,
    keyring: Option<Arc<Keyring>>,
    connector: &Connector,
) -> Result<Resources, Error> {
    let io_error = |path: &Path| {
        let path = path.to_owned();
        move |source| Error::Io { path, source }
    };
    let data = std::path::absolute(&options.data).map_err(io_error(&options.data))?;
    bootstrap::check_first_start(options, connector, address, &data).await?;
    std::fs::create_dir_all(&data).map_err(io_error(&data))?;
    let checkpoints = options.checkpoints.clone();
    let checkpoints = checkpoints.unwrap_or_else(|| data.join("checkpoints"));
    let checkpoints = match checkpoints.to_str().is_some_and(is_url) {
        true => checkpoints,
        false => std::path::absolute(&checkpoints).map_err(io_error(&checkpoints))?,
    };

    // Open the store first: its lock stops a second coordinator from touching anything else.
    let folder = data.join("log");
    let (mut store, recovered, meta) = Store::open(&folder)?;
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
    let snapshot = has_snapshot.then(load);
    let snapshot = snapshot.transpose()?;
    let lengths = snapshot.as_ref().map(event_lengths).unwrap_or_default();

    let (reports, receiver) = mpsc::unbounded_channel();
    // Send errors are ignored below, because the driver may have stopped.
    let failure_reports = reports.clone();
    let (logs, events) = (data.join("logs"), data.join("events"));
    crate::logs::rename_rotated_files(&logs, &events).map_err(io_error(&logs))?;
    let event_files = EventFiles::open(&events, start, lengths, move |error| {
        let _ = failure_reports.send(BackgroundReport::EventFilesFailed(error));
    })?;
    let logs = Logs::open(&logs).map_err(io_error(&logs))?;
    let cleanup = Cleanup::default();
    if let Some(snapshot) = &snapshot {
        for (key, _) in snapshot.event_bytes() {
            logs.set_key(&key);
        }
        cleanup.start(snapshot.removed_jobs());
    }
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
    let store_reports = reports.clone();
    let report = move |report| {
        let _ = store_reports.send(BackgroundReport::Store(report));
    };
    let store = StoreThread::spawn(store, report).map_err(io_error(&folder))?;
    let snapshot_reports = reports.clone();
    let on_written = move |result| {
        let _ = snapshot_reports.send(BackgroundReport::SnapshotWritten(result));
    };
    let snapshotter = Snapshotter::spawn(snapshot_folder.clone(), event_files.clone(), on_written);
    let snapshotter = snapshotter.map_err(io_error(&data))?;
    let storage = Storage {
        data,
        snapshots: snapshot_folder.clone(),
        syncs: store.syncs(),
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
