//! `muster worker` and `muster rank`: the long-lived processes of a training machine.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_cluster::error_chain;
use muster_cluster::job::queue::{Labels, MAX_LABELS, parse_label};
use muster_cluster::pools::TEMPORARY_LABEL;
use muster_cluster::quantity::{parse_memory_bytes, parse_millicpus};
use muster_local::identity::machine_name;
use muster_local::signals;
use muster_program::container::{RUNTIME, RUNTIME_LABEL, has_runtime};
use muster_runs::process::CURRENT_EXE;
use muster_runs::state::state_folder;

use crate::arguments::{
    INSECURE_ENV_VAR, parse_address, parse_duration, parse_nonzero, parse_switch,
};
use crate::commands::access::TokenArguments;
use crate::commands::observe::dashboard;
use crate::failure::{self, Failure, Outcome};
use crate::render::output::print_lines;
use crate::startup::prepare_process;

/// Add this machine's CPUs and GPUs to a cluster
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster worker --join 10.0.0.1:4600 --token TOKEN\n          muster worker --join 10.0.0.1:4600 \
     --host gpu-7 --devices 2 --gpus 0,2\n\nOn a secure cluster, only the first start needs a token. \
     The worker then keeps its key in its state directory.\n\nGPUs are numbered from 0 in CUDA's order, among \
     those selected by CUDA_VISIBLE_DEVICES, or else by GPU_DEVICE_ORDINAL, SLURM_STEP_GPUS or \
     SLURM_JOB_GPUS. Each GPU runs one rank at a time and belongs to one worker."
)]
pub(crate) struct Worker {
    /// Coordinator addresses; any of them redirects to the leader
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        required = true,
        value_delimiter = ','
    )]
    pub(crate) join: Vec<String>,
    #[command(flatten)]
    token: TokenArguments,
    /// Unix account that runs the jobs: each job's owner, the worker's own account, or one shared
    /// account [default: owner on a secure cluster, else worker]
    #[arg(long, value_name = "owner|worker|ACCOUNT")]
    run_as: Option<String>,
    /// Allow exec, shell and port-forward on a cluster without --secure. Everyone who can reach the
    /// cluster can then enter every job on this worker
    #[arg(long)]
    allow_exec: bool,
    /// Worker name, unique in the cluster [default: SLURMD_NODENAME, or the host name]
    #[arg(long)]
    name: Option<String>,
    /// Add a random suffix to the name, so that a replacement machine with the same host name can
    /// join a secure cluster. The worker keeps that name as long as it has its state directory
    #[arg(long)]
    unique_name: bool,
    /// Number of ranks that can run concurrently on the CPU
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    devices: u32,
    /// CPUs that jobs can request in total [default: all that this process may use]
    #[arg(long, value_name = "N", value_parser = parse_millicpus)]
    cpus: Option<u64>,
    /// Memory that jobs can request in total, such as 60GiB [default: all that this process may use]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory_bytes)]
    memory: Option<u64>,
    /// GPUs to offer in addition: none, all, or a list of indices
    #[arg(long, value_name = "none|all|0,2", default_value = "all")]
    gpus: muster_worker::devices::GpuChoice,
    /// Share GPUs with other local workers that also pass this flag. For single-machine tests:
    /// ranks that share a GPU are no faster than one rank, and communicate over the loopback
    /// interface
    #[arg(long)]
    share_gpus: bool,
    /// A label by which jobs select this worker (`muster submit --label`); may be repeated. Set
    /// rack=NAME to keep a job within one rack if it does not fit on one host
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Declare that this machine may vanish with its disk, as a spot instance does. Its checkpoints
    /// and outputs then get a copy on a machine that lasts
    #[arg(long)]
    temporary: bool,
    /// Host name or address at which other machines reach this one [default: the local address used
    /// to reach the coordinators]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Without --host, advertise the address of this network interface, such as ib0
    #[arg(long, value_name = "NAME", env = "MUSTER_INTERFACE")]
    interface: Option<String>,
    /// Directory for rank logs and for the state that lets a restarted worker adopt its ranks
    /// [default: worker/NAME in MUSTER_STATE, or in muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER")]
    state: Option<PathBuf>,
    /// Write checkpoints only to their folder, without checking that other machines share it
    #[arg(long)]
    trust_checkpoint_folders: bool,
    /// Size limit for the outputs of one job that this worker stores on a second machine or in the
    /// job's bucket; 0 stores none [default: the free space there]
    #[arg(long, value_name = "SIZE", value_parser = parse_output_limit)]
    max_stored_outputs: Option<u64>,
    /// Run jobs beneath this existing control group, such as /system.slice/muster-jobs.service
    /// [default: the worker's own]
    #[arg(long, value_name = "PATH")]
    cgroup: Option<PathBuf>,
    /// Shell command that must exit with 0 before this worker takes work. It runs at start, while
    /// the worker is idle, and after a failure here
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    health_check: Option<String>,
    /// Time between the health checks of an idle worker
    #[arg(long, value_name = "TIME", default_value = "5m", requires = "health_check", value_parser = parse_duration)]
    health_interval: Duration,
    /// Time after which a health check is killed, and fails
    #[arg(long, value_name = "TIME", default_value = "1m", requires = "health_check", value_parser = parse_duration)]
    health_timeout: Duration,
    /// Compute threads per rank, unless its job requests CPUs [default: an equal share of the cores]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    /// Serve this machine's Prometheus metrics at /metrics on this address, which must be a
    /// loopback address on a secure cluster; coordinators also serve the metrics of all workers
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    metrics: Option<String>,
    /// Serve --metrics on a network address, although the cluster is only on this machine
    #[arg(long, env = INSECURE_ENV_VAR, value_parser = parse_switch)]
    insecure: bool,
    /// Time that ranks keep running after they lose their worker
    #[arg(long, value_name = "MS", default_value_t = 30_000, hide = true)]
    orphan_ms: u64,
    /// Run as a child of `muster train` or `muster up`, and exit when standard input is closed
    #[arg(long, hide = true)]
    tree: bool,
    /// File in which the parent has recorded this binary's numerics class
    #[arg(long, value_name = "FILE", hide = true, requires = "tree")]
    shared_probe: Option<PathBuf>,
}

