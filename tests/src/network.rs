//! Simulated machines on a network that can be partitioned: per-test network namespaces joined by a
//! bridge. Requires `unshare`, `nsenter`, `ip` and permission to create user namespaces. Without
//! them, a test prints a notice and is skipped.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::sandbox::send_signal;
use crate::wait::eventually;

/// The environment variable that marks a test process as running inside its namespaces.
const IN_NAMESPACE_ENV_VAR: &str = "MUSTER_TESTS_INSIDE";

/// A bridge in this process's namespace, and the machines connected to it.
#[derive(Debug)]
pub struct Network {
    machines: Vec<Child>,
    /// The directory at which each machine has a private disk, if machines have disks.
    disk: Option<PathBuf>,
}

/// A machine on the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine(usize);

impl Network {
    /// The address of the host, on which the test itself runs.
    pub const HOST: &str = "10.77.0.254";

    /// Reruns the named test in a child process with its own namespaces. Returns the network in the
    /// child. In the parent, returns `None` after the child exits, and the test should return.
    ///
    /// # Panics
    /// Panics if the test fails in the child process.
    #[must_use]
    pub fn enter(test: &str) -> Option<Self> {
        Self::enter_with(test, unshare())
    }

    /// Like [`Self::enter`], but a root user stays root, and so can mount disk images.
    ///
    /// # Panics
    /// Panics if the test fails in the child process.
    #[must_use]
    pub fn enter_privileged(test: &str) -> Option<Self> {
        let privileged = || {
            let mut command = Command::new("unshare");
            command.args(["--net", "--mount"]);
            command
        };
        match privileged().arg("true").output() {
            Ok(output) if output.status.success() => Self::enter_with(test, privileged()),
            _ => Self::enter(test),
        }
    }

    fn enter_with(test: &str, mut command: Command) -> Option<Self> {
        if std::env::var_os(IN_NAMESPACE_ENV_VAR).is_some() {
            return Some(Self::create_bridge());
        }
        if let Err(reason) = probe_namespace_support() {
            // The test runner shows this only if output capture is disabled.
            eprintln!("SKIPPED: network namespaces are unavailable: {reason}");
            return None;
        }
        let program = std::env::current_exe().expect("find the test executable");
        command
            .arg(program)
            // Filter by the test's name without its module path. The name must be unique.
            .args([test, "--nocapture", "--include-ignored"])
            .env(IN_NAMESPACE_ENV_VAR, "1");
        let output = command.output().expect("run unshare");
        let decode = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let stdout = decode(&output.stdout);
        let stderr = decode(&output.stderr);
        println!("{stdout}");
        eprintln!("{stderr}");
        assert!(output.status.success(), "{test} failed in its namespaces");
        assert!(
            stdout.contains(" 1 passed"),
            "{test} does not match exactly one test"
        );
        None
    }

    fn create_bridge() -> Self {
        ip("link set lo up");
        ip("link add br0 type bridge");
        ip(&format!("addr add {}/24 dev br0", Self::HOST));
        // Pin the bridge's MAC address. By default the bridge borrows one port's address, and
        // switches to another when that port is cut. Machines would then send to the old address
        // until their ARP entries expire.
        ip("link set br0 address 02:00:00:00:00:fe");
        ip("link set br0 up");
        Self {
            machines: Vec::new(),
            disk: None,
        }
    }

    /// Gives every machine an empty disk of its own at `directory`. Call this before adding any.
    pub fn use_private_disks(&mut self, directory: &Path) {
        self.disk = Some(directory.to_owned());
    }

    /// Returns the path at which the test reaches a machine's private disk.
    ///
    /// # Panics
    /// Panics if machines have no disks.
    #[must_use]
    pub fn disk_of(&self, machine: Machine) -> PathBuf {
        let disk = self.disk.as_ref().expect("machines have disks").display();
        format!("/proc/{}/root{disk}", self.machines[machine.0 - 1].id()).into()
    }

    /// Removes a machine without warning: its link, its processes and its disk.
    pub fn destroy(&mut self, machine: Machine) {
        self.cut(machine);
        self.kill_processes(machine, None);
    }

    /// Kills all processes of a machine, which keeps its link and its disk.
    pub fn halt(&self, machine: Machine) {
        self.kill_processes(machine, Some(self.machines[machine.0 - 1].id()));
    }

    fn kill_processes(&self, machine: Machine, except: Option<u32>) {
        let namespace = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let destroyed = namespace(self.machines[machine.0 - 1].id());
        assert!(destroyed.is_some() && destroyed != namespace(std::process::id()));
        eventually(
            Duration::from_secs(10),
            "the machine's processes to exit",
            || {
                let entries = std::fs::read_dir("/proc").ok()?.flatten();
                let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
                let pids = pids.filter(|pid| Some(*pid) != except);
                let pids: Vec<u32> = pids.filter(|pid| namespace(*pid) == destroyed).collect();
                for pid in &pids {
                    send_signal(*pid, Signal::KILL);
                }
                pids.is_empty().then_some(())
            },
        );
    }

