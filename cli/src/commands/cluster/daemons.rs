//! `muster coordinator`, `muster worker` and `muster rank`: the long-lived processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::local_clusters::announce;
use muster_cluster::error_chain;
use muster_cluster::plan::Timeouts;
use muster_coordinator::{AllowedUsers, Hook};

use crate::arguments::{
    DEFAULT_PORT, parse_address, parse_member, parse_nonzero, peer_map, state_folder,
};
use crate::commands::cluster::group::GroupCommand;
use crate::commands::observe::dashboard::{self, Dashboard};
use crate::failure::{Failure, Outcome};
use crate::local::signals;
use crate::render::output::print_lines;
use crate::startup::{self, CURRENT_EXE, prepare_process};

/// Run a coordinator (the replicated control plane), or manage a group of them
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Examples: muster coordinator --data /var/lib/muster --listen 10.0.0.1:4600\n          \
         muster coordinator --data /var/lib/muster --id 1 \\\n              --peers \
         1=10.0.0.1:4600,2=10.0.0.2:4600,3=10.0.0.3:4600\n          muster coordinator status \
         --coordinator 10.0.0.1:4600,10.0.0.2:4600\n\nA group of 3 tolerates the failure of one \
         member, and a group of 5 tolerates two. Pass the same --peers to every member on its \
         first start. The list is then stored in its data directory."
)]
pub(crate) struct CoordinatorCommand {
    #[command(subcommand)]
    group: Option<GroupCommand>,
    #[command(flatten)]
    coordinator: Option<Coordinator>,
}

impl CoordinatorCommand {
    pub(crate) async fn run(self) -> Outcome {
        match (self.group, self.coordinator) {
            (Some(group), _) => group.run().await,
            (None, Some(coordinator)) => coordinator.run().await,
            (None, None) => Err(Failure::bad_input(
                "--data is required: specify the directory for the coordinator's log",
            )),
        }
    }
}

#[derive(Debug, Args)]
struct Coordinator {
    /// Directory for the replicated log, snapshots and job events
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
    /// Address to listen on; port 0 picks a free port [default: this member's address in the group,
    /// or 127.0.0.1:4600]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    listen: Option<String>,
    /// Member number in the group [default: the number stored in --data, or 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// All initial members of the group, including this one
    #[arg(long, value_name = "N=HOST:PORT", value_delimiter = ',', value_parser = parse_member)]
    peers: Vec<(u64, String)>,
    /// Join an existing group through these members, after `muster coordinator add`
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        conflicts_with = "peers"
    )]
    join: Vec<String>,
    /// Replace the stored member addresses with those in --peers
    #[arg(long, requires = "peers")]
    moved: bool,
    /// Checkpoint directory for jobs that specify none; must be the same for all members [default:
    /// checkpoints in --data]
    #[arg(long, value_name = "FOLDER")]
    checkpoints: Option<PathBuf>,
    /// Heartbeat timeout for failure detection; all other timeouts are derived from it
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().detect_ms, value_parser = clap::value_parser!(u64).range(200..=60_000))]
    detect_ms: u64,
    /// Time that a job with its minimum number of ranks waits for more before it starts
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().gather_ms, value_parser = clap::value_parser!(u64).range(..=600_000))]
    gather_ms: u64,
    /// Time after which an unresponsive machine is considered dead. If that machine held the only
    /// copy of a job's state, the job falls back to its last checkpoint
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().fallback_after_ms, value_parser = clap::value_parser!(u64).range(1_000..=86_400_000))]
    fallback_after_ms: u64,
    /// Accept requests from all users of this machine, not only the one who started the coordinator
    #[arg(long)]
    open: bool,
    /// Address of the dashboard and of Prometheus metrics (/metrics); `none` disables both
    /// [default: 127.0.0.1, at the coordinator's port plus 80]
    #[arg(long, value_name = "HOST:PORT")]
    dashboard: Option<String>,
    /// Run a command or call a webhook on job-ended, job-failed, worker-gone, no-spare or disk; may
    /// be repeated. Test with `muster coordinator test-hooks`
    #[arg(long, value_name = "WHEN,...=COMMAND")]
    hook: Vec<Hook>,
    /// Print one JSON line with the address and process id when ready
    #[arg(long)]
    ready_json: bool,
    /// Run as a child of `muster train` or `muster up`, and exit when standard input is closed
    #[arg(long, hide = true)]
    tree: bool,
}

