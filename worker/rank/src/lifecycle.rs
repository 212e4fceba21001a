//! Sets up a rank's resources on this machine and runs the engine with them.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_cluster::device::NumericsClass;
use muster_cluster::job::{JobKind, JobSpec};
use muster_collective::tcp::{Credentials, Token};
use muster_program::jobs::ProgramSpec;
use muster_proto::v1;
use muster_rank_engine::{Job as EngineJob, RankError, groups};
use muster_trainer::recipe::Recipe;

use crate::checkpoints::{self, CheckpointStore};
use crate::code::{self, PrivateFolder};
use crate::devices::PreparedDevice;
use crate::environment;
use crate::fast_network::{self, FastNetwork};
use crate::fault_injection::FaultInjector;
use crate::feed::{FeedIdentity, FeedServer};
use crate::image;
use crate::inputs;
use crate::link_monitor::LinkMonitor;
use crate::prepare::{
    Build, Job, attach_program, build_member, build_model, parse_job, start_program,
};
use crate::program;
use crate::rank_process::{ProcessResources, RankProcess, block_on};
use crate::resources::Heap;
use crate::settings_request;
use crate::shared::Shared;
use crate::telemetry;
use crate::transport::{cannot_listen, listen};
use crate::wrong_kind::KindWatcher;

/// Runs a rank until the coordinator orders it to exit.
pub(crate) fn run_lifecycle(
    shared: &Arc<Shared>,
    assignment: &v1::Assignment,
    store: Arc<dyn CheckpointStore>,
    (build, heap): (Build, Heap),
    class: &NumericsClass,
    host: IpAddr,
) -> Result<(), RankError> {
    telemetry::begin(assignment);
    let (spec, job) = parse_job(assignment, class)?;
    let rank = Rank {
        shared,
        store,
        build,
        heap,
        class,
        host,
    };
    let mut program = match job {
        Job::Model(recipe) => return rank.run_built_in(assignment, spec, recipe),
        Job::Program(program) => program,
    };
    // The submitted files stay in the cache while this value exists.
    let code = code::prepare(shared, assignment, &spec, &mut program)?;
    environment::activate(&mut program, &code.source_dir, assignment)?;
    image::activate(Some(shared), &mut program, assignment)?;
    let folder = code.private_folder.as_ref();
    match spec.kind() {
        JobKind::Script => {
            let _watcher = KindWatcher::start(shared, assignment, &mut program);
            program::run_lifecycle(shared, assignment, spec, program, folder, host)
        }
        JobKind::Groups => rank.run_group_member(assignment, spec, program, folder),
        JobKind::Run | JobKind::BuiltIn => rank.run_program(assignment, spec, program, folder),
    }
}

/// The resources of a rank that holds training state, unlike that of a script.
struct Rank<'a> {
    shared: &'a Arc<Shared>,
    store: Arc<dyn CheckpointStore>,
    build: Build,
    heap: Heap,
    class: &'a NumericsClass,
    host: IpAddr,
}

/// The resources that differ between a built-in model and a program.
struct Equipment {
    device: PreparedDevice,
    /// Whether the rank's own process computes on a GPU.
    is_on_gpu: bool,
    link_monitor: Option<LinkMonitor>,
    /// This machine's address on the network that the program has chosen for its own traffic.
    fast_host: Option<IpAddr>,
}

