//! Worker startup: locks the state directory, claims the GPUs, takes over from an earlier daemon,
//! and finds this machine's address.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use muster_cluster::text::format_count;
use muster_proto::v1;
use tokio::net::TcpListener;

use crate::child::LaunchOptions;
use crate::devices::{self, Claims, Driver, Gpu, Inventory};
use crate::error::Error;
use crate::host::{self, HostOptions};
use crate::identity::IdentitySource;
use crate::isolation::Isolation;
use crate::leftovers::Leftovers;
use crate::limits::{BaseGroup, Limiter};
use crate::members::Members;
use crate::memory::Memory;
use crate::options::Options;
use crate::probe::{ProbeResult, parse_shared, probe};
use crate::process_handle::ProcessHandle;
use crate::registry::{Entry, ProcessRegistry};
use crate::shared_work;
use crate::shutdown::Shutdown;
use crate::state_folder::{Incarnation, StateFolder};
use crate::takeover::{Takeover, TakeoverInputs};

/// The resources and settings that a worker's tasks need.
pub(crate) struct Prepared {
    pub(crate) folder: StateFolder,
    /// Keeps other workers from offering the same GPUs, until it is dropped.
    pub(crate) gpu_claims: Claims,
    pub(crate) identity: IdentitySource,
    pub(crate) members: Arc<Members>,
    /// The socket to which ranks connect.
    pub(crate) listener: TcpListener,
    pub(crate) listener_address: SocketAddr,
    pub(crate) host_options: HostOptions,
    pub(crate) worker: v1::RegisterWorker,
    pub(crate) launch: LaunchOptions,
    /// The index and UUID of each offered GPU.
    pub(crate) gpus: Vec<(u32, String)>,
    /// The processes of the previous daemon. Those without a handle have exited.
    pub(crate) adopted: Vec<(Entry, Option<ProcessHandle>)>,
}

/// Prepares a worker. Returns `None` if a shutdown is requested while the worker waits for this
/// machine to get an address.
pub(crate) async fn prepare(
    options: &Options,
    shutdown: &Shutdown,
) -> Result<Option<Prepared>, Error> {
    let (folder, identity, isolation) = open_state_folder(options).await?;
    shared_work::prepare(&isolation);
    let members = Members::load(options.join.clone(), folder.path());
    let shared_probe = options.shared_probe.as_deref().and_then(parse_shared);
    let ProbeResult { class, libraries } = match shared_probe {
        Some(result) => result,
        None => probe(&options.program).await?,
    };
    let offer = claim_gpus(options)?;
    let listening = listen_for_ranks().await;
    let (listener, listener_address) = listening.map_err(Error::io("cannot listen for ranks"))?;
    let state_error = || Error::state_folder(&options.state);
    let base_group = BaseGroup::new(options.cgroup.as_deref()).map_err(Error::Cgroup)?;
    let limiter = Limiter::new(base_group, options.exits_on_stdin_close);
    let inherited = take_over(&folder, &class, &limiter)
        .await
        .map_err(state_error())?;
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
        () = shutdown.graceful.cancelled(), if previous.is_none() => return Ok(None),
        result = host::find(&host_options, previous) => result.map_err(|reason| host_error(options, reason))?,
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
        capacity: Some(capacity(options)),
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
        interface: options.interface.clone(),
        threads: options
            .threads
            .unwrap_or_else(|| cores_per_rank(options.devices)),
        inherits_stdin: options.exits_on_stdin_close,
        orphan_timeout: options.orphan_timeout,
        gpus: offer.uuids,
        gpus_by_bus: offer.uuids_by_bus,
        gpu_set: offer.accessible_set,
        shares_gpus: options.shares_gpus,
        logs: folder.logs(),
        registry: inherited.registry,
        limiter,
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
    Ok(Some(Prepared {
        folder,
        gpu_claims: offer.claims,
        identity,
        members,
        listener,
        listener_address,
        host_options,
        worker,
        launch,
        gpus: gpus.collect(),
        adopted: inherited.adopted,
    }))
}

