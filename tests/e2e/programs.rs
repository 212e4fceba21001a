//! User programs as ranks, started by `muster run`. The programs here are shell scripts, which get
//! their rank assignment and failure handling like any other program.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use muster_tests::{Cluster, LONG_DETECT, Sandbox, Signal, eventually, list_processes};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A script that writes its pid to a file named after its attempt and rank, then waits for a file
/// named `go`.
const WAIT_SCRIPT: &str = "echo $$ > pid-$TORCHELASTIC_RESTART_COUNT-$RANK; until [ -e go ]; do sleep 0.02; done; echo done";

pub(crate) fn sandbox() -> Sandbox {
    Sandbox::new(env!("CARGO_BIN_EXE_muster"))
}

/// Returns a `muster run` command with these options that runs a shell script.
pub(crate) fn run(sandbox: &Sandbox, options: &[&str], script: &str) -> Command {
    let mut command = sandbox.muster();
    command.args(["run", LONG_DETECT]).args(options);
    command.args(["--name", "script", "--", "sh", "-c", script]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Checks the exit code and that no process remains. Returns the sorted stdout lines, and stderr.
#[track_caller]
pub(crate) fn assert_exited(
    sandbox: &Sandbox,
    output: &Output,
    code: i32,
) -> (Vec<String>, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let stdout = text(&output.stdout);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stdout}\n{stderr}");
    let remaining = list_processes(sandbox);
    assert!(
        remaining.is_empty(),
        "processes still running: {remaining:?}"
    );
    let mut lines: Vec<String> = stdout.lines().map(str::to_owned).collect();
    lines.sort();
    (lines, stderr)
}

/// Returns the `finished` event from the event log of the job that [`run`] started.
fn finished_event(sandbox: &Sandbox) -> Value {
    let log = "run/script/coordinator/events/script.jsonl";
    let log = fs::read_to_string(sandbox.state_dir().join(log)).unwrap();
    let mut events = log.lines().map(|line| line.parse::<Value>().unwrap());
    events.rfind(|event| event["event"] == "finished").unwrap()
}

/// Waits until a rank's program runs in the given world, and returns its pid.
fn wait_for_pid(sandbox: &Sandbox, world: u32, rank: u32) -> u32 {
    let file = sandbox.path().join(format!("pid-{}-{rank}", world - 1));
    eventually(TIMEOUT, "the program's pid file", || {
        fs::read_to_string(&file).ok()?.trim().parse().ok()
    })
}

fn release_ranks(sandbox: &Sandbox) {
    fs::write(sandbox.path().join("go"), "").unwrap();
}

#[cfg(target_arch = "x86_64")]
#[test]
fn limit_to_avx2_applies_to_pytorch() {
    if !is_x86_feature_detected!("avx2") {
        eprintln!("SKIPPED: this CPU has no AVX2");
        return;
    }
    let sandbox = sandbox();
    let script = "echo $ATEN_CPU_CAPABILITY $MKL_ENABLE_INSTRUCTIONS $MKL_CBWR $ONEDNN_MAX_CPU_ISA";
    let mut command = run(&sandbox, &["--nproc", "2", "--ranks", "0"], script);
    let output = command.env("MUSTER_CPU_FEATURES", "avx2").output();
    let (lines, _) = assert_exited(&sandbox, &output.unwrap(), 0);
    assert_eq!(lines, ["[0] avx2 AVX2 AVX2 AVX2"]);
}

#[test]
fn invalid_cpu_features_are_reported_once_before_any_rank_starts() {
    let sandbox = sandbox();
    let mut command = run(&sandbox, &["--nproc", "2"], "echo started");
    let output = command.env("MUSTER_CPU_FEATURES", "avx").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert_eq!(errors.matches("set it to avx2 or native").count(), 1);
    assert!(output.stdout.is_empty());
}

#[test]
fn ranks_get_their_environment_and_output_is_prefixed() {
    let sandbox = sandbox();
    let script = "echo $RANK of $WORLD_SIZE, $LOCAL_RANK here, \"$OMP_NUM_THREADS\"; test -n \"$MASTER_PORT\"";
    let output = run(&sandbox, &["--nproc", "3", "--threads", "2"], script).output();
    let (lines, _) = assert_exited(&sandbox, &output.unwrap(), 0);
    let expected = [0, 1, 2].map(|rank| format!("[{rank}] {rank} of 3, {rank} here, 2"));
    assert_eq!(lines, expected);
    let output = run(&sandbox, &["--nproc", "3", "--ranks", "1"], "echo $RANK").output();
    assert_eq!(assert_exited(&sandbox, &output.unwrap(), 0).0, ["[1] 1"]);
}

#[test]
fn burst_of_output_before_exit_is_printed_in_full() {
    let sandbox = sandbox();
    // Print more lines than fit in a worker's queue to its coordinator.
    let output = run(&sandbox, &[], "seq 6000").output().unwrap();
    let (lines, stderr) = assert_exited(&sandbox, &output, 0);
    assert_eq!(lines.len(), 6000, "{stderr}");
    let expected: String = (1..=6000).map(|number| format!("{number}\n")).collect();
    assert!(output.stdout == expected.as_bytes(), "lines are reordered");
    assert!(!stderr.contains("may be missing"), "{stderr}");
}

#[test]
fn same_program_name_in_two_folders_gives_two_jobs() {
    let sandbox = sandbox();
    for (folder, notice) in [
        ("a", ""),
        ("b", "using job name true-b, because"),
        ("a", ""),
    ] {
        let folder = sandbox.path().join(folder);
        fs::create_dir_all(&folder).unwrap();
        let mut command = sandbox.muster();
        let output = command
            .current_dir(&folder)
            .args(["run", "--", "true"])
            .output();
        let (_, stderr) = assert_exited(&sandbox, &output.unwrap(), 0);
        assert!(stderr.starts_with(notice), "{stderr}");
        assert_eq!(
            stderr.contains("the default name is taken"),
            !notice.is_empty(),
            "{stderr}"
        );
    }
}

#[test]
fn local_run_with_an_alias_is_named_only_if_it_is_used() {
    let sandbox = sandbox();
    let stderr_in = |folder: &str, arguments: &[&str]| {
        let folder = sandbox.path().join(folder);
        fs::create_dir_all(&folder).unwrap();
        let mut command = sandbox.muster();
        let output = command.current_dir(folder).args(arguments).output();
        assert_exited(&sandbox, &output.unwrap(), 0).1
    };
    stderr_in("a", &["run", "--", "true"]);
    stderr_in("b", &["run", "--", "true"]);
    let cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let coordinator = format!("--coordinator={}", cluster.address());
    let logs = || stderr_in("b", &["logs", "true", &coordinator]);
    assert!(logs().contains("using job true-b"));
    stderr_in("b", &["submit", &coordinator, "--", "true"]);
    assert!(!logs().contains("true-b"));
}

#[test]
fn killing_one_rank_restarts_all_and_cleans_up_old_processes() {
    let sandbox = sandbox();
    // A child in a separate process group must not escape the cleanup.
    let script = format!("setsid sleep 1000 & {WAIT_SCRIPT}");
    let child = run(&sandbox, &["--nproc", "2"], &script).spawn().unwrap();
    let first = wait_for_pid(&sandbox, 1, 0);
    let other = wait_for_pid(&sandbox, 1, 1);
    sandbox.kill(first, Signal::KILL);
    wait_for_pid(&sandbox, 2, 0);
    wait_for_pid(&sandbox, 2, 1);
    assert!(
        list_processes(&sandbox)
            .iter()
            .all(|(pid, _)| *pid != other)
    );
    release_ranks(&sandbox);
    let (lines, stderr) = assert_exited(&sandbox, &child.wait_with_output().unwrap(), 0);
    assert_eq!(lines, ["[0] done", "[1] done"]);
    assert!(
        stderr.contains("its program was killed by signal 9"),
        "{stderr}"
    );
    // The job recovered, so its last event reports no failure.
    let final_event = finished_event(&sandbox);
    assert_eq!(final_event["state"], "completed", "{final_event}");
    for field in ["failed_rank", "exit_code"] {
        assert!(final_event.get(field).is_none(), "{final_event}");
    }
}

#[test]
fn program_that_fails_immediately_is_not_restarted() {
    let sandbox = sandbox();
    let script = "echo $TORCHELASTIC_RESTART_COUNT; echo no such column >&2; exit 3";
    let output = run(&sandbox, &[], script).output().unwrap();
    let (lines, stderr) = assert_exited(&sandbox, &output, 3);
    assert_eq!(lines, ["0", "no such column"]);
    assert!(
        stderr.contains("exited with code 3: no such column"),
        "{stderr}"
    );
    let final_event = finished_event(&sandbox);
    assert_eq!(final_event["state"], "failed", "{final_event}");
    assert_eq!(final_event["failed_rank"], 0, "{final_event}");
    assert_eq!(final_event["exit_code"], 3, "{final_event}");
}

#[test]
fn json_mode_returns_the_exit_code_of_the_program() {
    let output = run(&sandbox(), &["--json"], "exit 3").output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
}

#[test]
fn no_process_outlives_a_killed_run() {
    let sandbox = sandbox();
    let script = format!("sleep 1000 & {WAIT_SCRIPT}");
    let mut child: Child = run(&sandbox, &["--nproc", "2"], &script).spawn().unwrap();
    wait_for_pid(&sandbox, 1, 0);
    wait_for_pid(&sandbox, 1, 1);
    child.kill().unwrap();
    child.wait().unwrap();
    eventually(TIMEOUT, "all processes to exit", || {
        list_processes(&sandbox).is_empty().then_some(())
    });
}

#[test]
fn keeper_that_is_slow_to_exit_does_not_outlive_its_run() {
    let sandbox = sandbox();
    let child = run(&sandbox, &[], WAIT_SCRIPT).spawn().unwrap();
    wait_for_pid(&sandbox, 1, 0);
    let processes = list_processes(&sandbox);
    let keeper = processes.iter().find(|(_, line)| line == "muster keep");
    // While its input has a second writer, the keeper does not notice the exit of its rank.
    let input = format!("/proc/{}/fd/0", keeper.unwrap().0);
    let _writer = fs::File::options().write(true).open(input).unwrap();
    release_ranks(&sandbox);
    let (lines, _) = assert_exited(&sandbox, &child.wait_with_output().unwrap(), 0);
    assert_eq!(lines, ["done"]);
}

#[test]
fn program_can_print_into_a_pipeline_while_it_saves() {
    let sandbox = sandbox();
    // This is more output than a pipe holds.
    let save = "yes | head -n 100000 >&2 && echo saved; exit 0";
    let inner = format!("trap '{save}' TERM; {WAIT_SCRIPT}");
    fs::write(sandbox.path().join("train.sh"), inner).unwrap();
    let script = "trap : TERM; sh train.sh 2>&1 | cat | tail -n 1";
    let child = run(&sandbox, &[], script).spawn().unwrap();
    wait_for_pid(&sandbox, 1, 0);
    sandbox.kill(child.id(), Signal::TERM);
    let (lines, _) = assert_exited(&sandbox, &child.wait_with_output().unwrap(), 130);
    assert_eq!(lines, ["saved"]);
}

#[test]
fn interrupted_program_can_exit_gracefully() {
    let sandbox = sandbox();
    let script = format!("trap 'echo saving; exit 0' INT; {WAIT_SCRIPT}");
    let child = run(&sandbox, &["--nproc", "2"], &script).spawn().unwrap();
    wait_for_pid(&sandbox, 1, 0);
    wait_for_pid(&sandbox, 1, 1);
    sandbox.kill(child.id(), Signal::INT);
    let (mut lines, _) = assert_exited(&sandbox, &child.wait_with_output().unwrap(), 130);
    // The shell may print its own message about the signal.
    lines.retain(|line| line.ends_with("saving"));
    assert_eq!(lines, ["[0] saving", "[1] saving"]);
}

#[test]
fn invalid_program_is_rejected_before_anything_starts() {
    let sandbox = sandbox();
    let rejection_message = |command: &[&str]| {
        let output = sandbox.muster().arg("run").arg("--").args(command).output();
        assert_exited(&sandbox, &output.unwrap(), 2).1
    };
    assert!(rejection_message(&["no-such-program"]).contains("no-such-program: program not found"));
    assert!(rejection_message(&["digits.csv.gz"]).contains("use ./digits.csv.gz"));
    let job = sandbox.path().join("program.toml");
    fs::write(&job, "program = { command = [\"sh\"], thread = 1 }").unwrap();
    let output = sandbox.muster().args(["train", "program.toml"]).output();
    let (_, stderr) = assert_exited(&sandbox, &output.unwrap(), 2);
    assert!(stderr.contains("did you mean"), "{stderr}");
}
