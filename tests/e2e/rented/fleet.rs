//! A cluster whose machines each have a private disk at the same path. Job files and data are on
//! the submitter's disk alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use muster_tests::{Cluster, Machines, Network, eventually};
use serde_json::Value;

use super::BINARY;

pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const SUBMITTER: &str = "submitter";

pub(super) struct Fleet {
    pub(super) cluster: Cluster,
    is_secure: bool,
    pids: BTreeMap<String, u32>,
}

impl Fleet {
    /// Starts a coordinator with these arguments. Its default checkpoint folder is private too.
    pub(super) fn new(mut network: Network, arguments: &[&str]) -> Self {
        let mut cluster = Cluster::without_processes(BINARY);
        let disk = cluster.sandbox.path().join("disk");
        fs::create_dir(&disk).unwrap();
        network.use_private_disks(&disk);
        let by_name = ["coordinator", SUBMITTER].map(|it| (it.to_owned(), network.add_machine()));
        let by_name = BTreeMap::from(by_name);
        for file in ["small.toml", "digits.csv.gz"] {
            let copy = network.disk_of(by_name[SUBMITTER]).join(file);
            fs::copy(cluster.sandbox.path().join(file), copy).unwrap();
        }
        cluster.address = format!("{}:0", by_name["coordinator"].ip());
        cluster.machines = Some(Machines { network, by_name });
        let mut fleet = Self {
            cluster,
            is_secure: arguments.contains(&"--secure"),
            pids: BTreeMap::new(),
        };
        let checkpoints = fleet.checkpoints();
        let arguments = [
            arguments,
            &["--checkpoints", &checkpoints, "--gather-ms=200"],
        ]
        .concat();
        fleet.cluster.start_coordinator_with(&arguments);
        fleet
    }

    /// Returns a path on the private disk, as every machine sees it.
    pub(super) fn on_disk(&self, name: &str) -> PathBuf {
        self.cluster.sandbox.path().join("disk").join(name)
    }

    pub(super) fn checkpoints(&self) -> String {
        self.on_disk("checkpoints").display().to_string()
    }

    /// Returns the path at which the test reaches a machine's disk.
    pub(super) fn disk_of(&self, machine: &str) -> PathBuf {
        self.cluster
            .network()
            .disk_of(self.cluster.machine(machine))
    }

    /// Returns a command that keeps all of its files on its machine's disk.
    fn muster(&self) -> Command {
        let mut command = self.cluster.sandbox.muster();
        command
            .env("MUSTER_WORK", self.on_disk("state"))
            .envs(self.cluster.environment.clone())
            .env("HOME", self.on_disk(""))
            .env("XDG_STATE_HOME", self.on_disk("state"))
            .env("MUSTER_CACHE", self.on_disk("cache"))
            .env("MUSTER_COORDINATOR", &self.cluster.address);
        command
    }

    /// Starts a worker on a new machine.
    pub(super) fn add_worker(&mut self, name: &str) {
        self.add_worker_with(name, &[]);
    }

    pub(super) fn add_worker_with(&mut self, name: &str, arguments: &[&str]) {
        let machines = self.cluster.machines.as_mut().unwrap();
        let machine = machines.network.add_machine();
        machines.by_name.insert(name.to_owned(), machine);
        let mut command = self.muster();
        command.args(["worker", "--join", &self.cluster.address, "--name", name]);
        command
            .arg("--state")
            .arg(self.on_disk("worker"))
            .args(arguments);
        if self.is_secure {
            let token = self.cluster.token("worker", &["--name", name]);
            command.args(["--token", &token, "--run-as", "worker"]);
        }
        let pid = self.cluster.spawn(name, command.stdout(Stdio::null())).id();
        self.pids.insert(name.to_owned(), pid);
    }

    pub(super) fn pid(&self, worker: &str) -> u32 {
        self.pids[worker]
    }

    /// Destroys a machine with its disk.
    pub(super) fn destroy(&mut self, name: &str) {
        let machine = self.cluster.machine(name);
        let machines = self.cluster.machines.as_mut().unwrap();
        machines.network.destroy(machine);
    }

    pub(super) fn command_on(&self, machine: &str, arguments: &[&str]) -> Command {
        let network = self.cluster.network();
        network.command_on(self.cluster.machine(machine), self.muster().args(arguments))
    }

    /// Runs a command that must succeed on a machine, and returns its stdout.
    #[track_caller]
    pub(super) fn run_on(&self, machine: &str, arguments: &[&str]) -> String {
        let output = self.command_on(machine, arguments).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {stderr}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    pub(super) fn submit(&self, job: &str, settings: &[&str]) {
        let settings = settings.iter().flat_map(|setting| ["--set", setting]);
        let arguments: Vec<&str> = ["submit", job].into_iter().chain(settings).collect();
        self.run_on(SUBMITTER, &arguments);
    }

    /// Returns a worker's line of `muster nodes --json`.
    pub(super) fn node(&self, worker: &str) -> Value {
        let lines = self.cluster.run_ok(&["nodes", "--json"]);
        let mut nodes = lines.lines().map(|line| line.parse::<Value>().unwrap());
        nodes.find(|node| node["worker"] == worker).unwrap()
    }

    /// Returns the distinct lists of holders of a job's checkpoint files.
    pub(super) fn holders(&self, job: &str) -> Vec<Vec<String>> {
        let shown = self.cluster.json(&["show", job, "--json"]);
        let manifests = shown["checkpoints"].as_array().unwrap().iter();
        let files = manifests.flat_map(|manifest| manifest["files"].as_array().unwrap());
        let holders = files.map(|file| serde_json::from_value(file["holders"].clone()).unwrap());
        Vec::from_iter(holders.collect::<BTreeSet<Vec<String>>>())
    }

    #[track_caller]
    pub(super) fn wait_for_holders(&self, job: &str, expected: [&str; 2]) {
        let description = format!("the holders {expected:?}");
        eventually(TIMEOUT, &description, || {
            (self.holders(job) == [expected]).then_some(())
        });
    }

    /// Returns the checkpoint files in a worker's file store.
    pub(super) fn stored_files(&self, worker: &str) -> Vec<PathBuf> {
        let list = |folder| fs::read_dir(folder).into_iter().flatten().flatten();
        let folders = list(self.disk_of(worker).join("worker/files"));
        let folders = folders.filter(|it| it.file_name().to_string_lossy().starts_with("job-"));
        let files = folders.flat_map(|folder| list(folder.path()));
        files.map(|file| file.path()).collect()
    }
}
