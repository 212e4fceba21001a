//! The worker's entry point: startup, takeover from an earlier daemon, and shutdown.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

use muster_cluster::text::format_count;
use muster_proto::leader::LeaderResolver;
use muster_proto::v1;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::child::LaunchOptions;
use crate::devices::{self, Claims, Driver, Gpu, Inventory};
use crate::error::Error;
use crate::event_loop::EventLoop;
use crate::files::Files;
use crate::host::HostOptions;
use crate::identity::IdentitySource;
use crate::isolation::Isolation;
use crate::leftovers::Leftovers;
use crate::machine::UsageReporter;
use crate::members::Members;
use crate::options::Options;
use crate::probe::{ProbeResult, probe};
use crate::process_handle::ProcessHandle;
use crate::registry::{Entry, ProcessRegistry};
use crate::shutdown::Shutdown;
use crate::state_folder::{Incarnation, StateFolder};
use crate::takeover::{Takeover, TakeoverInputs};
use crate::task_event::TaskEvent;
use crate::{coordinator_link, host, rank_listener, shared_work};

/// Runs a worker until `shutdown` or until the coordinator rejects it. All of its ranks have exited
/// when this returns; in a graceful shutdown, each rank exits only once it can do so without losing
/// a step. If the worker process dies instead, its ranks keep running, and the next daemon with the
/// same state directory adopts them.
///
/// # Errors
/// Returns an error if the worker cannot start or is rejected.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), Error> {
    let resolver = LeaderResolver::new(options.join.clone()).map_err(Error::BadAddress)?;
    let state = options.state.display();
    StateFolder::create(&options.state).map_err(|source| Error::Io {
        context: format!("cannot use {state}"),
        source,
    })?;
    // Check who can change the directory before writing to any file in it.
    let identity = IdentitySource::new(&options);
    let isolation = Isolation::new(
        options.run_as.as_ref(),
        identity.is_secure(),
        &options.state,
    );
    let isolation = isolation.map_err(Error::RunAs)?;
    let folder = StateFolder::open(&options.state)
        .await
        .map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => Error::InUse {
                folder: options.state.clone(),
                reason: error.to_string(),
            },
            _ => Error::Io {
                context: format!("cannot use {state}"),
                source: error,
            },
        })?;
    shared_work::prepare(&isolation);
    let members = Members::load(options.join.clone(), folder.path());
    let ProbeResult { class, libraries } = probe(&options.program).await?;
    let offer = claim_gpus(&options)?;
    let io_error = |context: &str| {
        let context = context.to_owned();
        move |source| Error::Io { context, source }
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .map_err(io_error("cannot listen for ranks"))?;
    let address: SocketAddr = listener
        .local_addr()
        .map_err(io_error("cannot listen for ranks"))?;
    let state_error = || io_error(&format!("cannot use {state}"));
    let inherited = take_over(&folder, &class).await.map_err(state_error())?;
    let incarnation = inherited.incarnation.as_ref();
    let previous = incarnation.and_then(|incarnation| incarnation.host);
    let host_options = HostOptions {
        configured: options.host.clone(),
        interface: options.interface.clone(),
        join: members.candidates(),
    };
    let host = tokio::select! {
        // If an earlier daemon recorded an address, do not exit yet: its ranks may need a graceful
        // shutdown. The lookup is quick in that case.
        () = shutdown.graceful.cancelled(), if previous.is_none() => return Ok(()),
        result = host::find(&host_options, previous) => result.map_err(if options.host.is_none() && options.interface.is_some() { Error::Interface } else { Error::Host })?,
    };
    let incarnation = match inherited.incarnation {
        Some(incarnation) => incarnation,
        None => {
            let incarnation = Incarnation {
                number: inherited.next_incarnation,
                class: class.clone(),
                host: Some(host),
            };
            incarnation.write(folder.path()).map_err(state_error())?;
            incarnation
        }
    };

    let worker = v1::RegisterWorker {
        worker: options.name.clone(),
        incarnation: incarnation.number,
        num_devices: options.devices,
        gpus: devices::gpus_to_proto(&offer.gpus, offer.driver.as_ref(), &class.build),
        class: Some(class),
        host: host.to_string(),
        only_owner: isolation.only_owner(),
        labels: options.labels.clone(),
    };
    let launch = LaunchOptions {
        program: options.program.clone(),
        rank_listener: folder.rank_listener(),
        host,
        threads: options
            .threads
            .unwrap_or_else(|| cores_per_rank(options.devices)),
        inherits_stdin: options.exits_on_stdin_close,
        orphan_timeout: options.orphan_timeout,
        gpus: offer.uuids,
        gpu_set: offer.accessible_set,
        shares_gpus: options.shares_gpus,
        logs: folder.logs(),
        registry: inherited.registry,
        state_folder: folder.path().to_owned(),
        libraries,
        cluster_id: tokio::sync::watch::Sender::default(),
        // Every local user can write to the checkpoint directory of a secure cluster.
        has_private_checkpoints: isolation != Isolation::None
            || identity.is_secure() && !options.exits_on_stdin_close,
        isolation,
    };
    tracing::info!(
        "worker {} offers {} and {} at {host}",
        options.name,
        format_count(options.devices.into(), "CPU slot"),
        format_count(offer.gpus.len() as u64, "GPU"),
    );
    let gpus = offer.gpus.into_iter().map(|(index, gpu)| (index, gpu.uuid));
    let gpus: Vec<(u32, String)> = gpus.collect();
    let machine = options.machine.clone();
    let machine = UsageReporter::start(machine, folder.path().to_owned(), gpus.clone())
        .map_err(io_error("cannot monitor this machine's utilization"))?;
    let (events, receiver) = mpsc::unbounded_channel();
    let health_events = events.clone();
    let report_faults = move |faults: Vec<(u32, String)>| {
        for (index, fault) in faults {
            let _ = health_events.send(TaskEvent::GpuFault { index, fault });
        }
        !health_events.is_closed()
    };
    devices::watch_health(gpus, report_faults).map_err(io_error("cannot monitor the GPUs"))?;
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    let files = Files::new(
        &options,
        resolver.clone(),
        Arc::clone(&members),
        launch.clone(),
    );
    let (file_requests, file_request_receiver) = mpsc::unbounded_channel();
    let mut event_loop = EventLoop::new(worker, launch, machine, events.clone());
    for (entry, handle) in inherited.adopted {
        event_loop.adopt(entry, handle);
    }
    let ready_to_register = event_loop.ready_to_register();
    tokio::spawn(rank_listener::accept(
        listener,
        events.clone(),
        file_requests,
        cancel.clone(),
    ));
    folder
        .publish_rank_listener(address)
        .map_err(io_error(&format!("cannot use {state}")))?;
    let join = options.join.clone();
    let (served_files, file_host) = (Arc::clone(&files), host_options.clone());
    tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
        let connector = identity.connector(&events).await;
        let renewing = connector.clone().keep_renewing(join);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(renewing));
        let serving = served_files.run(connector.clone(), file_host, file_request_receiver);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(serving));
        ready_to_register.cancelled().await;
        coordinator_link::maintain_connection(
            resolver,
            members,
            connector,
            host_options,
            events,
            cancel,
        )
        .await;
    }));
    let immediate = shutdown.immediate.clone();
    event_loop.run(receiver, shutdown).await?;
    immediate.run_until_cancelled(files.hand_over()).await;
    Ok(())
}

