//! Multi-machine runs with one launcher per node, as under torchrun. The launchers start in any
//! order and rendezvous at one address. The launcher that listens there is the first node (node 0),
//! which drives the run. Any other node may leave or join at any time.

mod admission;
mod first;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use muster_program::polling::next_pause;
use muster_runs::failure::{Failure, INTERRUPTED, Outcome};
use muster_runs::notice;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::checked_state_folder;
use super::connection::{FirstTask, RETRY_DELAY};
use super::dial::{Attempt, dial, resolve};
use super::follower::Follower;
use super::handshake::Trust;
use super::outage::{Admission, OutagePolicy, Place, Redial};
use super::rendezvous::Rendezvous;
use crate::identity::{machine_name, secret};
use crate::signals::Signals;
use admission::{Hello, Reply};
use first::FirstNode;

pub use super::follower::LocalNode;

/// The time after which a node reports what it is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The run's name in the handshake. Admission compares `--rdzv-id`, and explains a difference.
const RUN_NAME: &str = "nodes";

/// The options with which the nodes find each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOptions {
    /// The minimum and maximum number of nodes.
    pub min: u32,
    pub max: u32,
    /// This node's rank (`--node-rank`), or `None` if the first node assigns it.
    pub rank: Option<u32>,
    /// Whether this node is node 0, if `rank` is not set. By default, it is node 0 if `host` refers
    /// to this machine.
    pub is_host: Option<bool>,
    /// The address of the first node.
    pub host: String,
    pub port: u16,
    /// The address at which the other nodes reach this one.
    pub local_address: Option<String>,
    /// The time limit for at least `min` nodes to join, and for a node to join again.
    pub join_timeout: Duration,
    /// The time that a job with `min` nodes waits for more.
    pub last_call_timeout: Duration,
}

