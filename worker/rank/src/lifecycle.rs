//! Sets up a rank's resources on this machine and runs the engine with them.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_cluster::device::NumericsClass;
use muster_collective::tcp::{Credentials, Token};
use muster_proto::v1;
use muster_rank_engine::{RankError, groups};

use crate::checkpoints::{self, CheckpointStore};
use crate::code;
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
    let (mut spec, mut job) = parse_job(assignment, class)?;
    // The submitted files stay in the cache while this value exists.
    let code = match &mut job {
        Job::Program(program) => {
            let code = code::prepare(shared, assignment, &spec, program)?;
            environment::activate(program, &code.source_dir, assignment)?;
            image::activate(Some(shared), program, assignment)?;
            Some(code)
        }
        Job::Model(_) => None,
    };
    let private_folder = code.as_ref().and_then(|code| code.private_folder.as_ref());
    let mut job = match job {
        Job::Program(mut program) if spec.is_script() => {
            let _watcher = KindWatcher::start(shared, assignment, &mut program);
            return program::run_lifecycle(shared, assignment, spec, program, private_folder, host);
        }
        job => job,
    };
    if let Some(private_folder) = private_folder {
        private_folder.begin_world(shared, assignment)?;
    }
    store.prepare(assignment).map_err(RankError::HostUnusable)?;
    checkpoints::report_newer(shared, &*store, assignment);
    let _samples = match &mut job {
        Job::Model(recipe) => Some(inputs::locate(shared, assignment, &spec, recipe)?),
        Job::Program(_) => None,
    };
    if assignment.cuda.is_some() && spec.workers.partition.is_partitioned() {
        // The first measurement must precede this process's own allocations on the GPU.
        (heap.free_memory)(true);
    }
    let device = PreparedDevice::new(assignment, build, class, host, (&spec, &job))?;
    let is_encrypted = spec.is_encrypted();
    let is_on_gpu = assignment.cuda.is_some() && !spec.is_program();
    let link_monitor = spec.is_program().then(|| LinkMonitor::new(shared));
    let fast_host = match &job {
        Job::Program(program) => fast_network::find_address(host, |name| {
            let of_job = program.variable(name).map(str::to_owned);
            of_job.or_else(|| std::env::var(name).ok())
        }),
        Job::Model(_) => None,
    };
    let open_process = |num_elements| {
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
            store,
            device,
            heap,
            is_on_gpu,
            feed,
            identity,
            link_monitor,
            feed_clients: Mutex::default(),
            fault_injector: Mutex::new(FaultInjector::for_process(assignment.process)),
        });
        Ok::<_, RankError>((process, ready))
    };
    let mut configured = None;
    let (train, trainer) = match job {
        Job::Program(program) if spec.groups().is_some() => {
            shared.update(|control| control.set_min_hang_limit(program.hang_policy.hang_limit()));
            let waiting = Arc::clone(shared);
            let member =
                build_member(assignment, &spec, program, host, move || waiting.wake_all())?;
            let (process, ready) = open_process(0)?;
            checkpoints::watch_first_node(shared, assignment, &spec)?;
            let member = Box::new(member);
            return block_on(groups::run_lifecycle(
                process, spec, member, assignment, ready,
            ));
        }
        Job::Program(mut program) => {
            let mut hang_limit = program.hang_policy.hang_limit();
            let watcher = KindWatcher::start(shared, assignment, &mut program);
            let started = start_program(assignment, &spec, program)?;
            drop(watcher);
            if let Some(started) = &started {
                hang_limit = hang_limit.max(started.collective_timeout());
            }
            shared.update(|control| control.set_min_hang_limit(hang_limit));
            configured = settings_request::negotiate(shared, assignment, &spec, started.as_ref())?;
            if let Some(assignment) = &configured {
                (spec, _) = parse_job(assignment, class)?;
            }
            attach_program(started, &spec, host)?
        }
        Job::Model(recipe) => build_model(assignment, build, &spec, &recipe)?,
    };
    let assignment = configured.as_ref().unwrap_or(assignment);
    let (process, ready) = open_process(trainer.num_elements())?;
    checkpoints::watch_first_node(shared, assignment, &spec)?;
    let job = muster_rank_engine::Job {
        spec,
        train,
        trainer,
    };
    block_on(muster_rank_engine::run_lifecycle(
        process, job, assignment, ready,
    ))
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
