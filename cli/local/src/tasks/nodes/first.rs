//! The first node (node 0) of a run with one launcher per node. It admits the other nodes, and
//! detects when too few are left.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_runs::failure::{Failure, INTERRUPTED, Outcome};
use muster_runs::notice::{self, WarningKind};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::admission::{Hello, Reply, admit};
use super::{NOTICE_DELAY, NodeOptions, RUN_NAME, own_address};
use crate::signals::Signals;
use crate::tasks::connection::FirstTask;
use crate::tasks::handshake::Trust;
use crate::tasks::listener::{Listener, Peer};
use crate::tasks::rendezvous::Rendezvous;

/// The maximum `last_call_timeout`, which is the coordinator's limit for `--gather-ms`.
const MAX_LAST_CALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The time in which the nodes of a previous run find a first node that was started again: one
/// keepalive probe, and one attempt to join.
const RETURN_DELAY: Duration = Duration::from_secs(7);

/// The state of the first node.
pub(super) struct FirstNode {
    options: NodeOptions,
    hello: Hello,
    rendezvous: Rendezvous,
    /// The connected nodes by node rank, including this one.
    members: watch::Sender<BTreeMap<u32, Hello>>,
    /// Whether the job has started. After that, this node's address cannot change.
    has_started: AtomicBool,
}

impl FirstNode {
    /// Creates the first node. `address` is the value of `--local-addr`, and `state` the state
    /// directory.
    pub(super) async fn new(
        options: &NodeOptions,
        hello: Hello,
        address: Option<IpAddr>,
        trust: &Trust,
        state: &Path,
    ) -> Result<Self, Failure> {
        let rendezvous = Rendezvous {
            num_tasks: options.max,
            join_timeout: options.join_timeout,
            first: FirstTask::this_process()?,
            folder: state.to_owned(),
            key_files: trust.publish(),
            worker_prefix: Some(options.worker_prefix(0)),
            last_call_timeout: Some(options.last_call_timeout.min(MAX_LAST_CALL_TIMEOUT)),
            ..Rendezvous::default()
        };
        // Many machines resolve their own name to a loopback address. Use a loopback address only
        // if the user specified one.
        let is_literal = options.host == "localhost" || options.host.parse::<IpAddr>().is_ok();
        let own = own_address(&options.host).await;
        let own = own.filter(|own| is_literal || !own.is_loopback());
        rendezvous.host.send_replace(address.or(own));
        Ok(Self {
            options: options.clone(),
            members: watch::Sender::new(BTreeMap::from([(0, hello.clone())])),
            hello,
            rendezvous,
            has_started: AtomicBool::new(false),
        })
    }