/// The GPUs that a worker offers.
#[derive(Default)]
struct GpuOffer {
    /// The GPUs with their indices.
    gpus: Vec<(u32, Gpu)>,
    driver: Option<Driver>,
    /// The UUIDs of all GPUs visible to this worker, by index.
    uuids: Vec<String>,
    /// A name for the set of GPUs that this worker can open.
    accessible_set: String,
    /// Keeps other workers on this machine from offering the same GPUs.
    claims: Claims,
}

/// Finds and claims the GPUs to offer. If there are none, logs the reason once.
fn claim_gpus(options: &Options) -> Result<GpuOffer, Error> {
    let mut offer = GpuOffer::default();
    if options.gpus == devices::GpuChoice::None {
        return Ok(offer);
    }
    let inventory = Inventory::of_this_machine();
    let offered = devices::offered_gpus(&inventory, &options.gpus).map_err(Error::Gpus)?;
    if let Some(reason) = &inventory.unavailable_reason {
        tracing::info!("offering no GPUs: {reason}");
    }
    for (index, gpu) in offered {
        // Either all workers on the machine are configured to share GPUs, or none is.
        let claimed = match options.shares_gpus {
            true => Ok(()),
            false => offer.claims.add(index, &gpu),
        };
        match claimed {
            Ok(()) => {
                tracing::info!("offering GPU {index}, {} ({})", gpu.name, gpu.uuid);
                offer.gpus.push((index, gpu));
            }
            // With `--gpus all`, offer the GPUs that are still unclaimed.
            Err(reason) if options.gpus == devices::GpuChoice::All => {
                tracing::warn!("not offering every GPU: {reason}");
            }
            Err(reason) => return Err(Error::Gpus(reason)),
        }
    }
    offer.uuids = devices::uuids_by_index(&inventory);
    offer.accessible_set = devices::accessible_set(&inventory);
    offer.driver = inventory.driver;
    Ok(offer)
}

