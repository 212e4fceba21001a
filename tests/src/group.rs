//! A Raft group of coordinator processes that a test can kill, pause, restart and query for the
//! leader.

#![allow(
    clippy::missing_panics_doc,
    reason = "test helpers panic on failure, like assertions"
)]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Output};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::detect::with_default_detect;
use crate::network::{Machine, Network};
use crate::wait::eventually;

/// The timeout for members to elect a leader, catch up or exit.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The first port of a group, below the ephemeral port range.
const FIRST_PORT: u16 = 4600;

/// Maximum number of attempts for an operation that an election can disrupt.
const MAX_ATTEMPTS: usize = 8;

/// The number of groups that this process has created.
static NUM_GROUPS: AtomicU16 = AtomicU16::new(0);

/// A coordinator group in a sandbox, with workers and clients that know all its members.
#[derive(Debug)]
pub struct Group {
    /// The group's sandbox, workers and commands. Its `address` lists all known members.
    pub cluster: Cluster,
    /// Extra arguments for every member.
    pub settings: Vec<String>,
    members: BTreeMap<u64, Member>,
}

#[derive(Debug)]
struct Member {
    address: String,
    /// The arguments that identify the group: `--peers` or `--join`.
    group_arguments: Vec<String>,
    /// The member's index in the cluster's `children`, while it runs.
    child: Option<usize>,
}

/// Returns listen addresses for a group. The loopback IP is unique to this process, so a restarted
/// member finds its port free.
fn unique_addresses(size: u64) -> Vec<String> {
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let group = NUM_GROUPS.fetch_add(1, Ordering::Relaxed);
    let first = u64::from(FIRST_PORT + 10 * group);
    let ports = first..first + size;
    ports
        .map(|port| format!("127.{}.{b}.{c}:{port}", 64 | a & 63))
        .collect()
}

impl Group {
    /// Starts a group of `size` members, and waits until all are ready.
    #[must_use]
    pub fn new(binary: &str, size: u64) -> Self {
        let mut group = Self::without_processes(binary, size);
        group.start_all();
        group
    }

    /// Creates a group without starting its members.
    #[must_use]
    pub fn without_processes(binary: &str, size: u64) -> Self {
        Self::from_addresses(Cluster::without_processes(binary), unique_addresses(size))
    }

    /// Creates a group without starting its members. Each member (`coordinator-1` and so on) and
    /// each of these workers gets its own machine.
    #[must_use]
    pub fn on_machines(binary: &str, network: Network, size: u64, workers: &[&str]) -> Self {
        let members: Vec<String> = (1..=size).map(member_name).collect();
        let members = members.iter().map(String::as_str);
        let names: Vec<&str> = members.chain(workers.iter().copied()).collect();
        let cluster = Cluster::on_machines(binary, network, &names);
        let ips = (1..=size).map(|id| cluster.machine(&member_name(id)).ip());
        let addresses = ips.map(|ip| format!("{ip}:{FIRST_PORT}")).collect();
        Self::from_addresses(cluster, addresses)
    }

    fn from_addresses(cluster: Cluster, addresses: Vec<String>) -> Self {
        let peers: Vec<String> = (1u64..)
            .zip(&addresses)
            .map(|(id, address)| format!("{id}={address}"))
            .collect();
        let group_arguments = ["--peers".to_owned(), peers.join(",")];
        let members = (1..).zip(addresses).map(|(id, address)| {
            let member = Member {
                address,
                group_arguments: group_arguments.to_vec(),
                child: None,
            };
            (id, member)
        });
        let mut group = Self {
            cluster,
            settings: Vec::new(),
            members: members.collect(),
        };
        group.update_addresses();
        group
    }

    /// Updates the member addresses that later workers and commands receive.
    fn update_addresses(&mut self) {
        let members = self.members.values();
        let addresses: Vec<&str> = members.map(|member| member.address.as_str()).collect();
        self.cluster.address = addresses.join(",");
    }

    /// Returns the ids of all members, including those that are not running.
    #[must_use]
    pub fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    /// Returns a member's listen address.
    #[must_use]
    pub fn address(&self, id: u64) -> &str {
        &self.members[&id].address
    }