impl NodeOptions {
    fn endpoint(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Returns the prefix of a node's worker names. Ranks are numbered in the order of these names.
    fn worker_prefix(&self, index: u32) -> String {
        let width = (self.max - 1).to_string().len();
        format!("node-{index:0width$}-")
    }

    fn place(&self, hello: &Hello, first: FirstTask, number: u32) -> Place {
        // A node that replaces a failed one, or joins a new run, needs a new worker name, so that
        // the coordinator accepts it immediately.
        let prefix = self.worker_prefix(number);
        let worker = format!("{prefix}{:.6}{:.2}", hello.launcher, first.id);
        Place {
            first,
            number,
            worker,
        }
    }
}

/// The role of this launcher.
enum Role {
    First(TcpListener),
    /// Any node other than node 0.
    Follower(Box<Admission>),
}

/// Calls `run` on the first node once enough nodes have joined, and passes it the number of ranks
/// on each node. Every other node starts a worker instead.
///
/// # Errors
/// Returns an error if the nodes cannot meet, or `run` fails.
pub async fn run_on_nodes(
    options: &NodeOptions,
    mut local: LocalNode,
    run: impl AsyncFnOnce(&Rendezvous, &[u32]) -> Outcome,
) -> Outcome {
    let state = checked_state_folder(local.state.as_deref(), local.is_insecure)?;
    let address = match &options.local_address {
        Some(host) => Some(own_address(host).await.ok_or_else(|| {
            Failure::bad_input(format!(
                "--local-addr {host}: not an address of this machine"
            ))
        })?),
        None => None,
    };
    let hello = Hello {
        launcher: secret()?,
        previous: None,
        machine: machine_name(),
        run_id: local.node.run_id.clone(),
        num_nodes: (options.min, options.max),
        rank: options.rank,
        num_ranks: local.num_ranks,
        has_gpus: local.has_gpus,
        shards: local.shards,
        num_spares: local.num_spares,
        command: local.node.command.clone(),
    };
    let mut signals = Signals::new()?;
    let mut key_folders = vec![state.clone()];
    if resolve(&options.host).await.iter().any(IpAddr::is_loopback) {
        // The launchers of one machine may have different state and home directories.
        key_folders.push("/tmp".into());
    }
    let trust = Trust::choose(key_folders, local.is_insecure, true)?;
    let role = tokio::select! {
        role = find_role(options, &trust, &hello) => role?,
        _ = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    let admission = match role {
        Role::First(listener) => {
            let first = FirstNode::new(options, hello, address, &trust, &state).await?;
            return first.run(listener, trust, signals, run).await;
        }
        Role::Follower(admission) => *admission,
    };
    local.address = address;
    let policy = OutagePolicy {
        join_timeout: options.join_timeout,
        requeues: local.requeues,
        awaits_restart: true,
    };
    let run_name = admission.place.worker.clone();
    let follower = Follower::new(admission, &state, &run_name, Some(local), policy);
    let redial = async |place| redial(options, &trust, &hello, place).await;
    Box::pin(follower.run(signals, redial)).await
}

/// Tries once to join the first node again. It may have been started again, at another address.
async fn redial(options: &NodeOptions, trust: &Trust, hello: &Hello, previous: Place) -> Redial {
    let hello = Hello {
        previous: Some(previous),
        ..hello.clone()
    };
    let mut result = Redial::Unanswered;
    for address in resolve(&options.host).await {
        match dial((address, options.port).into(), RUN_NAME, trust, &hello).await {
            Attempt::Answered {
                connection,
                reply: (reply, first),
            } => {
                return match reply {
                    Reply::Admitted(index) => {
                        let place = options.place(&hello, first, index);
                        Redial::Admitted(Box::new(Admission { connection, place }))
                    }
                    Reply::Occupied(reason) => Redial::Occupied(reason),
                    Reply::Refused(reason) => Redial::Refused(reason),
                };
            }
            Attempt::Refused(refusal) => return Redial::Refused(refusal.describe("this node")),
            Attempt::PortClosed => result = Redial::PortClosed,
            Attempt::Unanswered => {}
        }
    }
    result
}

/// Returns the address of this machine that `host` names, preferably not a loopback address.
async fn own_address(host: &str) -> Option<IpAddr> {
    let addresses = resolve(host).await.into_iter();
    let own = addresses.filter(|address| std::net::TcpListener::bind((*address, 0)).is_ok());
    own.min_by_key(|address| (address.is_loopback(), address.is_ipv6()))
}

/// Listens if this is the first node, and otherwise joins the first node.
async fn find_role(options: &NodeOptions, trust: &Trust, hello: &Hello) -> Result<Role, Failure> {
    let start = Instant::now();
    let endpoint = options.endpoint();
    let is_first = options.rank.map(|rank| rank == 0).or(options.is_host);
    let refused = |reason: String| Failure::bad_input(format!("cannot join {endpoint}: {reason}"));
    let mut notice = None;
    loop {
        let addresses = resolve(&options.host).await;
        let mut problem = if addresses.is_empty() {
            "the name does not resolve".to_owned()
        } else {
            "no launcher answers there".to_owned()
        };
        let may_be_first = match is_first {
            Some(is_first) => is_first,
            None => options.host == hello.machine || own_address(&options.host).await.is_some(),
        };
        if may_be_first {
            match listen(&addresses, options.port).await {
                Ok(listener) => return Ok(Role::First(listener)),
                // Another launcher on this machine is the first node.
                Err(error) if is_first.is_none() && error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => {
                    return Err(Failure::bad_input(format!(
                        "cannot listen on port {}: {error}; choose another port, and check that \
                         only one node has --node-rank 0",
                        options.port
                    )));
                }
            }
        }
        for address in addresses {
            let address = SocketAddr::new(address, options.port);
            match dial(address, RUN_NAME, trust, hello).await {
                Attempt::Answered {
                    connection,
                    reply: (reply, first),
                } => match reply {
                    Reply::Admitted(index) => {
                        let place = options.place(hello, first, index);
                        return Ok(Role::Follower(Box::new(Admission { connection, place })));
                    }
                    Reply::Refused(reason) => return Err(refused(reason)),
                    Reply::Occupied(reason) => problem = reason,
                },
                Attempt::Refused(refusal) => return Err(refused(refusal.describe("this node"))),
                Attempt::PortClosed | Attempt::Unanswered => {}
            }
        }
        if start.elapsed() > options.join_timeout {
            let seconds = options.join_timeout.as_secs();
            return Err(Failure::failed(format!(
                "cannot join {endpoint} within {seconds} s: {problem}"
            )));
        }
        if start.elapsed() > NOTICE_DELAY && notice.as_ref() != Some(&problem) {
            notice::status(&format!("waiting to join {endpoint}: {problem}"));
            notice = Some(problem);
        }
        // There is no notification when the first node starts listening, so poll.
        sleep(next_pause(RETRY_DELAY, start.elapsed())).await;
    }
}

/// Listens on all interfaces, because the other nodes may know this one by another address.
async fn listen(addresses: &[IpAddr], port: u16) -> io::Result<TcpListener> {
    if !addresses.is_empty() && addresses.iter().all(IpAddr::is_ipv6) {
        TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await
    } else {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
    }
}
