//! A test cluster: a coordinator and workers that are started as separate commands.

#![allow(
    clippy::missing_panics_doc,
    reason = "test helpers panic on failure, like assertions"
)]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::detect::with_default_detect;
use crate::failpoints::Failpoints;
use crate::network::{Machine, Network};
use crate::outcome::parse_hashes;
use crate::port::ReservedPort;
use crate::sandbox::Sandbox;
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

const COORDINATOR: &str = "coordinator";

/// A coordinator and its workers in a sandbox. Dropping it kills them.
#[derive(Debug)]
pub struct Cluster {
    /// The sandbox that the processes run in.
    pub sandbox: Sandbox,
    /// The coordinator's address or, for a Raft group, the comma-separated addresses of all
    /// members.
    pub address: String,
    /// The started processes, in start order.
    pub children: Vec<Child>,
    /// The index of the newest coordinator in `children`.
    coordinator: usize,
    /// Extra arguments for every start of the coordinator.
    settings: Vec<String>,
    /// Environment variables for workers that are started later.
    pub environment: Vec<(String, String)>,
    /// The simulated machine of each process, if network namespaces are used.
    pub machines: Option<Machines>,
    /// Keeps other tests off the coordinator's default port while it is down.
    _port: ReservedPort,
}

/// The simulated machines of a cluster, by process name.
#[derive(Debug)]
pub struct Machines {
    /// The network that connects them.
    pub network: Network,
    /// The machines, keyed by `coordinator` or a worker name.
    pub by_name: BTreeMap<String, Machine>,
}

impl Cluster {
    /// Starts a coordinator from this binary: `Cluster::new(env!("CARGO_BIN_EXE_muster"))`.
    #[must_use]
    pub fn new(binary: &str) -> Self {
        Self::with(binary, &[])
    }

    /// Like [`new`](Self::new), with extra coordinator arguments.
    #[must_use]
    pub fn with(binary: &str, settings: &[&str]) -> Self {
        let mut cluster = Self::without_processes(binary);
        cluster.settings = settings.iter().map(ToString::to_string).collect();
        cluster.start_coordinator();
        cluster
    }

    /// Creates a cluster without starting its coordinator.
    #[must_use]
    pub fn without_processes(binary: &str) -> Self {
        let port = ReservedPort::any();
        Self {
            sandbox: Sandbox::new(binary),
            address: port.address.to_string(),
            children: Vec::new(),
            coordinator: 0,
            settings: Vec::new(),
            environment: Vec::new(),
            machines: None,
            _port: port,
        }
    }

    /// Creates a cluster with one machine per name, without starting any process. The first machine
    /// is the coordinator's.
    #[must_use]
    pub fn on_machines(binary: &str, mut network: Network, names: &[&str]) -> Self {
        let by_name: BTreeMap<String, Machine> = names
            .iter()
            .map(|name| ((*name).to_owned(), network.add_machine()))
            .collect();
        let address = format!("{}:0", by_name[names[0]].ip());
        let mut cluster = Self::without_processes(binary);
        cluster.address = address;
        cluster.machines = Some(Machines { network, by_name });
        cluster
    }

    /// Enables these failpoints for the ranks of workers that are started later.
    pub fn use_failpoints(&mut self, failpoints: &Failpoints) {
        let (name, value) = failpoints.env_var();
        self.environment.push((name.to_owned(), value));
    }

    /// Waits until `num` workers are connected, so that a job can start on all of them.
    #[track_caller]
    pub fn wait_for_workers(&self, num: usize) {
        eventually(TIMEOUT, "the workers", || {
            let nodes = self.run_ok(&["nodes", "--json"]);
            (nodes.matches("\"connected\":true").count() == num).then_some(())
        });
    }

    /// Returns the machine of a process.
    ///
    /// # Panics
    /// Panics if the process has no simulated machine.
    #[must_use]
    pub fn machine(&self, name: &str) -> Machine {
        self.machines.as_ref().unwrap().by_name[name]
    }

