//! A cluster of machines with private disks, and the disasters that can happen to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use muster_tests::{LONG_DETECT, Machine, Network, S3, Sandbox, eventually};
use serde_json::Value;

use super::{BINARY, TIMEOUT};

pub(super) const WORKERS: [&str; 2] = ["w1", "w2"];
const MEMBERS: [&str; 3] = ["c1", "c2", "c3"];
/// The machine on which the users work.
const LAPTOP: &str = "laptop";

const PYTHON_PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../python");

const STEP_DELAY: Duration = Duration::from_millis(40);

/// The place of the checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Location {
    SharedFolder,
    Bucket,
    FileStores,
}

pub(super) struct Site {
    pub(super) sandbox: Sandbox,
    pub(super) s3: S3,
    pub(super) members: &'static [&'static str],
    location: Location,
    /// The address of the server that slows the ranks down.
    pacer: String,
    network: Network,
    machines: BTreeMap<&'static str, Machine>,
    daemons: BTreeMap<&'static str, Child>,
    /// Whether the disks are ext4 images. Otherwise a power loss keeps unsynced writes.
    has_images: bool,
}

impl Site {
    /// Starts a group of `num_members` coordinators, and two workers.
    pub(super) fn new(mut network: Network, location: Location, num_members: usize) -> Self {
        let mut sandbox = Sandbox::new(BINARY);
        let s3 = S3::bind(Network::HOST);
        sandbox.environment = s3.variables();
        fs::create_dir(sandbox.path().join("disk")).unwrap();
        network.use_private_disks(&sandbox.path().join("disk"));
        let members = &MEMBERS[..num_members];
        let names = members.iter().chain(&WORKERS).chain([&LAPTOP]);
        let mut site = Self {
            machines: names.map(|name| (*name, network.add_machine())).collect(),
            daemons: BTreeMap::new(),
            has_images: true,
            pacer: start_pacer(),
            sandbox,
            s3,
            members,
            location,
            network,
        };
        // The name of a user then comes from the environment.
        site.shell(LAPTOP, "mount --bind /dev/null /etc/passwd");
        fs::write(site.path("nsswitch.conf"), "passwd: files\nhosts: files\n").unwrap();
        site.shell(
            LAPTOP,
            "mount --bind $SITE/nsswitch.conf /etc/nsswitch.conf",
        );
        fs::write(site.path("clock.c"), include_str!("shifted_clock.c")).unwrap();
        site.shell(LAPTOP, "cc -shared -fPIC -o $SITE/clock.so $SITE/clock.c");
        let format = "truncate -s 1G $IMAGE && mkfs.ext4 -q -E lazy_itable_init=1,lazy_journal_init=1 $IMAGE";
        let mount = format!("{format} && mount -o loop,commit=1,noinit_itable $IMAGE $DISK");
        site.has_images = site
            .servers()
            .all(|name| site.try_shell(name, &mount).status.success());
        if !site.has_images {
            eprintln!(
                "SKIPPED: no disk image can be mounted, so a power loss keeps unsynced writes"
            );
        }
        site.start_all();
        site
    }