    /// Waits for enough nodes, calls `run`, and passes its result on to the other nodes.
    pub(super) async fn run(
        self,
        socket: TcpListener,
        trust: Trust,
        mut signals: Signals,
        run: impl AsyncFnOnce(&Rendezvous, &[u32]) -> Outcome,
    ) -> Outcome {
        let first = Arc::new(self);
        let shared = Arc::clone(&first);
        let mut listener = Listener::new(socket, RUN_NAME, trust);
        let _admissions = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(peer) = listener.next().await {
                tokio::spawn(Arc::clone(&shared).serve(peer));
            }
        }));
        let rendezvous = &first.rendezvous;
        let joined = tokio::select! {
            result = first.wait_for_nodes() => result.map_err(|message| Err(Failure::failed(message))),
            _ = signals.next() => Err(Ok(ExitCode::from(INTERRUPTED))),
        };
        let outcome = match joined {
            Ok(ranks_per_node) => {
                let forward_stop_signal = async {
                    signals.next().await;
                    rendezvous
                        .state
                        .send_modify(|state| state.is_stopping = true);
                };
                let monitor = async {
                    tokio::join!(forward_stop_signal, first.monitor_node_count());
                    std::future::pending().await
                };
                tokio::select! {
                    outcome = run(rendezvous, &ranks_per_node) => outcome,
                    outcome = monitor => outcome,
                }
            }
            Err(outcome) => outcome,
        };
        rendezvous.finish(&outcome).await;
        outcome
    }

    /// Waits until the job has enough nodes and an address. Returns the number of ranks on each
    /// node.
    async fn wait_for_nodes(&self) -> Result<Vec<u32>, String> {
        let NodeOptions {
            min, join_timeout, ..
        } = self.options;
        let has_address = || self.rendezvous.host.borrow().is_some();
        let mut members = self.members.subscribe();
        let status = || match self.members.borrow().len() {
            count if count < min as usize => format!("{count} of {min} required nodes are present"),
            _ => "this node needs --local-addr to start without a second one".to_owned(),
        };
        let endpoint = self.options.endpoint();
        let notice_delay = NOTICE_DELAY.min(join_timeout);
        for limit in [notice_delay, join_timeout.saturating_sub(notice_delay)] {
            let enough = members.wait_for(|members| members.len() >= min as usize && has_address());
            if timeout(limit, enough).await.is_ok() {
                self.wait_for_previous_ranks().await;
                let members = self.members.borrow();
                self.has_started.store(true, Ordering::SeqCst);
                return Ok(members.values().map(|member| member.num_ranks).collect());
            }
            if limit == notice_delay {
                notice::status(&format!(
                    "this is the first node; waiting at {endpoint}: {}",
                    status()
                ));
            }
        }
        Err(format!(
            "gave up after waiting {} s at {endpoint}: {}; check the options of the other nodes, \
             or raise join_timeout in --rdzv-conf",
            join_timeout.as_secs(),
            status()
        ))
    }

    /// Waits until the nodes of a previous run have stopped their ranks, so that this run resumes
    /// from the state that those save. Each node limits its own save.
    async fn wait_for_previous_ranks(&self) {
        let mut members = self.members.subscribe();
        let all = members.wait_for(|members| members.len() >= self.options.max as usize);
        let _ = timeout(RETURN_DELAY.min(self.options.last_call_timeout), all).await;
        let are_ready =
            |members: &BTreeMap<u32, Hello>| members.values().all(|node| node.previous.is_none());
        if !are_ready(&members.borrow()) {
            notice::status("waiting for the other nodes to stop the ranks of the previous run");
        }
        let _ = members.wait_for(are_ready).await;
    }

    /// Waits until the job has had too few nodes for longer than `join_timeout`, and then reports
    /// an error through the rendezvous.
    async fn monitor_node_count(&self) {
        let NodeOptions {
            min, join_timeout, ..
        } = self.options;
        let mut members = self.members.subscribe();
        loop {
            let _ = members
                .wait_for(|members| members.len() < min as usize)
                .await;
            let replaced = members.wait_for(|members| members.len() >= min as usize);
            if timeout(join_timeout, replaced).await.is_err() {
                break;
            }
        }
        if self.rendezvous.state.borrow().code.is_none() {
            self.rendezvous.too_few_nodes.send_replace(Some(format!(
                "the job needs {min} nodes, and a lost node was not replaced within {} s; use \
                 --nnodes MIN:MAX to continue with fewer, or raise join_timeout in --rdzv-conf",
                join_timeout.as_secs()
            )));
        }
    }

    /// Returns a suffix for the message that a node has left. It is empty unless the job must wait
    /// for a replacement.
    fn replacement_notice(&self) -> String {
        let has_too_few_nodes = self.members.borrow().len() < self.options.min as usize;
        let state = self.rendezvous.state.borrow();
        let is_torchrun_script = state
            .settings
            .as_ref()
            .is_some_and(|settings| settings.checkpoints.is_none());
        let seconds = self.options.join_timeout.as_secs();
        if has_too_few_nodes && is_torchrun_script {
            format!("; waiting up to {seconds} s for a replacement")
        } else {
            String::new()
        }
    }

    /// Decides whether a node may join, and adds it to `members` if so. `host` is the address of
    /// this machine to which the node has connected.
    fn add_member(
        &self,
        members: &mut BTreeMap<u32, Hello>,
        hello: Hello,
        host: Option<IpAddr>,
    ) -> Reply {
        let reply = admit(&hello, &self.hello, members);
        let previous = hello.previous.as_ref();
        let is_from_other_run = previous.is_some_and(|place| place.first != self.rendezvous.first);
        let index = match reply {
            Reply::Admitted(index) => index,
            // Its ranks must not keep their devices while it waits for a place.
            Reply::Occupied(reason) if is_from_other_run => return Reply::Refused(reason),
            _ => return reply,
        };
        let current_host = *self.rendezvous.host.borrow();
        let is_remote = host.is_some_and(|host| !host.is_loopback());
        if current_host.is_none_or(|current_host| current_host.is_loopback() && is_remote) {
            if self.options.local_address.is_some() || self.has_started.load(Ordering::SeqCst) {
                let reason = "the job has started on a loopback address; give the first node a \
                              --local-addr that other nodes can reach";
                return Reply::Refused(reason.to_owned());
            }
            self.rendezvous.host.send_replace(host);
        }
        members.insert(index, hello);
        reply
    }

    /// Handles one node until it disconnects.
    async fn serve(self: Arc<Self>, peer: Peer<Hello>) {
        let mut connection = peer.connection;
        let hello = peer.hello;
        let host = peer.host;
        let rendezvous = &self.rendezvous;
        let machine = hello.machine.clone();
        let mut reply = Reply::Occupied(String::new());
        self.members
            .send_modify(|members| reply = self.add_member(members, hello, host));
        // Subscribe first, so that the run does not finish without this node.
        let states = rendezvous.state.subscribe();
        let is_running = || {
            let state = rendezvous.state.borrow();
            state.settings.is_some() && state.code.is_none()
        };
        // If this write fails, the next write detects the broken connection.
        let _ = connection.send(&(&reply, &rendezvous.first)).await;
        match reply {
            Reply::Admitted(index) => {
                if is_running() {
                    notice::status(&format!("node {index} ({machine}) joined"));
                }
                let on_ready = || {
                    self.members.send_modify(|members| {
                        members.entry(index).and_modify(|node| node.previous = None);
                    });
                };
                rendezvous.clone().serve(connection, states, on_ready).await;
                self.members
                    .send_modify(|members| drop(members.remove(&index)));
                if is_running() {
                    notice::status(&format!(
                        "node {index} ({machine}) left{}",
                        self.replacement_notice()
                    ));
                }
            }
            Reply::Refused(reason) => {
                notice::warn(
                    WarningKind::Service,
                    &format!("refused a node on {machine}: {reason}"),
                );
            }
            Reply::Occupied(_) => {}
        }
    }
}
