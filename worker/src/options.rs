//! The worker's configuration.

use std::path::PathBuf;
use std::time::Duration;

use muster_cluster::job::queue::Labels;
use muster_proto::v1::MachineUse;
use muster_security::JoinToken;
use tokio::sync::watch;

use crate::devices;
use crate::health_check::HealthCheck;

/// The configuration of a worker.
#[derive(Clone, Debug)]
pub struct Options {
    /// Coordinator addresses, each `host:port`. Any of them is enough to find the leader.
    pub join: Vec<String>,
    /// The token with which the worker joins a secure cluster. It is needed only once.
    pub token: Option<JoinToken>,
    /// The account that runs the jobs. `None` selects [`RunAs::Owner`] on a secure cluster, and
    /// [`RunAs::Worker`] on an open one.
    pub run_as: Option<RunAs>,
    /// Whether clients without a login may run commands in jobs and connect to their ports.
    pub allows_exec: bool,
    /// The worker's name, unique in the cluster.
    pub name: String,
    /// The number of ranks that the worker can run concurrently on its CPUs.
    pub devices: u32,
    /// The thousandths of a CPU that jobs can request in total. `None` selects all usable cores.
    pub millicpus: Option<u64>,
    /// The memory that jobs can request in total. `None` selects all usable memory.
    pub memory_bytes: Option<u64>,
    /// The control group beneath which ranks get theirs. `None` selects the worker's own.
    pub cgroup: Option<PathBuf>,
    /// The GPUs that the worker offers in addition to its CPUs.
    pub gpus: devices::GpuChoice,
    /// Whether other workers on this machine offer the same GPUs.
    pub shares_gpus: bool,
    /// The labels by which jobs select the worker.
    pub labels: Labels,
    /// The host name or address at which other machines reach the ranks. `None` selects the address
    /// from which this machine reaches its coordinators.
    pub host: Option<String>,
    /// The network interface whose address is used if no host is given.
    pub interface: Option<String>,
    /// The directory for rank logs and for the state that the next daemon takes over. Only one
    /// daemon can use it at a time.
    pub state: PathBuf,
    /// Whether ranks treat every checkpoint folder as shared, and never make copies.
    pub trusts_checkpoint_folders: bool,
    /// The size limit of one job's stored outputs; 0 stores none.
    pub max_output_bytes: u64,
    /// The check that must pass before the worker gets new processes.
    pub health_check: Option<HealthCheck>,
    /// The number of compute threads of a rank without a CPU request. `None` divides the cores
    /// evenly among the ranks.
    pub threads: Option<usize>,
    /// The executable that ranks run.
    pub program: PathBuf,
    /// The result of [`share_probe`](crate::share_probe) for that executable, if there is one.
    pub shared_probe: Option<String>,
    /// Whether the whole process tree exits when standard input closes. The ranks inherit standard
    /// input.
    pub exits_on_stdin_close: bool,
    /// The time that ranks keep running after they lose their worker daemon.
    pub orphan_timeout: Duration,
    /// Receives the machine's resource utilization every few seconds.
    pub machine: watch::Sender<MachineUse>,
}

/// The Unix account under which a worker starts jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunAs {
    /// The account with the name of the job's owner. A worker that is not root accepts only the
    /// jobs of its own user.
    Owner,
    /// The worker's own account, for all users' jobs.
    Worker,
    /// One shared account, for all users' jobs.
    Account(String),
}

impl From<&str> for RunAs {
    fn from(text: &str) -> Self {
        match text {
            "owner" => Self::Owner,
            "worker" => Self::Worker,
            name => Self::Account(name.to_owned()),
        }
    }
}
