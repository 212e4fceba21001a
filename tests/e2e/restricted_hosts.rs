//! Workers on a kernel without `pidfd_open`, and with only the capabilities of the Helm chart.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use muster_tests::{Cluster, Signal, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// An interpreter that every account can run.
const SYSTEM_PYTHON: &str = "/usr/bin/python3";

/// Runs its arguments under a seccomp filter with which system call 434 fails with `ENOSYS`.
const WITHOUT_PIDFD: &str = "
import ctypes, errno, os, struct, sys
LOAD_NUMBER, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
FAIL, ALLOW = 0x50000 | errno.ENOSYS, 0x7FFF0000
PR_SET_NO_NEW_PRIVS, PR_SET_SECCOMP, MODE_FILTER = 38, 22, 2
program = [(LOAD_NUMBER, 0, 0, 0), (JUMP_IF_EQUAL, 0, 1, 434), (RETURN, 0, 0, FAIL), (RETURN, 0, 0, ALLOW)]
buffer = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *step) for step in program))
prctl = ctypes.CDLL(None).prctl
assert prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
assert prctl(PR_SET_SECCOMP, MODE_FILTER, struct.pack('HP', len(program), ctypes.addressof(buffer)), 0, 0) == 0
os.execv(sys.argv[1], sys.argv[1:])";

/// Starts a worker through `wrapper`, and returns its process id.
fn start_worker(cluster: &mut Cluster, wrapper: &[&str], options: &[&str]) -> u32 {
    let mut command = Command::new(wrapper[0]);
    command
        .args(&wrapper[1..])
        .args([BINARY, "worker", "--name", "a", "--gpus", "none"])
        .args(["--join", cluster.address(), "--state", "worker"])
        .args(options)
        .env("MUSTER_STATE", cluster.sandbox.state_dir())
        .current_dir(cluster.sandbox.path());
    cluster.spawn("a", &mut command).id()
}

fn wait_for_line(cluster: &Cluster, job: &str, text: &str) {
    eventually(TIMEOUT, text, || {
        cluster.run_ok(&["logs", job]).contains(text).then_some(())
    });
}

#[test]
fn worker_without_pidfds_adopts_a_rank_runs_commands_and_notices_its_exit() {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    let wrapper = ["python3", "-c", WITHOUT_PIDFD];
    let worker = start_worker(&mut cluster, &wrapper, &["--allow-exec"]);
    let script = "echo started; exec sleep 600";
    let _ = cluster.run_ok(&["submit", "--name", "job", "--", "sh", "-c", script]);
    wait_for_line(&cluster, "job", "] started");
    cluster.sandbox.kill(worker, Signal::KILL);
    start_worker(&mut cluster, &wrapper, &["--allow-exec"]);
    eventually(TIMEOUT, "a command in the adopted rank", || {
        let output = cluster.run(&["exec", "job", "--", "sh", "-c", "echo reached"]);
        (output.stdout == b"reached\n").then_some(())
    });
    assert_eq!(cluster.events_of_kind("job", "generation").len(), 1);

    let pid = cluster.json(&["show", "job", "--json"])["ranks"][0]["pid"].as_u64();
    cluster
        .sandbox
        .kill(pid.unwrap().try_into().unwrap(), Signal::KILL);
    eventually(TIMEOUT, "the rank's exit", || {
        cluster
            .run_ok(&["logs", "job"])
            .contains("lost rank 0")
            .then_some(())
    });
}

#[test]
fn stacks_have_python_frames_without_the_capability_to_trace() {
    let capabilities = "--bounding-set=-all,+chown,+dac_override,+fowner,+kill,+setgid,+setuid";
    let probe = Command::new("setpriv")
        .args([capabilities, "true"])
        .output();
    if !probe.is_ok_and(|output| output.status.success()) || !Path::new(SYSTEM_PYTHON).exists() {
        eprintln!("SKIPPED: this test needs root, setpriv and {SYSTEM_PYTHON}");
        return;
    }
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    let root = cluster.sandbox.path().to_owned();
    fs::set_permissions(&root, Permissions::from_mode(0o755)).unwrap();
    start_worker(
        &mut cluster,
        &["setpriv", capabilities],
        &["--run-as", "daemon"],
    );
    let script = "import time\ndef load_batch():\n    print('started', flush=True)\n    time.sleep(600)\nload_batch()\n";
    fs::write(root.join("job.py"), script).unwrap();
    let submit = [
        "submit",
        "--name",
        "job",
        "--preload",
        "json",
        "--",
        SYSTEM_PYTHON,
        "job.py",
    ];
    let _ = cluster.run_ok(&submit);
    wait_for_line(&cluster, "job", "] started");
    let stacks = cluster.run_ok(&["stacks", "job"]);
    assert!(stacks.contains("load_batch"), "{stacks}");
}
