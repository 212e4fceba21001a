//! Multi-node runs, launched by Slurm or over SSH. Under Slurm every task runs the same command,
//! and environment variables identify the task. Local processes stand in for the machines.
//!
//! Each new world emits a `generation` event.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use muster_tests::{
    Failpoints, LONG_DETECT, Network, Sandbox, Signal, baseline_hashes, eventually,
};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS_SETTING: &str = "train.steps=120";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the Slurm variables for a task, with job and step ids that are unique to this test.
fn slurm_env(task: u32, num_tasks: u32) -> Vec<(&'static str, String)> {
    static NUM_STEPS: AtomicU32 = AtomicU32::new(0);
    thread_local!(static STEP: u32 = NUM_STEPS.fetch_add(1, Ordering::Relaxed));
    vec![
        ("SLURM_STEP_NUM_TASKS", num_tasks.to_string()),
        ("SLURM_PROCID", task.to_string()),
        ("SLURM_LOCALID", "0".to_owned()),
        ("SLURM_JOB_ID", std::process::id().to_string()),
        ("SLURM_STEP_ID", STEP.with(u32::to_string)),
        ("SLURM_STEP_NODELIST", String::new()),
        ("SLURM_LAUNCH_NODE_IPADDR", "127.0.0.1".to_owned()),
        ("SLURMD_NODENAME", format!("n{task}")),
        // The tasks share only the state directory.
        ("HOME", "/dev/null".to_owned()),
    ]
}

fn task(sandbox: &Sandbox, task: u32, num_tasks: u32, setting: &str) -> Command {
    let mut command = sandbox.muster();
    command.args(["train", "small.toml", LONG_DETECT, "--set", setting]);
    command.envs(slurm_env(task, num_tasks));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Checks that the coordinator of the sandbox's run refuses a plaintext client, and that the user's
/// own commands reach it without a stored login. `place` moves a command to the run's first
/// machine.
pub(crate) fn assert_run_is_secure(sandbox: &Sandbox, place: impl Fn(Command) -> Command) {
    let mut running = fs::read_dir(sandbox.state_dir().join("running")).unwrap();
    let announcement = fs::read(running.next().unwrap().unwrap().path()).unwrap();
    let announcement: serde_json::Value = serde_json::from_slice(&announcement).unwrap();
    let address = announcement["coordinators"][0].as_str().unwrap();
    let [mut no_login, mut by_address, mut by_default] = [(); 3].map(|()| sandbox.muster());
    no_login.env("MUSTER_STATE", sandbox.path().join("other"));
    no_login.args(["ps", "--coordinator", address]);
    let output = place(no_login).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("requires a login"),
        "{output:?}"
    );
    by_address.args(["whoami", "--coordinator", address]);
    by_default.arg("whoami");
    for command in [by_address, by_default] {
        let output = place(command).output().unwrap();
        assert!(output.stdout.starts_with(b"admin "), "{output:?}");
    }
    assert!(
        !sandbox.path().join("config").exists(),
        "no login is stored"
    );
}

