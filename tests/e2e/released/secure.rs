//! A secure cluster that the third release stored on the private disks of four machines, its backup
//! and its bucket. `tests/released/README.md` lists the jobs.
//!
//! Each test has its own network, in which the machines have their recorded addresses.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use muster_tests::{Cluster, LONG_DETECT, Machines, Network, S3, eventually, parse_hashes};
use serde_json::Value;

use super::{
    BINARY, RECORDED_DIR, THIRD_RELEASE, UnpackedRecording, assert_includes, recorded_json,
};

const TIMEOUT: Duration = Duration::from_secs(120);

/// The path of each machine's private disk.
const DISK: &str = "/var/tmp/muster-released/disk";

/// The machines, in the order of their addresses.
const MACHINES: [&str; 4] = ["coordinator", "submitter", "a", "b"];
const ADDRESS: &str = "10.77.0.1:4600";

/// The number of steps of `model/job.toml`.
const NUM_STEPS: u64 = 300;

const IN_BUCKET: &str = "checkpoint.folder=s3://runs/jobs";

/// The recorded machines and the recorded bucket.
struct Site {
    cluster: Cluster,
    /// The output of the released build's commands.
    recorded: Value,
    // The last field, so that the machines are gone before their mount point is removed.
    _unpacked: UnpackedRecording,
}

impl Site {
    /// Creates the machines. Those in `kept` get their recorded disks, and the others empty ones.
    fn new(mut network: Network, kept: &[&str]) -> Self {
        let unpacked = UnpackedRecording::from_archive(THIRD_RELEASE, "cluster.tar.gz");
        fs::create_dir(DISK).unwrap();
        network.use_private_disks(Path::new(DISK));
        let by_name = BTreeMap::from(MACHINES.map(|name| (name.to_owned(), network.add_machine())));
        for name in kept {
            copy_recorded(name, &network.disk_of(by_name[*name]));
        }
        let s3 = S3::with_bucket(Network::HOST, "runs".to_owned());
        upload(&s3, &Path::new(RECORDED_DIR).join("bucket"), "");
        let mut cluster = Cluster::without_processes(BINARY);
        cluster.environment = s3.variables();
        cluster.machines = Some(Machines { network, by_name });
        Self {
            cluster,
            recorded: recorded_json(THIRD_RELEASE, "cluster.json"),
            _unpacked: unpacked,
        }
    }

    fn disk_of(&self, machine: &str) -> PathBuf {
        let machine = self.cluster.machine(machine);
        self.cluster.network().disk_of(machine)
    }

    /// Returns a command with the logins of `user`, which keeps its files on its machine's disk.
    fn muster(&self, user: &str, arguments: &[&str]) -> Command {
        let mut command = self.cluster.sandbox.muster();
        command
            .args(arguments)
            .envs(self.cluster.environment.clone())
            .env("HOME", DISK)
            .env("XDG_CONFIG_HOME", format!("{DISK}/logins/{user}"))
            .env("XDG_STATE_HOME", format!("{DISK}/state"))
            .env("MUSTER_CACHE", format!("{DISK}/cache"))
            .env("MUSTER_WORK", format!("{DISK}/work"))
            .env("MUSTER_CPU_FEATURES", "avx2")
            .env("MUSTER_COORDINATOR", ADDRESS);
        command
    }