    /// Returns the network between the machines.
    ///
    /// # Panics
    /// Panics if the cluster has no simulated machines.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.machines.as_ref().unwrap().network
    }

    /// Starts a process, and appends its stderr to `<name>.log`.
    pub fn spawn(&mut self, name: &str, command: &mut Command) -> &mut Child {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path(name))
            .unwrap();
        if self.machines.is_some() && command.get_args().next() == Some("coordinator".as_ref()) {
            // A cluster on several machines is open, unless its test passes `--secure`.
            command.env("MUSTER_INSECURE", "1");
        }
        let wrapped = self.machines.as_ref().and_then(|machines| {
            let machine = machines.by_name.get(name)?;
            Some(machines.network.command_on(*machine, command))
        });
        let child = match wrapped {
            // `Command` does not expose its stdio settings, so they cannot be copied.
            Some(mut wrapped) if name.starts_with(COORDINATOR) => {
                wrapped.stdout(Stdio::piped()).stderr(log).spawn()
            }
            Some(mut wrapped) => wrapped.stdout(Stdio::null()).stderr(log).spawn(),
            None => command.stderr(log).spawn(),
        };
        self.children.push(child.unwrap());
        self.children.last_mut().unwrap()
    }

    /// Returns the path of the file that holds a process's stderr.
    #[must_use]
    pub fn log_path(&self, name: &str) -> PathBuf {
        self.sandbox.path().join(format!("{name}.log"))
    }

    /// Waits until the first process of a job on a worker has a log, and returns its path.
    #[must_use]
    #[track_caller]
    pub fn first_process_log(&self, worker: &str) -> PathBuf {
        eventually(TIMEOUT, "a rank's log", || {
            let mut folders = vec![self.sandbox.state_dir().join(worker)];
            while let Some(folder) = folders.pop() {
                for entry in std::fs::read_dir(&folder).ok()?.flatten() {
                    let path = entry.path();
                    if path.is_dir() {
                        folders.push(path);
                    } else if path.file_name().is_some_and(|name| name == "p1.log") {
                        return Some(path);
                    }
                }
            }
            None
        })
    }

    /// Waits until a process has logged `num` refused connections, each with `message`.
    pub fn wait_for_refusals(&self, name: &str, message: &str, num: usize) {
        eventually(TIMEOUT, "the refused connections", || {
            let log = std::fs::read_to_string(self.log_path(name)).unwrap();
            (log.matches(message).count() == num).then_some(())
        });
    }

    /// Starts or restarts the coordinator, always at the same address, and returns its process id.
    pub fn start_coordinator(&mut self) -> u32 {
        self.start_coordinator_with(&[])
    }

    /// Like [`start_coordinator`](Self::start_coordinator), with extra arguments for this start.
    ///
    /// # Panics
    /// Panics if the coordinator does not become ready.
    pub fn start_coordinator_with(&mut self, arguments: &[&str]) -> u32 {
        let data = self.data();
        self.coordinator = self.children.len();
        let mut words = vec!["coordinator", "--ready-json", "--listen", &self.address];
        words.extend(self.settings.iter().map(String::as_str));
        words.extend(arguments);
        let mut command = self.sandbox.muster();
        command.args(with_default_detect(words));
        command.arg("--data").arg(data);
        let (pid, address) = self.spawn_coordinator(COORDINATOR, &mut command);
        self.address = address;
        pid
    }

    /// Starts a coordinator from a command with `--ready-json`, and waits until it is ready.
    /// Returns its process id and address.
    ///
    /// # Panics
    /// Panics if the coordinator does not become ready.
    #[track_caller]
    pub fn spawn_coordinator(&mut self, name: &str, command: &mut Command) -> (u32, String) {
        let child = self.spawn(name, command.stdout(Stdio::piped()));
        let pid = child.id();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap_or_else(|error| {
            let log = std::fs::read_to_string(self.log_path(name)).unwrap_or_default();
            panic!("{name} did not become ready: {line:?} ({error})\n{log}")
        });
        (pid, ready["addr"].as_str().unwrap().to_owned())
    }

    /// Returns the coordinator's data directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.sandbox.path().join("data")
    }

    /// Returns the coordinator's process id.
    #[must_use]
    pub fn coordinator(&self) -> u32 {
        self.children[self.coordinator].id()
    }

    /// Kills the coordinator, and waits for it to exit.
    ///
    /// # Panics
    /// Panics if no coordinator is running.
    pub fn kill_coordinator(&mut self) {
        self.sandbox.kill(self.coordinator(), Signal::KILL);
        self.children[self.coordinator].wait().unwrap();
    }

    /// Starts a worker, and returns its process id.
    pub fn start_worker(&mut self, name: &str, devices: u32) -> u32 {
        self.start_worker_as(name, name, &["--devices", &devices.to_string()])
    }

    /// Starts a worker with these arguments and the state directory `folder`. Returns its process
    /// id.
    pub fn start_worker_as(&mut self, name: &str, folder: &str, arguments: &[&str]) -> u32 {
        let mut command = self.sandbox.muster();
        command.args(["worker", "--join", &self.address, "--name", name]);
        if self.machines.is_some() {
            command.args(["--host", &self.machine(name).ip()]);
        }
        // Several workers share this machine, so give each its own state directory instead of the
        // default.
        command
            .arg("--state")
            .arg(self.sandbox.state_dir().join(folder))
            .args(arguments)
            .envs(self.environment.clone())
            .stdout(Stdio::null());
        self.spawn(name, &mut command).id()
    }

    /// Returns the value for `--coordinator` and `--join`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Runs a command with the coordinator's address, and returns its output.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.sandbox
            .muster()
            .args(arguments)
            .args(["--coordinator", &self.address])
            .output()
            .unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[must_use]
    #[track_caller]
    pub fn run_ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Prints the logs of all processes, to accompany a test failure.
    fn print_logs(&self) {
        let Ok(files) = std::fs::read_dir(self.sandbox.path()) else {
            return;
        };
        for file in files.flatten() {
            let path = file.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                let log = std::fs::read_to_string(&path).unwrap_or_default();
                eprintln!("-- {}:\n{log}", path.display());
            }
        }
    }

    /// Submits a job with these settings.
    ///
    /// # Panics
    /// Panics if the coordinator does not queue it as a new job.
    #[track_caller]
    pub fn submit(&self, job: &str, settings: &[&str]) {
        let settings = settings.iter().flat_map(|setting| ["--set", setting]);
        let arguments: Vec<&str> = ["submit", job, "--json"]
            .into_iter()
            .chain(settings)
            .collect();
        assert_eq!(self.json(&arguments)["status"], "queued");
    }

    /// Returns a job's events so far.
    #[must_use]
    #[track_caller]
    pub fn events(&self, job: &str) -> Vec<Value> {
        let text = self.run_ok(&["logs", job, "--events"]);
        let lines = text.lines();
        lines
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Returns a job's events of one kind so far.
    #[must_use]
    #[track_caller]
    pub fn events_of_kind(&self, job: &str, kind: &str) -> Vec<Value> {
        let mut events = self.events(job);
        events.retain(|event| event["event"] == kind);
        events
    }

    /// Waits for a job, checks that it completed, and returns its final hashes.
    #[must_use]
    #[track_caller]
    pub fn hashes(&self, job: &str) -> [String; 3] {
        let output = self.run_ok(&["wait", job]);
        assert!(output.contains("completed"), "{output}");
        parse_hashes(&self.events_of_kind(job, "finished").pop().unwrap())
    }

    /// Runs a command that must succeed, and parses its stdout as one JSON value.
    #[must_use]
    #[track_caller]
    pub fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run_ok(arguments)).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        for child in &mut self.children {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
