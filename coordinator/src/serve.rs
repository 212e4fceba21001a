//! Coordinator startup and shutdown: opens the data directory, then runs the driver and the gRPC
//! services.

mod resources;
mod services;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_security::{Acceptor, Connector, Keyring};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;

use self::resources::Resources;
use self::services::Services;
use crate::access::{self, FoundingToken, Gate, Security, WithPath};
use crate::disk::Disk;
use crate::driver::Driver;
use crate::error::Error;
use crate::hooks::DeliveredUntil;
use crate::http2_guard::{self, AllowedUsers, RefusalCounter};
use crate::in_use::bind_when_free;
use crate::options::{DiskOptions, Options};
use crate::task;

/// Keepalive ping interval and timeout for idle clients. Pings are needed because a client whose
/// machine disappears never closes its connection.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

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
    options: Options,
    shutdown: CancellationToken,
    ready: impl FnOnce(SocketAddr, Option<Arc<Keyring>>),
) -> Result<(), Error> {
    let disk = DiskOptions::default();
    Box::pin(serve_with_disk(
        users, security, disk, options, shutdown, ready,
    ))
    .await
}

/// Like [`serve_with`], with options for the use of the disk.
///
/// # Errors
/// Returns an error in the same cases as [`serve_with`].
pub async fn serve_with_disk(
    users: AllowedUsers,
    security: Security,
    disk: DiskOptions,
    mut options: Options,
    shutdown: CancellationToken,
    ready: impl FnOnce(SocketAddr, Option<Arc<Keyring>>),
) -> Result<(), Error> {
    let (listener, address) = listen(options.listen).await?;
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
        .map_or_else(Connector::default, Connector::with_keyring);
    let connector = connector.allowing_plaintext(allows_plaintext);
    let acceptor = keyring.clone().map(Acceptor::for_grpc).transpose()?;
    // Without plaintext callers, the gate's refusal is the more useful one.
    let users = match keyring {
        Some(_) if !allows_plaintext => AllowedUsers::All,
        _ => users,
    };

    let open_disk = |data: &Path| Disk::open(data, disk.reserve_bytes, shutdown.clone());
    let Resources {
        components,
        storage,
        metrics_store,
        initial_outputs,
    } = resources::open(&options, address, keyring.clone(), &connector, open_disk).await?;
    // Dropping this set aborts its tasks.
    let mut tasks = JoinSet::new();
    let event_files = components.event_files.clone();
    let logs = components.logs.clone();
    let cleanup = &components.cleanup;
    tasks.spawn(task::boxed(cleanup.task(
        event_files.clone(),
        logs.clone(),
        metrics_store.clone(),
    )));
    if let Some(min_bytes) = disk.compress_from_bytes {
        tasks.spawn(task::boxed(
            components.compression.task(event_files.clone(), min_bytes),
        ));
    }
    let (finished_sender, finished_receiver) = mpsc::unbounded_channel();
    let (driver, handle) = Driver::new(components, finished_sender);
    let refusals = RefusalCounter::default();
    let gate = keyring.clone().map(|keyring| Gate {
        keyring,
        driver: handle.clone(),
        allows_plaintext,
        preshared: Arc::new(security.preshared),
    });
    let services = Services {
        options: &options,
        driver: handle.clone(),
        connector,
        event_files,
        logs,
        metrics_store,
        delivered: DeliveredUntil::open(&storage.data, !options.hooks.is_empty()),
        founding: FoundingToken::in_data(&storage.data),
        storage,
        gate: gate.clone(),
        refusals: refusals.clone(),
    };
    services.spawn_background_tasks(finished_receiver, &mut tasks);
    let routes = services.into_routes(&mut tasks)?;

    let incoming = http2_guard::admit(listener, refusals.clone(), users, acceptor);
    let intercept = move |request| access::intercept(gate.as_ref(), &refusals, request);
    let server = Server::builder()
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .layer(tower_layer::layer_fn(WithPath))
        .layer(InterceptorLayer::new(intercept))
        .add_routes(routes)
        .serve_with_incoming(incoming);
    let data = options.data.display();
    tracing::info!("the coordinator is listening on {address} and stores its data in {data}");
    ready(address, keyring);
    // Run the driver (the state machine's task) on the same thread pool as the services. When a
    // service wakes the driver, the driver then usually runs on that service's thread.
    let driver = task::spawn(driver.run(initial_outputs, handle, shutdown));
    let mut driver = AbortOnDropHandle::new(driver);
    // No graceful server shutdown: it would wait forever, because a worker's streams stay open
    // while it runs.
    tokio::select! {
        result = &mut driver => match result {
            Ok(result) => Ok(result?),
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Ok(()),
            },
        },
        result = server => Ok(result?),
    }
}

/// Binds a listener, and returns it with its actual address.
async fn listen(address: SocketAddr) -> Result<(TcpListener, SocketAddr), Error> {
    let to_error = |source| Error::Listen { address, source };
    let listener = bind_when_free(address).await.map_err(to_error)?;
    let bound = listener.local_addr().map_err(to_error)?;
    Ok((listener, bound))
}