fn parse_output_limit(text: &str) -> Result<u64, String> {
    match text {
        "0" => Ok(0),
        size => crate::arguments::parse_size(size),
    }
}

impl Worker {
    pub(crate) async fn run(self) -> Outcome {
        prepare_process();
        if self.tree {
            muster_rank::exit_with_tree_root()?;
            if self.insecure {
                muster_security::files::accept_exposed_keys();
            }
        }
        let name = self.name.unwrap_or_else(machine_name);
        // The name is also used as a directory name.
        if let Err(error) = muster_cluster::ids::WorkerName::new(&name) {
            return Err(Failure::bad_input(format!("--name {name}: {error}")));
        }
        let temporary = (self.temporary).then(|| (TEMPORARY_LABEL.to_owned(), "true".to_owned()));
        let mut labels = label_map(self.label.into_iter().chain(temporary).collect())?;
        // A local run has no other worker, and reports the runtime's error itself.
        if has_runtime() && labels.len() < MAX_LABELS && (self.tree || can_run_containers()) {
            // Another value keeps jobs with an image away from this worker.
            labels.entry(RUNTIME_LABEL.into()).or_insert(RUNTIME.into());
        }
        let state = match self.state {
            Some(state) => state,
            None => muster_worker::worker_state_folder(&name, &state_folder(None)?)?,
        };
        let token = self.token.read(!self.tree)?;
        let name = if self.unique_name {
            muster_worker::unique_name(&name, &state, token.is_some())?
        } else {
            name
        };
        let machine = tokio::sync::watch::Sender::default();
        let options = muster_worker::Options {
            join: self.join,
            token,
            run_as: self.run_as.as_deref().map(muster_worker::RunAs::from),
            allows_exec: self.allow_exec,
            name,
            devices: self.devices,
            millicpus: self.cpus,
            memory_bytes: self.memory,
            gpus: self.gpus,
            shares_gpus: self.share_gpus,
            labels,
            host: self.host,
            interface: self.interface.filter(|name| !name.is_empty()),
            state,
            trusts_checkpoint_folders: self.trust_checkpoint_folders,
            // Local runs and local clusters copy nothing.
            max_output_bytes: if self.tree {
                0
            } else {
                self.max_stored_outputs.unwrap_or(u64::MAX)
            },
            cgroup: self.cgroup,
            health_check: self.health_check.map(|command| muster_worker::HealthCheck {
                command,
                interval: self.health_interval,
                timeout: self.health_timeout,
            }),
            threads: self.threads.map(std::num::NonZero::get),
            program: CURRENT_EXE.into(),
            shared_probe: self
                .shared_probe
                .and_then(|file| std::fs::read_to_string(file).ok()),
            exits_on_stdin_close: self.tree,
            orphan_timeout: Duration::from_millis(self.orphan_ms),
            machine,
        };
        if let Some(address) = &self.metrics {
            dashboard::serve_metrics(address, &options, self.insecure).await?;
        }
        let result = muster_worker::run(options, signals::shutdown(self.tree)?).await;
        result
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| match error {
                muster_worker::Error::BadAddress(_)
                | muster_worker::Error::Host(_)
                | muster_worker::Error::Interface(_)
                | muster_worker::Error::Gpus(_)
                | muster_worker::Error::RunAs(_)
                | muster_worker::Error::Cgroup(_)
                | muster_worker::Error::InUse { .. } => Failure::bad_input(error_chain(&error)),
                _ => Failure::failed(error_chain(&error)),
            })
    }
}