impl Rank<'_> {
    fn run_built_in(
        self,
        assignment: &v1::Assignment,
        spec: JobSpec,
        mut recipe: Recipe,
    ) -> Result<(), RankError> {
        self.prepare_checkpoints(assignment)?;
        let _samples = inputs::locate(self.shared, assignment, &spec, &mut recipe)?;
        if assignment.cuda.is_some() && spec.workers.partition.is_partitioned() {
            // The first measurement must precede this process's own allocations on the GPU.
            (self.heap.free_memory)(true);
        }
        let job = (&spec, Some(&recipe));
        let equipment = Equipment {
            device: PreparedDevice::new(assignment, self.build, self.class, self.host, job)?,
            is_on_gpu: assignment.cuda.is_some(),
            link_monitor: None,
            fast_host: None,
        };
        let (train, trainer) = build_model(assignment, self.build, &spec, &recipe)?;
        let job = EngineJob {
            spec,
            train,
            trainer,
        };
        self.run_engine(assignment, job, equipment)
    }

    fn run_program(
        self,
        assignment: &v1::Assignment,
        mut spec: JobSpec,
        mut program: ProgramSpec,
        folder: Option<&PrivateFolder>,
    ) -> Result<(), RankError> {
        let shared = self.shared;
        let equipment = self.prepare_program(assignment, &spec, &program, folder)?;
        let mut hang_limit = program.hang_policy.hang_limit();
        let watcher = KindWatcher::start(shared, assignment, &mut program);
        let started = start_program(assignment, &spec, program)?;
        drop(watcher);
        if let Some(started) = &started {
            hang_limit = hang_limit.max(started.collective_timeout());
        }
        shared.update(|control| control.set_min_hang_limit(hang_limit));
        let configured = settings_request::negotiate(shared, assignment, &spec, started.as_ref())?;
        if let Some(assignment) = &configured {
            (spec, _) = parse_job(assignment, self.class)?;
        }
        let (train, trainer) = attach_program(started, &spec, self.host)?;
        let job = EngineJob {
            spec,
            train,
            trainer,
        };
        self.run_engine(configured.as_ref().unwrap_or(assignment), job, equipment)
    }

    fn run_group_member(
        self,
        assignment: &v1::Assignment,
        spec: JobSpec,
        program: ProgramSpec,
        folder: Option<&PrivateFolder>,
    ) -> Result<(), RankError> {
        let equipment = self.prepare_program(assignment, &spec, &program, folder)?;
        let hang_limit = program.hang_policy.hang_limit();
        let shared = Arc::clone(self.shared);
        shared.update(|control| control.set_min_hang_limit(hang_limit));
        let wake = move || shared.wake_all();
        let member = Box::new(build_member(assignment, &spec, program, self.host, wake)?);
        let (process, ready) = self.open_process(assignment, &spec, equipment, 0)?;
        block_on(groups::run_lifecycle(
            process, spec, member, assignment, ready,
        ))
    }

    fn prepare_checkpoints(&self, assignment: &v1::Assignment) -> Result<(), RankError> {
        let prepared = self.store.prepare(assignment);
        prepared.map_err(RankError::HostUnusable)?;
        checkpoints::report_newer(self.shared, &*self.store, assignment);
        Ok(())
    }

    fn prepare_program(
        &self,
        assignment: &v1::Assignment,
        spec: &JobSpec,
        program: &ProgramSpec,
        folder: Option<&PrivateFolder>,
    ) -> Result<Equipment, RankError> {
        if let Some(folder) = folder {
            folder.begin_world(self.shared, assignment)?;
        }
        self.prepare_checkpoints(assignment)?;
        let job = (spec, None);
        Ok(Equipment {
            device: PreparedDevice::new(assignment, self.build, self.class, self.host, job)?,
            is_on_gpu: false,
            link_monitor: Some(LinkMonitor::new(self.shared)),
            fast_host: fast_network::find_address(self.host, |name| {
                let of_job = program.variable(name).map(str::to_owned);
                of_job.or_else(|| std::env::var(name).ok())
            }),
        })
    }

    fn run_engine(
        self,
        assignment: &v1::Assignment,
        job: EngineJob,
        equipment: Equipment,
    ) -> Result<(), RankError> {
        let num_elements = job.trainer.num_elements();
        let (process, ready) = self.open_process(assignment, &job.spec, equipment, num_elements)?;
        block_on(muster_rank_engine::run_lifecycle(
            process, job, assignment, ready,
        ))
    }

    /// Starts to listen for other ranks and for standbys. Returns the report with those addresses.
    fn open_process(
        self,
        assignment: &v1::Assignment,
        spec: &JobSpec,
        equipment: Equipment,
        num_elements: usize,
    ) -> Result<(RankProcess, v1::Ready), RankError> {
        let Self { shared, host, .. } = self;
        let fast_host = equipment.fast_host;
        let is_encrypted = spec.is_encrypted();
        let listener = listen(host, is_encrypted)?;
        let fast_listener = fast_host.and_then(|host| listen(host, is_encrypted).ok());
        let identity = identity(assignment, is_encrypted)?;
        let feed = FeedServer::start(host, identity, num_elements);
        let (feed, feed_address) = feed.map_err(|error| cannot_listen(host, &error))?;
        let fast_feed_address = fast_host.and_then(|host| feed.listen(host, identity).ok());
        let ready = v1::Ready {
            address: listener.addr().to_string(),
            replication_address: match fast_feed_address {
                Some(preferred) => format!("{preferred},{feed_address}"),
                None => feed_address.to_string(),
            },
            generation: None,
        };
        let process = RankProcess::new(ProcessResources {
            shared: Arc::clone(shared),
            listener: Arc::new(listener),
            fast_network: Arc::new(FastNetwork::new(fast_listener)),
            source: (assignment.source.as_ref()).map(|it| checkpoints::open_source(shared, it)),
            store: self.store,
            device: equipment.device,
            heap: self.heap,
            is_on_gpu: equipment.is_on_gpu,
            feed,
            identity,
            link_monitor: equipment.link_monitor,
            feed_clients: Mutex::default(),
            fault_injector: Mutex::new(FaultInjector::for_process(assignment.process)),
        });
        checkpoints::watch_first_node(shared, assignment, spec)?;
        Ok((process, ready))
    }
}

/// Returns the credentials for the connections that replicate training state to standby processes.
/// They are used both when sending and when receiving.
fn identity(assignment: &v1::Assignment, is_encrypted: bool) -> Result<FeedIdentity, RankError> {
    let token: [u8; 16] = assignment.replication_token[..]
        .try_into()
        .map_err(|_| RankError::Failed("the job's token is not 16 bytes long".to_owned()))?;
    Ok(FeedIdentity {
        credentials: Credentials {
            token: Token(token),
            is_encrypted,
        },
        history: assignment.history,
        process: assignment.process,
        detect_timeout: Duration::from_millis(assignment.detect_ms.max(1)),
    })
}