/// The state that a daemon inherits from its predecessor.
struct Inherited {
    registry: Arc<ProcessRegistry>,
    /// The incarnation (numbered run of the worker) to continue, or `None` to start a new one.
    incarnation: Option<Incarnation>,
    /// The number for a new incarnation: higher than any recorded here, even if the clock went
    /// back.
    next_incarnation: u64,
    /// The processes of the continued incarnation. Those without a handle have exited.
    adopted: Vec<(Entry, Option<ProcessHandle>)>,
}

/// Takes over from the previous daemon. `class` is the numerics class (the build and hardware
/// properties that affect results) of new ranks. If possible, continues its incarnation and adopts
/// its processes. Otherwise kills the processes, waits for them to exit and starts a new
/// incarnation.
async fn take_over(folder: &StateFolder, class: &v1::NumericsClass) -> io::Result<Inherited> {
    let registry = Arc::new(ProcessRegistry::load(&folder.ranks())?);
    let entries = registry.entries().into_iter().map(|entry| {
        let handle = entry.open()?;
        Ok((entry, handle))
    });
    let adopted: Vec<(Entry, Option<ProcessHandle>)> = entries.collect::<io::Result<_>>()?;
    let running = || adopted.iter().filter_map(|(_, handle)| handle.as_ref());
    let incarnation = folder.incarnation();
    let inputs = TakeoverInputs {
        incarnation: incarnation.as_ref(),
        num_running: running().count(),
        class: &class.clone().into(),
    };
    let ranks = format_count(inputs.num_running as u64, "rank");
    let takeover = Takeover::decide(inputs);
    let since_epoch = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let now_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    let last = incarnation.as_ref().map_or(0, |last| last.number);
    let next_incarnation = now_ms.max(last.saturating_add(1));
    match takeover {
        Takeover::Continue => {
            tracing::info!("adopting {ranks} still running from the previous daemon");
            return Ok(Inherited {
                registry,
                incarnation,
                next_incarnation,
                adopted,
            });
        }
        Takeover::NewIncarnation {
            abandon_reason: Some(reason),
        } => tracing::warn!("killing {ranks} left by the previous daemon: {reason}"),
        Takeover::NewIncarnation {
            abandon_reason: None,
        } => {}
    }
    for handle in running() {
        if !handle.kill_and_wait().await {
            let message = format!("process {} did not exit after it was killed", handle.pid());
            return Err(io::Error::other(message));
        }
    }
    for Entry { key, token, .. } in registry.entries() {
        let leftovers = Leftovers::new(&key, token, &folder.logs());
        tokio::task::spawn_blocking(move || leftovers.kill()).await?;
    }
    registry.retain(|_| false);
    Ok(Inherited {
        registry,
        incarnation: None,
        next_incarnation,
        adopted: Vec::new(),
    })
}

/// Returns the number of cores that each of `devices` ranks may use.
fn cores_per_rank(devices: u32) -> usize {
    let num_cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (num_cores / devices.max(1) as usize).max(1)
}