    fn try_on(&self, machine: &str, user: &str, arguments: &[&str]) -> Result<String, String> {
        let network = self.cluster.network();
        let machine = self.cluster.machine(machine);
        let mut command = network.command_on(machine, &self.muster(user, arguments));
        let output = command.output().unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(format!("{arguments:?}: {output:?}"))
        }
    }

    /// Runs a user's command, which must succeed, and returns its stdout.
    #[track_caller]
    fn run(&self, user: &str, arguments: &[&str]) -> String {
        self.try_on("submitter", user, arguments).unwrap()
    }

    #[track_caller]
    fn json_lines(&self, user: &str, arguments: &[&str]) -> Vec<Value> {
        let text = self.run(user, arguments);
        let lines = text.lines().map(serde_json::from_str);
        lines.collect::<Result<_, _>>().unwrap()
    }

    fn start(&mut self, machine: &str, arguments: &[&str]) {
        let mut command = self.muster("admin", arguments);
        self.cluster.spawn(machine, command.stdout(Stdio::null()));
    }

    fn start_coordinator(&mut self, arguments: &[&str]) {
        let data = format!("{DISK}/data");
        let checkpoints = format!("{DISK}/checkpoints");
        let command = [
            "coordinator",
            "--listen",
            ADDRESS,
            "--gather-ms=200",
            LONG_DETECT,
        ];
        let folders = ["--data", &data, "--checkpoints", &checkpoints];
        self.start("coordinator", &[&command[..], &folders, arguments].concat());
    }

    /// Starts a worker. Without a token, it needs its recorded key.
    fn start_worker(&mut self, name: &str, arguments: &[&str]) {
        let state = format!("--state={DISK}/worker");
        let command = ["worker", "--join", ADDRESS, "--name", name];
        let options = [&state, "--devices=1", "--run-as=worker"];
        self.start(name, &[&command[..], &options, arguments].concat());
    }

    fn wait_for_login(&self, machine: &str) {
        eventually(TIMEOUT, "the coordinator", || {
            self.try_on(machine, "admin", &["ps"]).ok()
        });
    }

    /// Creates a token with the login that a new coordinator gives to its own user.
    fn new_token(&self, arguments: &[&str]) -> String {
        let arguments = [&["token", "create"], arguments].concat();
        let token = self.try_on("coordinator", "admin", &arguments).unwrap();
        token.trim().to_owned()
    }

    fn submit_model(&self, user: &str, job: &str, settings: &[&str]) {
        let name = format!("name={job}");
        let mut arguments = vec!["submit", "model/job.toml", "--set", &name];
        arguments.extend(settings.iter().flat_map(|setting| ["--set", setting]));
        self.run(user, &arguments);
    }

    /// Waits for a job to complete, and returns its events.
    #[track_caller]
    fn complete(&self, user: &str, job: &str) -> Vec<Value> {
        let shown = eventually(TIMEOUT, job, || {
            let shown = self.json_lines(user, &["show", job, "--json"]).pop()?;
            (shown["state"] != "queued" && shown["state"] != "running").then_some(shown)
        });
        assert_eq!(shown["state"], "completed", "{shown:#}");
        self.json_lines(user, &["logs", job, "--events"])
    }

    /// Checks that a job resumes from its recorded checkpoint, and ends as the `undisturbed` job of
    /// this build did.
    #[track_caller]
    fn assert_resumes(&self, user: &str, job: &str, undisturbed: &[Value]) {
        let checkpoints = self.recorded["jobs"][job]["checkpoints"].as_array();
        let from = checkpoints.unwrap().last().unwrap()["step"]
            .as_u64()
            .unwrap();
        assert!(0 < from && from < NUM_STEPS, "{job}: {from}");
        let events = self.complete(user, job);
        let history = &events.last().unwrap()["history"];
        let is_step = |event: &&Value| event["event"] == "step" && event["history"] == *history;
        let steps = events.iter().filter(is_step);
        let steps: Vec<u64> = steps.map(|step| step["step"].as_u64().unwrap()).collect();
        assert_eq!(steps, Vec::from_iter(from + 1..=NUM_STEPS), "{job}");
        let hashes = parse_hashes(events.last().unwrap());
        let expected = parse_hashes(undisturbed.last().unwrap());
        if expected == parse_hashes(&self.recorded["undisturbed"]) {
            assert_eq!(hashes, expected, "{job}");
        } else {
            // The recorded steps were rounded differently, so only the samples can be the same.
            eprintln!("{job}: this build or CPU rounds differently from the recording's");
            assert_eq!(hashes[2], expected[2], "{job}");
        }
    }

    /// Checks that the cluster has the recorded jobs and policy, and that users see only their jobs.
    fn assert_state_is_whole(&self) {
        let recorded = self.recorded["jobs"].as_object().unwrap();
        for user in ["admin", "alice", "bob"] {
            let jobs = self.json_lines(user, &["ps", "--json"]);
            let is_visible = |job: &&Value| user == "admin" || job["owner"] == user;
            assert_eq!(jobs.len(), recorded.values().filter(is_visible).count());
            for job in &jobs {
                assert_includes(job, &recorded[job["job"].as_str().unwrap()]);
            }
        }
        let policy = self.run("admin", &["policy", "show"]);
        assert!(policy.contains(self.recorded["policy"].as_str().unwrap()));
        let audit = self.json_lines("admin", &["audit", "--json"]);
        assert_includes(&audit.into(), &self.recorded["audit"]);
    }

    /// Checks that the stopped jobs resume once they are submitted again, and the running one by
    /// itself.
    fn assert_jobs_resume(&self) {
        let undisturbed = self.complete("alice", "queued");
        self.assert_resumes("bob", "reused", &undisturbed);
        self.submit_model("alice", "interrupted", &[]);
        self.assert_resumes("alice", "interrupted", &undisturbed);
        self.submit_model("alice", "bucket", &[IN_BUCKET]);
        self.assert_resumes("alice", "bucket", &undisturbed);
        for job in ["completed", "reused", "interrupted", "bucket"] {
            self.run("admin", &["ledger", job, "--verify"]);
        }
    }

    #[track_caller]
    fn assert_downloads(&self, job: &str) {
        self.run("bob", &["download", job, "--output", job]);
        let count = self
            .disk_of("submitter")
            .join(job)
            .join("results/count.txt");
        assert_eq!(fs::read_to_string(count).unwrap(), "3\n");
    }
}