    /// Returns a member's data directory.
    #[must_use]
    pub fn data(&self, id: u64) -> PathBuf {
        self.cluster.sandbox.path().join(member_name(id))
    }

    /// Returns a member's machine.
    #[must_use]
    pub fn machine(&self, id: u64) -> Machine {
        self.cluster.machine(&member_name(id))
    }

    /// Returns the command that starts a member.
    #[must_use]
    pub fn command(&self, id: u64) -> Command {
        let member = &self.members[&id];
        let mut words = vec!["coordinator", "--ready-json"];
        words.extend(self.settings.iter().map(String::as_str));
        let mut command = self.cluster.sandbox.muster();
        command
            .args(with_default_detect(words))
            .args(["--id", &id.to_string()])
            .args(["--listen", &member.address, "--data"])
            .arg(self.data(id))
            .args(&member.group_arguments);
        command
    }

    /// Restores a member's data directory from a backup, and returns the command's stdout.
    #[track_caller]
    pub fn restore(&self, id: u64, backup: &str) -> String {
        let mut command = self.cluster.sandbox.muster();
        command
            .args(["coordinator", "restore", backup, "--data"])
            .arg(self.data(id))
            .args(["--id", &id.to_string()])
            .args(&self.members[&id].group_arguments);
        let output = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts all members.
    pub fn start_all(&mut self) {
        for id in self.ids() {
            self.start(id);
        }
    }

    /// Starts or restarts a member, and waits until it is ready.
    #[track_caller]
    pub fn start(&mut self, id: u64) {
        let mut command = self.command(id);
        let child = self.cluster.children.len();
        self.cluster
            .spawn_coordinator(&member_name(id), &mut command);
        self.members.get_mut(&id).unwrap().child = Some(child);
    }

    /// Registers a newly added member under this id, without starting it. The member will start
    /// with `--join`.
    pub fn register_joiner(&mut self, id: u64, address: &str) {
        let join = vec!["--join".to_owned(), self.cluster.address.clone()];
        let member = Member {
            address: address.to_owned(),
            group_arguments: join,
            child: None,
        };
        self.members.insert(id, member);
        self.update_addresses();
    }

    /// Returns an address that no member uses.
    #[must_use]
    pub fn free_address(&self) -> String {
        unique_addresses(1).remove(0)
    }

    /// Returns the process id of a started member.
    #[must_use]
    #[track_caller]
    pub fn pid(&self, id: u64) -> u32 {
        let child = self.members[&id].child.expect("the member was started");
        self.cluster.children[child].id()
    }

    /// Sends a signal to a member.
    #[track_caller]
    pub fn signal(&self, id: u64, signal: Signal) {
        self.cluster.sandbox.kill(self.pid(id), signal);
    }

    /// Kills a member, and waits for it to exit.
    #[track_caller]
    pub fn kill(&mut self, id: u64) {
        self.signal(id, Signal::KILL);
        self.wait_for_exit(id);
    }

    /// Waits for a member to exit.
    #[track_caller]
    pub fn wait_for_exit(&mut self, id: u64) -> ExitStatus {
        let child = self.members.get_mut(&id).unwrap().child.take();
        let child = &mut self.cluster.children[child.expect("the member was started")];
        eventually(TIMEOUT, "a member to exit", || child.try_wait().unwrap())
    }

    /// Runs a command on a member's machine, with only that member's address.
    #[must_use]
    pub fn run_on_member(&self, id: u64, arguments: &[&str]) -> Output {
        self.run_on_member_with_timeout(id, 30, arguments)
    }

    /// Like [`run_on_member`](Self::run_on_member), for a command that the member must reject.
    /// Retries if the command gets no response within `timeout_s`, because that is not a rejection.
    #[must_use]
    pub fn run_expecting_rejection(&self, id: u64, timeout_s: u32, arguments: &[&str]) -> Output {
        for _ in 1..MAX_ATTEMPTS {
            let output = self.run_on_member_with_timeout(id, timeout_s, arguments);
            if !String::from_utf8_lossy(&output.stderr).contains("request timed out") {
                return output;
            }
        }
        self.run_on_member_with_timeout(id, timeout_s, arguments)
    }

    fn run_on_member_with_timeout(&self, id: u64, timeout_s: u32, arguments: &[&str]) -> Output {
        let timeout_s = timeout_s.to_string();
        let mut command = self.cluster.sandbox.muster();
        command
            .args(arguments)
            .args(["--timeout", &timeout_s, "--coordinator", self.address(id)]);
        if let Some(machines) = &self.cluster.machines {
            command = machines.network.command_on(self.machine(id), &command);
        }
        command.output().unwrap()
    }

    /// Returns the output of `muster coordinator status --json`, or `None` if no member responds.
    #[must_use]
    pub fn status(&self) -> Option<Value> {
        let mut command = self.cluster.sandbox.muster();
        group_status(&mut command, &self.cluster.address)
    }

    /// Waits until a member reports itself as the leader, and returns its id.
    #[must_use]
    #[track_caller]
    pub fn leader(&self) -> u64 {
        self.leader_other_than(0)
    }

    /// Waits until a member other than `other` is the leader, and returns its id.
    #[must_use]
    #[track_caller]
    pub fn leader_other_than(&self, other: u64) -> u64 {
        eventually(TIMEOUT, "a leader", || {
            let leader = find_leader(&self.status()?)?["id"].as_u64()?;
            (leader != other).then_some(leader)
        })
    }

    /// Calls `action` with the leader's id, and returns that id and the result. `action` must not
    /// cause an election. On a busy machine, a leader that stalls for half a second loses
    /// leadership. The result is then inconclusive, so `action` is retried.
    ///
    /// # Panics
    /// Panics if an election happens during every attempt.
    #[track_caller]
    pub fn with_stable_leader<T>(&self, mut action: impl FnMut(u64) -> T) -> (u64, T) {
        let mut elections = Vec::new();
        while elections.len() < MAX_ATTEMPTS {
            let before = self.leader_and_term();
            let result = action(before.0);
            let after = self.leader_and_term();
            if after == before {
                return (after.0, result);
            }
            elections.push((before, after));
        }
        panic!("an election happened during every attempt (leaders and terms): {elections:?}");
    }

    /// Returns the leader's id and term.
    #[track_caller]
    fn leader_and_term(&self) -> (u64, u64) {
        eventually(TIMEOUT, "a leader and its term", || {
            let status = self.status()?;
            let leader = find_leader(&status)?["id"].as_u64()?;
            Some((leader, status["term"].as_u64()?))
        })
    }

    /// Waits until these members have applied all committed entries.
    #[track_caller]
    pub fn wait_until_applied(&self, ids: &[u64]) {
        eventually(
            TIMEOUT,
            "the members to apply all committed entries",
            || {
                let status = self.status()?;
                let members = status["members"].as_array()?.iter();
                let selected = members
                    .filter(|member| member["id"].as_u64().is_some_and(|id| ids.contains(&id)));
                let applied: Vec<Option<u64>> =
                    selected.map(|member| member["applied"].as_u64()).collect();
                let committed = status["committed"].as_u64();
                let is_caught_up =
                    |applied: &Option<u64>| applied.is_some() && *applied == committed;
                (applied.len() == ids.len() && applied.iter().all(is_caught_up)).then_some(())
            },
        );
    }
}

/// Returns the name of a member's process, log and directory.
fn member_name(id: u64) -> String {
    format!("coordinator-{id}")
}

/// Returns the output of `muster coordinator status --json` for the group at these addresses, or
/// `None` if no member responds.
#[must_use]
pub fn group_status(muster: &mut Command, addresses: &str) -> Option<Value> {
    let arguments = ["coordinator", "status", "--json", "--timeout", "6"];
    let output = muster.args(arguments).args(["--coordinator", addresses]);
    let output = output.output().unwrap();
    // Exit code 3 means that some member did not respond.
    let has_status = matches!(output.status.code(), Some(0 | 3));
    has_status.then(|| serde_json::from_slice(&output.stdout).unwrap())
}

/// Returns the leader named in a group status, provided that this member also reports itself as the
/// leader.
#[must_use]
pub fn find_leader(status: &Value) -> Option<&Value> {
    let leader = status["leader"].as_u64()?;
    let mut members = status["members"].as_array()?.iter();
    members.find(|member| member["id"] == leader && member["role"] == "leader")
}