impl Coordinator {
    pub(crate) async fn run(self) -> Outcome {
        prepare_process();
        if self.tree {
            muster_rank::exit_with_tree_root()?;
        }
        if self.fallback_after_ms < 2 * self.detect_ms {
            let (fallback_ms, detect_ms) = (self.fallback_after_ms, self.detect_ms);
            return Err(Failure::bad_input(format!(
                "--fallback-after-ms {fallback_ms}: expected at least twice --detect-ms {detect_ms}, \
                 because a machine must miss its heartbeats before it is considered dead"
            )));
        }
        let ready_json = self.ready_json;
        let users = if self.open {
            AllowedUsers::All
        } else {
            AllowedUsers::CurrentUser
        };
        let peers = peer_map(self.peers)?;
        let peer_address = self.id.and_then(|id| peers.get(&id).cloned());
        let stored_address = || muster_coordinator::stored_listen_address(&self.data);
        let listen = match self.listen.or(peer_address).or_else(stored_address) {
            Some(address) => startup::resolve_listen_address(&address)
                .await
                .map_err(Failure::bad_input)?,
            None => SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT)),
        };
        let options = muster_coordinator::Options {
            data: self.data,
            listen,
            group: muster_coordinator::Group {
                id: self.id,
                peers,
                join: self.join,
                replaces_addresses: self.moved,
            },
            checkpoints: self.checkpoints,
            timeouts: Timeouts {
                detect_ms: self.detect_ms,
                gather_ms: self.gather_ms,
                fallback_after_ms: self.fallback_after_ms,
            },
            hooks: self.hook,
            resolve_job: muster_job::resolver(),
        };
        let dashboard = Dashboard::listen(self.dashboard.as_deref(), self.tree).await?;
        // The announcement lets local commands discover this coordinator without `--coordinator`.
        let mut announcement = None;
        let on_ready = |address: SocketAddr| {
            if !self.tree {
                announcement = announce("coordinator", &[address.to_string()]);
            }
            let url = dashboard.serve(address, users);
            let url = url.map(|url| format!("http://{url}"));
            let line = match (ready_json, url) {
                (true, url) => {
                    let (address, pid) = (address.to_string(), std::process::id());
                    serde_json::json!({ "event": "ready", "addr": address, "pid": pid, "dashboard": url }).to_string()
                }
                (false, Some(url)) => {
                    format!("coordinator listening on {address}, dashboard at {url}")
                }
                (false, None) => format!("coordinator listening on {address}"),
            };
            print_lines([line]);
        };
        let shutdown = signals::shutdown(self.tree)?;
        let result = tokio::select! {
            result = muster_coordinator::serve_users(users, options, shutdown.graceful, on_ready) => result,
            // No data is lost: every acknowledged write is already on disk.
            () = shutdown.immediate.cancelled() => Ok(()),
        };
        drop(announcement);
        result
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| match error {
                muster_coordinator::Error::Server(_) | muster_coordinator::Error::Driver(_) => {
                    Failure::failed(error_chain(&error))
                }
                _ => Failure::bad_input(error_chain(&error)),
            })
    }
}

/// Add this machine's CPUs and GPUs to a cluster
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster worker --join 10.0.0.1:4600\n          muster worker --join 10.0.0.1:4600 \
     --host gpu-7 --devices 2 --gpus 0,2\n\nGPUs are numbered from 0 in CUDA's order, among \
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
    /// Worker name, unique in the cluster [default: SLURMD_NODENAME, or the host name]
    #[arg(long)]
    name: Option<String>,
    /// Number of ranks that can run concurrently on the CPU
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    devices: u32,
    /// GPUs to offer in addition: none, all, or a list of indices
    #[arg(long, value_name = "none|all|0,2", default_value = "all")]
    gpus: muster_worker::devices::GpuChoice,
    /// Share GPUs with other local workers that also pass this flag. For single-machine tests:
    /// ranks that share a GPU are no faster than one rank, and communicate over the loopback
    /// interface
    #[arg(long)]
    share_gpus: bool,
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
    /// Compute threads per rank [default: an equal share of the cores]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    /// Serve this machine's Prometheus metrics at /metrics on this address; coordinators also serve
    /// the metrics of all workers
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    metrics: Option<String>,
    /// Time that ranks keep running after they lose their worker
    #[arg(long, value_name = "MS", default_value_t = 30_000, hide = true)]
    orphan_ms: u64,
    /// Run as a child of `muster train` or `muster up`, and exit when standard input is closed
    #[arg(long, hide = true)]
    tree: bool,
}

impl Worker {
    pub(crate) async fn run(self) -> Outcome {
        prepare_process();
        if self.tree {
            muster_rank::exit_with_tree_root()?;
        }
        let name = self.name.unwrap_or_else(startup::machine_name);
        // The name is also used as a directory name.
        if let Err(error) = muster_cluster::ids::WorkerName::new(&name) {
            return Err(Failure::bad_input(format!("--name {name}: {error}")));
        }
        let state = match self.state {
            Some(state) => state,
            None => muster_worker::worker_state_folder(&name, &state_folder(None)?)?,
        };
        let machine = tokio::sync::watch::Sender::default();
        if let Some(address) = &self.metrics {
            dashboard::serve_metrics(address, &name, machine.subscribe()).await?;
        }
        let options = muster_worker::Options {
            join: self.join,
            name,
            devices: self.devices,
            gpus: self.gpus,
            shares_gpus: self.share_gpus,
            host: self.host,
            interface: self.interface.filter(|name| !name.is_empty()),
            state,
            threads: self.threads.map(std::num::NonZero::get),
            program: CURRENT_EXE.into(),
            exits_on_stdin_close: self.tree,
            orphan_timeout: Duration::from_millis(self.orphan_ms),
            machine,
        };
        let result = muster_worker::run(options, signals::shutdown(self.tree)?).await;
        result
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| match error {
                muster_worker::Error::BadAddress(_)
                | muster_worker::Error::Host(_)
                | muster_worker::Error::Interface(_)
                | muster_worker::Error::Gpus(_)
                | muster_worker::Error::InUse { .. } => Failure::bad_input(error_chain(&error)),
                _ => Failure::failed(error_chain(&error)),
            })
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
                return failure.exit();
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
            Err(error) => Failure::from(error).exit(),
        }
    }
}