    /// Returns a path that all machines share.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.sandbox.path().join(name)
    }

    /// Returns a path on the private disk, as each machine sees it.
    fn on_disk(&self, name: &str) -> PathBuf {
        self.path("disk").join(name)
    }

    /// Returns the path at which the test reaches the users' files.
    pub(super) fn laptop(&self) -> PathBuf {
        self.network.disk_of(self.machines[LAPTOP])
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.members.iter().copied().chain(WORKERS)
    }

    fn try_shell(&self, machine: &str, script: &str) -> Output {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("cd / && {script}")]);
        shell
            .env("SITE", self.sandbox.path())
            .env("DISK", self.path("disk"));
        shell.env("IMAGE", self.path(&format!("{machine}.image")));
        shell.env("SNAPSHOT", self.path(&format!("{machine}.snapshot")));
        let mut command = self.network.command_on(self.machines[machine], &shell);
        command.output().unwrap()
    }

    #[track_caller]
    fn shell(&self, machine: &str, script: &str) {
        let output = self.try_shell(machine, script);
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// Returns the output of a script on a machine, whose disk is `$DISK`.
    pub(super) fn output_of(&self, machine: &str, script: &str) -> String {
        let output = self.try_shell(machine, script);
        assert!(!output.stdout.is_empty(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn address(&self, member: &str) -> String {
        format!("{}:4600", self.machines[member].ip())
    }

    fn addresses(&self) -> String {
        Vec::from_iter(self.members.iter().map(|it| self.address(it))).join(",")
    }

    /// Returns the arguments that name a member's data directory and its group.
    fn member_arguments(&self, member: &str) -> [String; 3] {
        let peers = self
            .members
            .iter()
            .map(|it| format!("{}={}", &it[1..], self.address(it)));
        [
            format!("--data={}", self.on_disk("data").display()),
            format!("--id={}", &member[1..]),
            format!("--peers={}", Vec::from_iter(peers).join(",")),
        ]
    }

    fn muster(&self) -> Command {
        let mut command = self.sandbox.muster();
        command
            .env("HOME", self.on_disk(""))
            .env("PYTHONPATH", PYTHON_PACKAGE)
            .env("MUSTER_CACHE", self.on_disk("cache"))
            .env("MUSTER_WORK", self.on_disk("work"))
            .env("MUSTER_COORDINATOR", self.addresses());
        command
    }

    /// Runs a command as a user.
    pub(super) fn try_run(&self, user: &str, arguments: &[&str]) -> Output {
        self.try_run_in(".", user, arguments)
    }

    /// Runs a command as a user, in a folder of the laptop's disk.
    pub(super) fn try_run_in(&self, folder: &str, user: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new("env");
        for (name, value) in self.muster().get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.args(["-C", folder, BINARY]);
        command.args(arguments).env("USER", user);
        let mut command = self.network.command_on(self.machines[LAPTOP], &command);
        command.output().unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[track_caller]
    pub(super) fn run(&self, user: &str, arguments: &[&str]) -> String {
        let output = self.try_run(user, arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that prints one JSON value per line.
    #[track_caller]
    pub(super) fn json(&self, arguments: &[&str]) -> Vec<Value> {
        let lines = self.run("admin", arguments);
        lines
            .lines()
            .map(|it| serde_json::from_str(it).unwrap())
            .collect()
    }

    fn start(&mut self, name: &'static str) {
        let mut command = self.muster();
        if self.members.contains(&name) {
            let checkpoints = match self.location {
                Location::SharedFolder => self.path("checkpoints").display().to_string(),
                Location::Bucket => self.s3.url("jobs"),
                Location::FileStores => self.on_disk("checkpoints").display().to_string(),
            };
            command.args(["coordinator", "--dashboard=none", "--gather-ms=200"]);
            command.arg(LONG_DETECT);
            command
                .args(["--checkpoints", &checkpoints])
                .args(self.member_arguments(name));
            command.args(["--listen", &self.address(name)]);
            command.env("MUSTER_INSECURE", "1");
            command.env("LD_PRELOAD", self.path("clock.so"));
            command.env("CLOCK_SHIFT_LINK", self.path("clock-shift"));
        } else {
            command.args([
                "worker",
                "--devices=2",
                "--name",
                name,
                "--join",
                &self.addresses(),
            ]);
            command.arg("--state").arg(self.on_disk("worker"));
            command.env("MUSTER_RANK_HALT", &self.pacer);
        }
        let log = self.path(&format!("{name}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let mut command = self.network.command_on(self.machines[name], &command);
        let daemon = command.stdout(Stdio::null()).stderr(log).spawn().unwrap();
        self.daemons.insert(name, daemon);
    }

    /// Starts the daemons that are down, and waits until the workers are online.
    pub(super) fn start_all(&mut self) {
        for name in self.servers() {
            if !self.daemons.contains_key(name) {
                self.start(name);
            }
        }
        eventually(TIMEOUT, "the workers", || {
            let nodes = self.try_run("admin", &["nodes", "--json"]).stdout;
            let online = String::from_utf8(nodes)
                .unwrap()
                .matches("\"connected\":true")
                .count();
            (online == WORKERS.len()).then_some(())
        });
    }

    /// Kills a machine's processes.
    pub(super) fn halt(&mut self, name: &'static str) {
        self.network.halt(self.machines[name]);
        if let Some(mut daemon) = self.daemons.remove(name) {
            daemon.wait().unwrap();
        }
    }

    /// Halts a machine, and drops the writes that have not reached its disk.
    pub(super) fn cut_power(&mut self, name: &'static str) {
        self.halt(name);
        if self.has_images {
            let script = "cp --sparse=always $IMAGE $IMAGE.copy && umount -l $DISK && \
                          mv $IMAGE.copy $IMAGE && mount -o loop,commit=1,noinit_itable $IMAGE $DISK";
            self.shell(name, script);
        }
    }

    /// Halts a machine, and empties its disk.
    pub(super) fn wipe(&mut self, name: &'static str) {
        self.halt(name);
        self.shell(name, "rm -rf $DISK/* && sync -f $DISK");
    }

    /// Halts the coordinators, and copies their disks.
    pub(super) fn take_snapshots(&mut self) {
        self.members.iter().for_each(|name| self.halt(name));
        for name in self.members {
            self.shell(name, "rm -rf $SNAPSHOT && cp -a $DISK/data $SNAPSHOT");
        }
    }

    /// Halts the coordinators, and returns their disks to the snapshots.
    pub(super) fn roll_back(&mut self) {
        self.members.iter().for_each(|name| self.wipe(name));
        for name in self.members {
            self.shell(name, "cp -a $SNAPSHOT $DISK/data && sync -f $DISK");
        }
    }

    pub(super) fn back_up(&self) {
        self.shell(LAPTOP, "rm -rf $SITE/backup");
        let backup = self.path("backup").display().to_string();
        self.run("admin", &["coordinator", "backup", &backup]);
    }

    /// Halts the coordinators, and replaces their disks' contents with the backup.
    pub(super) fn restore(&mut self) {
        self.members.iter().for_each(|name| self.wipe(name));
        for name in self.members {
            let mut command = self.muster();
            command
                .args(["coordinator", "restore"])
                .arg(self.path("backup"));
            command.args(self.member_arguments(name));
            let output = self
                .network
                .command_on(self.machines[name], &command)
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    }

    /// Sets the difference between the coordinators' clocks and the real time.
    pub(super) fn shift_clock(&self, seconds: i64) {
        self.shell(LAPTOP, &format!("ln -sfn -- {seconds} $SITE/clock-shift"));
    }

    /// Returns the names of the files in all checkpoint locations, by the name of the job's folder.
    pub(super) fn stored_files(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut files: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut add = |path: &Path| {
            let mut names = path.iter().rev().map(|name| name.to_str().unwrap());
            let name = names.next().unwrap();
            let folder = names.next().unwrap();
            let folder = folder.strip_prefix("job-").unwrap_or(folder);
            files
                .entry(folder.to_owned())
                .or_default()
                .insert(name.to_owned());
        };
        self.s3.keys().iter().for_each(|key| add(key.as_ref()));
        let disks = self
            .servers()
            .map(|name| self.network.disk_of(self.machines[name]));
        let stores = disks.flat_map(|disk| ["worker/files", "data/files"].map(|it| disk.join(it)));
        let list = |folder| {
            fs::read_dir(folder)
                .into_iter()
                .flatten()
                .flatten()
                .map(|it| it.path())
        };
        let roots = stores.chain([self.path("checkpoints")]);
        roots
            .flat_map(list)
            .flat_map(list)
            .for_each(|path| add(&path));
        files.retain(|folder, _| !folder.starts_with("inputs-"));
        files
    }
}

/// Starts a failpoint server that delays every step, and returns its address. Jobs that train until
/// they are stopped would otherwise take all of the CPU time.
fn start_pacer() -> String {
    let listener = TcpListener::bind((Network::HOST, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let release = |stream: TcpStream| {
        let mut point = String::new();
        if BufReader::new(&stream).read_line(&mut point).is_ok() && point.ends_with("\tupdated\n") {
            thread::sleep(STEP_DELAY);
        }
    };
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || release(stream));
        }
    });
    address
}

impl Drop for Site {
    fn drop(&mut self) {
        for name in self.servers() {
            if thread::panicking() {
                let log = fs::read_to_string(self.path(&format!("{name}.log")));
                eprintln!("-- {name}:\n{}", log.unwrap_or_default());
            }
            self.halt(name);
        }
    }
}
