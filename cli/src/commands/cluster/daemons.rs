//! `muster coordinator`, `muster worker` and `muster rank`: the long-lived processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::local_clusters::announce;
use muster_cluster::error_chain;
use muster_cluster::plan::Timeouts;
use muster_coordinator::{Hook, Users};

use crate::arguments::{DEFAULT_PORT, address, at_least_one, member, peers, state_folder};
use crate::commands::cluster::group::GroupCommand;
use crate::commands::observe::dashboard::{self, Dashboard};
use crate::failure::{Failure, Outcome};
use crate::local::signals;
use crate::render::output::print_lines;
use crate::startup::{self, OWN_PROGRAM, prepare_process};

/// Run a coordinator, the replicated truth of a cluster; or look after a group of them
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples: muster coordinator --data /var/lib/muster --listen 10.0.0.1:4600
          muster coordinator --data /var/lib/muster --id 1 \\
              --peers 1=10.0.0.1:4600,2=10.0.0.2:4600,3=10.0.0.3:4600
          muster coordinator status --coordinator 10.0.0.1:4600,10.0.0.2:4600

A group of 3 goes on without any one of them, a group of 5 without any two. Every member is given the \
same --peers when it is first started; its data folder knows them from then on."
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
                "--data is missing: where does it keep its log?",
            )),
        }
    }
}

#[derive(Debug, Args)]
struct Coordinator {
    /// Where it keeps its log, snapshots and the jobs' events
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
    /// Where it listens; port 0 takes a free one [default: the address by which its
    /// group knows it, or 127.0.0.1:4600]
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    listen: Option<String>,
    /// Its number in the group [default: as its data folder says, or 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// All members that found the group, this one included
    #[arg(long, value_name = "N=HOST:PORT", value_delimiter = ',', value_parser = member)]
    peers: Vec<(u64, String)>,
    /// Members of a group that exists, and that has taken this one in (`muster coordinator add`)
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        conflicts_with = "peers"
    )]
    join: Vec<String>,
    /// The members are where --peers says now, and not where they were
    #[arg(long, requires = "peers")]
    moved: bool,
    /// The folder of checkpoints of jobs that name none; the same for all members of a group
    /// [default: checkpoints in --data]
    #[arg(long, value_name = "FOLDER")]
    checkpoints: Option<PathBuf>,
    /// A machine from which nothing comes for so long is missed; all other times follow from it
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().detect_ms, value_parser = clap::value_parser!(u64).range(200..=60_000))]
    detect_ms: u64,
    /// How long a job that has its fewest workers waits for more before it begins
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().gather_ms, value_parser = clap::value_parser!(u64).range(..=600_000))]
    gather_ms: u64,
    /// After how long of nothing but silence a machine counts as dead, so that a job whose state
    /// nobody else holds falls back to its last checkpoint
    #[arg(long, value_name = "MS", default_value_t = Timeouts::default().fallback_after_ms, value_parser = clap::value_parser!(u64).range(1_000..=86_400_000))]
    fallback_after_ms: u64,
    /// Serve every user of this machine, not only the one who started it
    #[arg(long)]
    open: bool,
    /// Where the cluster's page is, and numbers for Prometheus at /metrics; none for nowhere
    /// [default: http://127.0.0.1, 80 ports above its own]
    #[arg(long, value_name = "HOST:PORT")]
    dashboard: Option<String>,
    /// Tell a command, or an address, of job-ended, job-failed, worker-gone, no-spare or disk; may be
    /// repeated. `muster coordinator test-hooks` tries them
    #[arg(long, value_name = "WHEN,...=COMMAND")]
    hook: Vec<Hook>,
    /// Print one line of JSON with the address and the process id once it serves
    #[arg(long)]
    ready_json: bool,
    /// End when standard input ends
    #[arg(long, hide = true)]
    tree: bool,
}