/// Creates and locks the state directory, and chooses the accounts under which jobs run.
async fn open_state_folder(
    options: &Options,
) -> Result<(StateFolder, IdentitySource, Isolation), Error> {
    let path = &options.state;
    StateFolder::create(path).map_err(Error::state_folder(path))?;
    // Check who can change the directory before writing to any file in it.
    let identity = IdentitySource::new(options);
    let isolation = Isolation::new(options.run_as.as_ref(), identity.is_secure(), path);
    let isolation = isolation.map_err(Error::RunAs)?;
    match StateFolder::open(path).await {
        Ok(folder) => Ok((folder, identity, isolation)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(Error::InUse {
            folder: path.clone(),
            reason: error.to_string(),
        }),
        Err(error) => Err(Error::state_folder(path)(error)),
    }
}

async fn listen_for_ranks() -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Attributes a failure to find this machine's address to the option that the user should change.
fn host_error(options: &Options, reason: String) -> Error {
    if options.host.is_none() && options.interface.is_some() {
        Error::Interface(reason)
    } else {
        Error::Host(reason)
    }
}

/// The GPUs that a worker offers.
#[derive(Default)]
struct GpuOffer {
    /// The GPUs with their indices.
    gpus: Vec<(u32, Gpu)>,
    driver: Option<Driver>,
    /// The UUIDs of all GPUs visible to this worker, by index.
    uuids: Vec<String>,
    /// The UUIDs of all GPUs that the worker can open, whatever its variables hide.
    uuids_by_bus: Vec<String>,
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
        let claimed = if options.shares_gpus {
            Ok(())
        } else {
            offer.claims.add(index, &gpu)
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
    offer.uuids_by_bus = Vec::from_iter(inventory.all.iter().map(|gpu| gpu.uuid.clone()));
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
async fn take_over(
    folder: &StateFolder,
    class: &v1::NumericsClass,
    limiter: &Limiter,
) -> io::Result<Inherited> {
    let registry = Arc::new(ProcessRegistry::load(&folder.ranks())?);
    let entries = registry.entries().into_iter().map(|entry| {
        let handle = entry.open()?;
        Ok((entry, handle))
    });
    let adopted: Vec<(Entry, Option<ProcessHandle>)> = entries.collect::<io::Result<_>>()?;
    limiter.remove_abandoned(|folder| {
        let mut groups = adopted.iter().filter_map(|(entry, _)| entry.group.as_ref());
        groups.any(|group| group.folders().contains(folder))
    });
    let running = || adopted.iter().filter_map(|(_, handle)| handle.as_ref());
    let incarnation = folder.incarnation();
    let inputs = TakeoverInputs {
        incarnation: incarnation.as_ref(),
        num_running: running().count(),
        class: &class.clone().into(),
    };
    let ranks = format_count(inputs.num_running as u64, "rank");
    let takeover = Takeover::decide(inputs);
    let since_epoch = UNIX_EPOCH.elapsed().unwrap_or_default();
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
    for Entry {
        key, token, group, ..
    } in registry.entries()
    {
        if let Some(group) = group {
            limiter.remove(group);
        }
        let leftovers = Leftovers::new(&key, token, &folder.logs());
        crate::task::spawn_blocking(move || leftovers.kill()).await?;
    }
    limiter.finish().await;
    registry.retain(|_| false);
    Ok(Inherited {
        registry,
        incarnation: None,
        next_incarnation,
        adopted: Vec::new(),
    })
}

/// Returns the CPUs and memory that jobs can request on this worker.
fn capacity(options: &Options) -> v1::Capacity {
    let total_bytes = Memory::of_this_process().total_bytes.unwrap_or_default();
    v1::Capacity {
        millicpus: options.millicpus.unwrap_or(cores_per_rank(1) as u64 * 1000),
        memory_bytes: options.memory_bytes.unwrap_or(total_bytes),
    }
}

/// Returns the number of cores that each of `devices` ranks may use.
fn cores_per_rank(devices: u32) -> usize {
    let num_cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (num_cores / devices.max(1) as usize).max(1)
}