#[test]
fn slurm_tasks_form_one_run_that_survives_a_task_failure() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let mut first = sandbox.train("small.toml").set(STEPS_SETTING);
    for (name, value) in slurm_env(0, 3) {
        first = first.env(name, &value);
    }
    let pause = failpoints.pause_at(0, 30);
    let train = first.use_failpoints(&failpoints).start();
    let (name, value) = failpoints.env_var();
    let mut others = [1, 2].map(|number| {
        let mut command = task(&sandbox, number, 3, STEPS_SETTING);
        command.env(name, &value).spawn().unwrap()
    });
    let paused_rank = pause.wait("a step on all machines", TIMEOUT);
    let world = train.wait_for(|event| event["event"] == "generation", TIMEOUT);
    assert_eq!(world["world_size"], 3, "{world}");
    assert_run_is_secure(&sandbox, |command| command);
    let mut names = fs::read_dir(sandbox.state_dir())
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert!(!names.any(|name| name.to_string_lossy().starts_with(".muster-key")));
    sandbox.kill(others[0].id(), Signal::KILL);
    drop(paused_rank);
    let outcome = train.finish();
    assert!(!others[0].wait().unwrap().success());
    assert!(others[1].wait().unwrap().success());
    outcome.assert_completed(&sandbox, "three tasks");
    assert_eq!(outcome.histories(), [1], "no step was lost");
    assert_eq!(
        outcome.hashes(),
        baseline_hashes(BINARY, "small.toml", &[STEPS_SETTING])
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn task_without_the_state_directory_stores_checkpoints_on_the_first_node() {
    let test = "task_without_the_state_directory_stores_checkpoints_on_the_first_node";
    let Some(_namespaces) = Network::enter(test) else {
        return;
    };
    let sandbox = Sandbox::new(BINARY);
    let run = |steps: &str| {
        let first = slurm_env(0, 2).into_iter().fold(
            sandbox.train("small.toml").set(steps),
            |train, (name, value)| train.env(name, &value),
        );
        let train = first.env("MUSTER_INSECURE", "1").start();
        // The second task sees an empty file system in place of the state directory.
        let script =
            r#"mount -t tmpfs none "$MUSTER_STATE" && exec "$0" train small.toml --insecure"#;
        let mut second = Command::new("unshare");
        second.args(["--mount", "sh", "-c", script, BINARY]);
        second.env("MUSTER_STATE", sandbox.state_dir());
        let output = second.envs(slurm_env(1, 2)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let world = train.wait_for(|event| event["event"] == "generation", TIMEOUT);
        let outcome = train.finish();
        outcome.assert_completed(&sandbox, steps);
        (world, outcome)
    };
    run("train.steps=60");
    let (world, outcome) = run(STEPS_SETTING);
    assert!(
        world["world_size"] == 2 && world["from_step"] == 60,
        "{world}"
    );
    let reference = Sandbox::new(BINARY);
    let [_, single_node] = ["train.steps=60", STEPS_SETTING]
        .map(|steps| reference.train("small.toml").set(steps).start().finish());
    assert_eq!(outcome.hashes(), single_node.hashes());
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn state_resumes_from_open_to_secure_and_on_one_machine_again() {
    let test = "state_resumes_from_open_to_secure_and_on_one_machine_again";
    let Some(_namespaces) = Network::enter(test) else {
        return;
    };
    let sandbox = Sandbox::new(BINARY);
    let run = |steps: u32, num_tasks: u32| {
        let setting = format!("train.steps={steps}");
        let tasks = (0..num_tasks).map(|number| {
            let mut command = task(&sandbox, number, num_tasks, &setting);
            command.args(["--coordinators", "3", "--nproc", "2"]);
            command.env("MUSTER_TOKEN", "a secret of the batch script");
            command.spawn().unwrap()
        });
        let tasks: Vec<_> = tasks.collect();
        let outputs = tasks.into_iter().map(|task| {
            let output = task.wait_with_output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stderr).unwrap()
        });
        let stderr: String = outputs.collect();
        assert!(!stderr.contains("warning"), "{stderr}");
        stderr
    };
    let keys = sandbox
        .state_dir()
        .join("train/digits/coordinator-3/security");
    run(30, 1);
    assert!(!keys.exists(), "a run on one machine is open");
    for (from, num_tasks) in [(30, 2), (40, 1)] {
        let stderr = run(from + 10, num_tasks);
        assert!(
            stderr.contains(&format!("resuming from step {from}")),
            "{stderr}"
        );
        assert!(keys.exists());
    }
}

#[test]
fn listed_hosts_join_over_ssh() {
    let sandbox = Sandbox::new(BINARY);
    // A fake `ssh` that runs the command locally, with the environment of a new login.
    let ssh = r#"#!/bin/sh
        while [ "$1" != -- ]; do shift; done
        [ "$2" != nowhere ] || exit 255
        exec env -i PATH=/usr/bin:/bin SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22" sh -c "$3""#;
    let program = sandbox.path().join("ssh");
    fs::write(&program, ssh).unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o700)).unwrap();
    let path = std::env::var("PATH").unwrap();
    let path = format!("{}:{path}", sandbox.path().display());
    let run = |hosts: &str| {
        let mut command = sandbox.muster();
        command.args(["run", LONG_DETECT]).args([
            "--hosts", hosts, "--export", "DATA", "--nproc", "3", "--", "sh", "-c",
        ]);
        command.arg(
            "echo $RANK of $WORLD_SIZE, ${SSH_CONNECTION:-here}
            echo \"<$NCCL_DEBUG,$DATA,$OTHER$MUSTER_LOGIN>\" \"($MUSTER_TOKEN)\"
            touch started; until [ -e go ]; do sleep 0.02; done",
        );
        command.envs([
            ("NCCL_DEBUG", "INFO"),
            ("DATA", "it's $x"),
            ("OTHER", "local"),
            ("MUSTER_TOKEN", "for another cluster"),
            ("MUSTER_LOGIN", "/for/another/cluster.pem"),
        ]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.env("PATH", &path).spawn().unwrap()
    };
    let launcher = run("a,b");
    let has_started = || sandbox.path().join("started").exists().then_some(());
    eventually(TIMEOUT, "a rank to start", has_started);
    assert_run_is_secure(&sandbox, |command| command);
    fs::write(sandbox.path().join("go"), "").unwrap();
    let output = launcher.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(stdout.matches("of 3, 127.0.0.1 1").count(), 2, "{stdout}");
    assert_eq!(stdout.matches("of 3, here").count(), 1, "{stdout}");
    assert_eq!(stdout.matches("<INFO,it's $x,>").count(), 2, "{stdout}");
    assert_eq!(stdout.matches("> ()").count(), 3, "{stdout}");
    let output = run("a,nowhere").wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("nowhere did not join"), "{stderr}");

    sandbox
        .train("mlp.toml")
        .set("train.steps=25")
        .start()
        .finish();
    let [local, distributed] = ["", "--nproc 3 --hosts a,b"].map(|options| {
        let mut command = sandbox.muster();
        command
            .args(["evaluate", "mlp.toml", "--json"])
            .args(options.split_whitespace());
        command.env("PATH", &path).output().unwrap()
    });
    assert!(
        distributed.status.success() && distributed.stdout == local.stdout,
        "{distributed:?}"
    );
}

#[test]
fn job_file_error_stops_every_task() {
    let sandbox = Sandbox::new(BINARY);
    let tasks = [0, 1].map(|number| task(&sandbox, number, 2, "train.stepz=1").spawn().unwrap());
    let outputs = tasks.map(|task| task.wait_with_output().unwrap());
    assert_eq!(
        outputs.each_ref().map(|task| task.status.code()),
        [Some(2); 2]
    );
    let stderr = outputs.map(|task| String::from_utf8(task.stderr).unwrap());
    assert!(
        stderr[0].contains("did you mean \"steps\""),
        "{}",
        stderr[0]
    );
    assert_eq!(stderr[1], "", "only one task prints the error");
}
