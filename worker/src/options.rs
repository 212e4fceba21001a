//! The options of a worker.

use std::path::PathBuf;
use std::time::Duration;

use muster_proto::v1::MachineUse;
use tokio::sync::watch;

use crate::devices;

/// The options of a worker.
#[derive(Clone, Debug)]
pub struct Options {
    /// Coordinators of the cluster, each `host:port`: the one that leads is found from any of them.
    pub join: Vec<String>,
    /// The worker's name, unique in the cluster.
    pub name: String,
    /// How many ranks the worker runs at once on its processors.
    pub devices: u32,
    /// The GPUs that the worker lends besides.
    pub gpus: devices::Choice,
    /// Whether other workers of this machine lend the same GPUs.
    pub shares_gpus: bool,
    /// The name or the address at which other machines reach its ranks; `None`: the address from
    /// which this machine reaches its coordinators.
    pub host: Option<String>,
    /// Where no host is given: the network interface whose address that is.
    pub interface: Option<String>,
    /// The folder for the ranks' logs, and for the state that the next daemon takes over; one
    /// daemon uses it at a time.
    pub state: PathBuf,
    /// How many threads a rank computes with; `None`: its share of the processors.
    pub threads: Option<usize>,
    /// The program that ranks run.
    pub program: PathBuf,
    /// Whether standard input is a pipe whose end has all processes of the tree end; the ranks
    /// inherit it.
    pub tree: bool,
    /// How long the ranks go on without a daemon before they end.
    pub orphan: Duration,
    /// Is told every few seconds how much of the machine is in use.
    pub machine: watch::Sender<MachineUse>,
}
