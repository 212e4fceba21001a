//! Tests of the default output for people: it has no internal terms, and says each thing once.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use muster_tests::{Failpoints, Sandbox, Signal, eventually, with_default_detect};

use crate::containers::{children, in_pid_namespace};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// Parts of internal terms, raw log lines and lists.
const NOISE: [&str; 14] = [
    "generation",
    "history",
    "world",
    "identity",
    "goodput",
    "[g1",
    " info ",
    " warn ",
    "muster_",
    "stack: ",
    "[\"",
    "was not set",
    "0 of 0",
    "`muster train",
];

/// A command whose output goes to one file, as on a terminal.
struct Session<'a> {
    sandbox: &'a Sandbox,
    child: Child,
    name: &'a str,
}

impl<'a> Session<'a> {
    fn start(sandbox: &'a Sandbox, name: &'a str, command: &mut Command) -> Self {
        let log = File::create(sandbox.path().join(name)).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let child = command.process_group(0).spawn().unwrap();
        Self {
            sandbox,
            child,
            name,
        }
    }

    fn output(&self) -> String {
        fs::read_to_string(self.sandbox.path().join(self.name)).unwrap()
    }

    fn wait_for(&self, text: &str) {
        eventually(TIMEOUT, text, || self.output().contains(text).then_some(()));
    }

    /// Returns the output, which must have no noise.
    #[track_caller]
    fn finish(mut self, code: i32) -> String {
        let status = eventually(TIMEOUT, self.name, || self.child.try_wait().unwrap());
        let output = self.output();
        assert_eq!(status.code(), Some(code), "{output}");
        let folder = self.sandbox.path().to_str().unwrap();
        let words = output.replace(folder, "").to_lowercase();
        for noise in NOISE {
            assert!(!words.contains(noise), "{noise:?} in {output}");
        }
        output
    }
}

fn command(sandbox: &Sandbox, arguments: &str) -> Command {
    let mut command = sandbox.muster();
    command.args(with_default_detect(arguments.split(' ')));
    command
}

#[track_caller]
fn output_of(sandbox: &Sandbox, arguments: &str) -> String {
    Session::start(sandbox, "output", &mut command(sandbox, arguments)).finish(0)
}

#[track_caller]
fn assert_once(output: &str, texts: &[&str]) {
    for text in texts {
        assert_eq!(output.matches(text).count(), 1, "{text:?} in {output}");
    }
}

fn train(sandbox: &Sandbox, options: &str, failpoints: &Failpoints) -> Command {
    let arguments = format!("train mlp.toml --set=name=a {options}");
    let mut command = command(sandbox, &arguments);
    command.envs([failpoints.env_var()]);
    command
}

#[test]
fn default_output_has_no_internal_terms_and_no_repetition() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let mut first = train(&sandbox, "--nproc=2 --set=train.steps=30", &failpoints);
    let output = Session::start(&sandbox, "first", &mut first).finish(0);
    assert_once(&output, &["running on 2 ranks\n", "a completed at step 30"]);

    let pause = failpoints.pause_at(1, 40);
    let options = "--nproc=2 --set=train.steps=60 --set=train.skip_steps=['50..50']";
    let resumed = Session::start(
        &sandbox,
        "second",
        &mut train(&sandbox, options, &failpoints),
    );
    let paused_rank = pause.wait("rank 1 to finish step 40", TIMEOUT);
    assert_once(&output_of(&sandbox, "ps"), &["JOB", "running", "2 of "]);
    let shown = output_of(&sandbox, "show a");
    assert!(shown.starts_with("job a: running\nstep "), "{shown}");
    sandbox.kill_paused(paused_rank);
    let output = resumed.finish(0);
    let change = "train.skip_steps was set to `50..50`";
    let once = ["resuming from", "signal 9", change];
    assert_once(&output, &once);
    assert_once(&output_of(&sandbox, "show a"), &once);
    assert_once(&output_of(&sandbox, "logs a"), &once);
    assert_once(&output_of(&sandbox, "ps"), &["completed  60/60  -  "]);

    let json = command(&sandbox, "show a --json").output().unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert!(json["generation"].as_u64() > Some(2), "{json}");
}

#[test]
fn plain_command_is_not_described_as_training() {
    let sandbox = Sandbox::new(BINARY);
    let output = output_of(&sandbox, "run --name=a --nproc=1 -- echo hello");
    assert!(output.ends_with("hello\na completed\n"), "{output}");
    for arguments in ["logs a", "show a"] {
        let output = output_of(&sandbox, arguments);
        assert!(
            !output.contains("step 0") && !output.contains("rank time"),
            "{output}"
        );
    }
    let help = output_of(&sandbox, "run --name=b --nproc=1 -- sh -c true --help");
    assert!(!help.contains("completed"), "{help}");

    let mut failing = command(&sandbox, "run --name=c --nproc=1 --max-restarts=0 -- false");
    let output = Session::start(&sandbox, "failing", &mut failing).finish(1);
    assert_once(&output, &["c failed: the program exited with code 1"]);
}

#[test]
fn ctrl_z_says_that_training_continues() {
    check_ctrl_z(|_, command| command, |pid| pid);
}

/// There, the IDs of the session and the process group are 0.
#[test]
fn ctrl_z_works_in_a_pid_namespace() {
    let Some(mut wrapped) = in_pid_namespace() else {
        return;
    };
    let wrap = |sandbox: &Sandbox, command: Command| {
        // Process 1 cannot suspend itself, so a shell takes that place.
        wrapped.args(["sh", "-c", r#""$@"; exit"#, "sh", BINARY]);
        wrapped.args(command.get_args()).current_dir(sandbox.path());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(name, value),
                None => wrapped.env_remove(name),
            };
        }
        wrapped
    };
    check_ctrl_z(wrap, |unshare| children(children(unshare)[0])[0]);
}

/// `find_muster` gets the ID of the process that was started, and returns that of `muster train`.
fn check_ctrl_z(wrap: impl FnOnce(&Sandbox, Command) -> Command, find_muster: impl Fn(u32) -> u32) {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(0, 10);
    let later = failpoints.pause_at(0, 30);
    let command = train(&sandbox, "--nproc=1 --set=train.steps=40", &failpoints);
    let session = Session::start(&sandbox, "run", &mut wrap(&sandbox, command));
    let paused_rank = pause.wait("the rank to finish step 10", TIMEOUT);
    let pid = find_muster(session.child.id());
    sandbox.kill(pid, Signal::TSTP);
    session.wait_for("training continues after Ctrl-Z; to stop it, run `fg`");
    eventually(TIMEOUT, "the command to be suspended", || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        status.contains("(stopped)").then_some(())
    });
    drop(paused_rank);
    drop(later.wait("training to continue", TIMEOUT));
    sandbox.kill(pid, Signal::CONT);
    assert_once(&session.finish(0), &["a completed at step 40"]);
}