/// Copies the contents of a recorded folder.
fn copy_recorded(folder: &str, to: &Path) {
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(format!("{RECORDED_DIR}/{folder}/."));
    assert!(copy.arg(to).status().unwrap().success());
}

fn upload(s3: &S3, folder: &Path, prefix: &str) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let key = format!("{prefix}{}", entry.file_name().to_str().unwrap());
        if entry.path().is_dir() {
            upload(s3, &entry.path(), &format!("{key}/"));
        } else {
            s3.put(&key, &fs::read(entry.path()).unwrap());
        }
    }
}

#[test]
fn stored_secure_cluster_opens_whole_and_its_jobs_resume() {
    let Some(network) = Network::enter("stored_secure_cluster_opens_whole_and_its_jobs_resume")
    else {
        return;
    };
    let mut site = Site::new(network, &MACHINES);
    site.start_coordinator(&[]);
    site.wait_for_login("submitter");
    site.assert_state_is_whole();
    let output = site.run("bob", &["logs", "report"]);
    assert!(output.contains("counting the words"), "{output}");
    let output = site.run("bob", &["logs", "reused"]);
    assert!(!output.contains("counting the words"), "the removed job's");
    site.start_worker("a", &[]);
    site.start_worker("b", &[]);
    site.assert_jobs_resume();
    site.assert_downloads("report");
    site.complete("bob", "queued-report");
    site.assert_downloads("queued-report");
    let predictions = site.json_lines(
        "alice",
        &["predict", "completed", "model/new.csv", "--json"],
    );
    let classes: Vec<&Value> = predictions.iter().map(|row| &row["class"]).collect();
    assert_eq!(
        classes,
        ["1", "0"],
        "the class is whether column 1 exceeds column 2"
    );
}

#[test]
fn jobs_of_a_stored_secure_backup_resume() {
    let Some(network) = Network::enter("jobs_of_a_stored_secure_backup_resume") else {
        return;
    };
    let mut site = Site::new(network, &["submitter", "a", "b"]);
    let backup = format!("{RECORDED_DIR}/backup");
    let data = format!("{DISK}/data");
    let restore = ["coordinator", "restore", &backup, "--data", &data];
    site.try_on("coordinator", "admin", &restore).unwrap();
    copy_recorded("keys", &site.disk_of("coordinator").join("data/security"));
    site.start_coordinator(&[]);
    site.wait_for_login("submitter");
    site.assert_state_is_whole();
    // This backup has no uploaded data. Submitting an unfinished job again only sends its data.
    site.submit_model("alice", "queued", &[]);
    site.submit_model("bob", "reused", &[]);
    site.run(
        "bob",
        &["submit", "script/job.toml", "--set=name=queued-report"],
    );
    site.start_worker("a", &[]);
    site.start_worker("b", &[]);
    site.assert_jobs_resume();
    site.assert_downloads("report");
}

#[test]
fn new_cluster_resumes_from_a_stored_bucket_alone() {
    let Some(network) = Network::enter("new_cluster_resumes_from_a_stored_bucket_alone") else {
        return;
    };
    let mut site = Site::new(network, &[]);
    copy_recorded("submitter/model", &site.disk_of("submitter").join("model"));
    site.start_coordinator(&["--secure"]);
    site.wait_for_login("coordinator");
    let token = site.new_token(&["--role=submitter", "--user=alice"]);
    site.run("alice", &["login", ADDRESS, "--token", &token]);
    let token = site.new_token(&["--role=worker"]);
    site.start_worker("a", &["--token", &token]);
    site.submit_model("alice", "undisturbed", &[IN_BUCKET]);
    let undisturbed = site.complete("alice", "undisturbed");
    site.submit_model("alice", "bucket", &[IN_BUCKET]);
    site.assert_resumes("alice", "bucket", &undisturbed);
}