    /// Adds a machine to the network.
    ///
    /// # Panics
    /// Panics if the namespace or its link cannot be created.
    pub fn add_machine(&mut self) -> Machine {
        // `cat` exits when its stdin closes, so the machine does not outlive this process.
        let mut unshare = Command::new("unshare");
        match &self.disk {
            Some(disk) => {
                let script = r#"mount -t tmpfs disk "$0" && echo ready && exec cat"#;
                unshare
                    .args(["--net", "--mount", "sh", "-c", script])
                    .arg(disk)
            }
            None => unshare.args(["--net", "sh", "-c", "echo ready; exec cat"]),
        };
        let mut child = unshare
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("start unshare");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("stdout is piped"))
            .read_line(&mut line)
            .expect("read the output of unshare");
        assert_eq!(line, "ready\n");
        let pid = child.id();
        self.machines.push(child);
        let machine = Machine(self.machines.len());
        let port = machine.port();
        let address = machine.ip();
        ip(&format!(
            "link add {port} type veth peer name eth0 netns {pid}"
        ));
        ip(&format!("link set {port} master br0"));
        ip(&format!("link set {port} up"));
        self.run_ip_on(machine, "link set lo up");
        self.run_ip_on(machine, &format!("addr add {address}/24 dev eth0"));
        self.run_ip_on(machine, "link set eth0 up");
        machine
    }

    /// Wraps `command` so that it runs on a machine.
    #[must_use]
    pub fn command_on(&self, machine: Machine, command: &Command) -> Command {
        let mut wrapped = Command::new("nsenter");
        wrapped.arg(self.namespace(machine));
        if let Some(disk) = &self.disk {
            let pid = self.machines[machine.0 - 1].id();
            wrapped.arg(format!("--mount=/proc/{pid}/ns/mnt"));
            wrapped.args(["env", "-C"]).arg(disk);
        }
        wrapped.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(name, value),
                None => wrapped.env_remove(name),
            };
        }
        if let Some(folder) = command.get_current_dir() {
            wrapped.current_dir(folder);
        }
        wrapped
    }

    /// Starts dropping all packets to and from a machine.
    pub fn cut(&self, machine: Machine) {
        ip(&format!("link set {} nomaster", machine.port()));
    }

    /// Restores the connectivity that [`cut`](Self::cut) removed.
    pub fn reconnect(&self, machine: Machine) {
        ip(&format!("link set {} master br0", machine.port()));
    }

    /// Starts dropping all packets between two machines.
    pub fn cut_between(&self, first: Machine, second: Machine) {
        self.run_ip_on(first, &format!("route add blackhole {}/32", second.ip()));
        self.run_ip_on(second, &format!("route add blackhole {}/32", first.ip()));
    }

    /// Restores the connectivity that [`cut_between`](Self::cut_between) removed.
    pub fn reconnect_between(&self, first: Machine, second: Machine) {
        self.run_ip_on(first, &format!("route del blackhole {}/32", second.ip()));
        self.run_ip_on(second, &format!("route del blackhole {}/32", first.ip()));
    }

    fn namespace(&self, machine: Machine) -> String {
        format!("--net=/proc/{}/ns/net", self.machines[machine.0 - 1].id())
    }

    fn run_ip_on(&self, machine: Machine, arguments: &str) {
        let mut command = Command::new("nsenter");
        command.arg(self.namespace(machine)).arg("ip");
        run_checked(command.args(arguments.split(' ')));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for machine in &mut self.machines {
            // The process may have exited already.
            let _ = machine.kill();
            let _ = machine.wait();
        }
    }
}

impl Machine {
    /// Returns the machine's IP address.
    #[must_use]
    pub fn ip(self) -> String {
        format!("10.77.0.{}", self.0)
    }

    /// Returns the name of the machine's bridge port.
    fn port(self) -> String {
        format!("port{}", self.0)
    }
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net"]);
    command
}

/// Checks that the user can create namespaces, bridges and veth pairs.
fn probe_namespace_support() -> Result<(), String> {
    let script = "ip link add br0 type bridge && ip link add probe0 type veth peer name probe1 && \
                  unshare --net nsenter --net=/proc/self/ns/net true";
    let output = unshare()
        .args(["sh", "-c", script])
        .output()
        .map_err(|error| format!("unshare: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(stderr.lines().collect::<Vec<_>>().join("; "))
}

fn ip(arguments: &str) {
    run_checked(Command::new("ip").args(arguments.split(' ')));
}

#[track_caller]
fn run_checked(command: &mut Command) {
    let output = command.output().expect("run a network command");
    assert!(output.status.success(), "{command:?}: {output:?}");
}