impl Coordinator {
    pub(crate) async fn run(self) -> Outcome {
        prepare_process();
        if self.tree {
            muster_rank::end_with_the_tree()?;
        }
        if self.fallback_after_ms < 2 * self.detect_ms {
            let (after, detect) = (self.fallback_after_ms, self.detect_ms);
            return Err(Failure::bad_input(format!(
                "--fallback-after-ms {after}: expected at least twice --detect-ms {detect}, since a \
                 machine is given up only after it was missed"
            )));
        }
        let ready_json = self.ready_json;
        let users = if self.open { Users::All } else { Users::Own };
        let peers = peers(self.peers)?;
        let own = self.id.and_then(|id| peers.get(&id).cloned());
        let before = || muster_coordinator::listens_on(&self.data);
        let listen = match self.listen.or(own).or_else(before) {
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
                have_moved: self.moved,
            },
            checkpoints: self.checkpoints,
            timeouts: Timeouts {
                detect_ms: self.detect_ms,
                gather_ms: self.gather_ms,
                fallback_after_ms: self.fallback_after_ms,
            },
            hooks: self.hook,
            understand: muster_job::resolver(),
        };
        let dashboard = Dashboard::listen(self.dashboard.as_deref(), self.tree).await?;
        // Until the coordinator ends, commands without an address find it.
        let mut announcement = None;
        let ready = |address: SocketAddr| {
            if !self.tree {
                announcement = announce("coordinator", &[address.to_string()]);
            }
            let page = dashboard.serve(address, users);
            let page = page.map(|page| format!("http://{page}"));
            let line = match (ready_json, page) {
                (true, page) => {
                    let (address, pid) = (address.to_string(), std::process::id());
                    serde_json::json!({ "event": "ready", "addr": address, "pid": pid, "dashboard": page }).to_string()
                }
                (false, Some(page)) => {
                    format!("coordinator serves on {address}, and its page at {page}")
                }
                (false, None) => format!("coordinator serves on {address}"),
            };
            print_lines([line]);
        };
        let shutdown = signals::shutdown(self.tree)?;
        let served = tokio::select! {
            served = muster_coordinator::serve_users(users, options, shutdown.asked, ready) => served,
            // Nothing is lost: all that was acknowledged is on disk.
            () = shutdown.at_once.cancelled() => Ok(()),
        };
        drop(announcement);
        served
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| match error {
                muster_coordinator::Error::Server(_) | muster_coordinator::Error::Driver(_) => {
                    Failure::failed(error_chain(&error))
                }
                _ => Failure::bad_input(error_chain(&error)),
            })
    }
}

/// Run a worker: lend this machine's devices to a cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster worker --join 10.0.0.1:4600
          muster worker --join 10.0.0.1:4600 --host gpu-7 --devices 2 --gpus 0,2

GPUs are counted from 0 in CUDA's order, among those that CUDA_VISIBLE_DEVICES leaves, or else \
GPU_DEVICE_ORDINAL, SLURM_STEP_GPUS or SLURM_JOB_GPUS. Each holds one rank at a time, and is lent by one \
worker of a machine.")]
pub(crate) struct Worker {
    /// Where coordinators are; the one that leads is found from any of them
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        required = true,
        value_delimiter = ','
    )]
    pub(crate) join: Vec<String>,
    /// Its name, one of its own in the cluster [default: SLURMD_NODENAME, or this machine's name]
    #[arg(long)]
    name: Option<String>,
    /// How many ranks it holds at once on its processors
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    devices: u32,
    /// Which GPUs it lends beside them: none, all, or indices
    #[arg(long, value_name = "none|all|0,2", default_value = "all")]
    gpus: muster_worker::devices::Choice,
    /// Lend GPUs that other workers of this machine lend, too, if all of them say so: for tests on one
    /// machine, since ranks that share a GPU are no faster than one, and talk over its loopback interface
    #[arg(long)]
    share_gpus: bool,
    /// The name or address under which other machines reach this one [default: the address by
    /// which it reaches the coordinators]
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Without --host: the network interface at whose address other machines reach this one, such as ib0
    #[arg(long, value_name = "NAME", env = "MUSTER_INTERFACE")]
    interface: Option<String>,
    /// Where it keeps the ranks' logs, and what a restarted worker needs to take its ranks back
    /// [default: worker/NAME in MUSTER_STATE, or in muster of the XDG state folder]
    #[arg(long, value_name = "FOLDER")]
    state: Option<PathBuf>,
    /// How many threads a rank computes with [default: its share of the processors]
    #[arg(long, value_name = "N", value_parser = at_least_one::<std::num::NonZero<usize>>)]
    threads: Option<std::num::NonZero<usize>>,
    /// Serve numbers of this machine for Prometheus here, as /metrics; coordinators have those of all
    /// workers
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    metrics: Option<String>,
    /// How long its ranks go on without it
    #[arg(long, value_name = "MS", default_value_t = 30_000, hide = true)]
    orphan_ms: u64,
    /// End when standard input ends
    #[arg(long, hide = true)]
    tree: bool,
}

impl Worker {
    pub(crate) async fn run(self) -> Outcome {
        prepare_process();
        if self.tree {
            muster_rank::end_with_the_tree()?;
        }
        let name = self.name.unwrap_or_else(startup::name_of_this_machine);
        // The name becomes that of a folder.
        if let Err(error) = muster_cluster::ids::WorkerName::new(&name) {
            return Err(Failure::bad_input(format!("--name {name}: {error}")));
        }
        let state = match self.state {
            Some(state) => state,
            None => muster_worker::folder_of(&name, &state_folder(None)?)?,
        };
        let machine = tokio::sync::watch::Sender::default();
        if let Some(address) = &self.metrics {
            dashboard::serve_numbers(address, &name, machine.subscribe()).await?;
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
            program: OWN_PROGRAM.into(),
            tree: self.tree,
            orphan: Duration::from_millis(self.orphan_ms),
            machine,
        };
        let ran = muster_worker::run(options, signals::shutdown(self.tree)?).await;
        ran.map(|()| ExitCode::SUCCESS)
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

/// Run one rank of a job; started by workers
#[derive(Debug, Args)]
pub(crate) struct Rank {
    /// Print what decides this program's bits, and end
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