/// Tries the container runtime, so that a job does not pull a whole image only to fail.
fn can_run_containers() -> bool {
    let result = muster_rank::try_container();
    if let Err(error) = &result {
        tracing::warn!(
            "taking no jobs with an image, because {RUNTIME} cannot start a container: {error}; on \
             Ubuntu 24.04 and later, install its .deb package, which has the AppArmor profile"
        );
    }
    result.is_ok()
}

fn label_map(pairs: Vec<(String, String)>) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    for (key, value) in pairs {
        let other = labels.insert(key.clone(), value.clone());
        if let Some(other) = other.filter(|other| *other != value) {
            return Err(Failure::bad_input(format!(
                "--label {key} has two values, {other} and {value}; keep one"
            )));
        }
    }
    match labels.len() {
        0..=MAX_LABELS => Ok(labels),
        num => Err(Failure::bad_input(format!(
            "--label is given {num} times; a worker has at most {MAX_LABELS} labels"
        ))),
    }
}

/// Run one rank of a job (started by workers)
#[derive(Debug, Args)]
pub(crate) struct Rank {
    /// Print this binary's numerics class (the build and hardware properties that affect results)
    /// and exit
    #[arg(long)]
    probe: bool,
}

impl Rank {
    pub(crate) fn is_probe(&self) -> bool {
        self.probe
    }

    pub(crate) fn run(self) -> ExitCode {
        if !self.probe {
            prepare_process();
            if let Err(failure) = signals::listen_in_rank(muster_rank::leave) {
                return failure::report(&failure);
            }
            // The canary is the hash of a small fixed computation. It detects machines whose
            // floating-point results differ.
            return muster_rank::rank_main(
                muster_models::build,
                crate::heap::HEAP,
                muster_models::canary_hex,
            );
        }
        match muster_rank::probe(muster_models::canary_hex) {
            Ok(line) => {
                print_lines([line]);
                ExitCode::SUCCESS
            }
            Err(error) => failure::report(&Failure::from(error)),
        }
    }
}
