//! Checkpoints that cannot be read or written. A corrupt checkpoint is discarded unless it is the
//! only one. A checkpoint that is merely inaccessible is kept.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_tests::{
    Cluster, Failpoints, Point, Sandbox, Signal, TrainCommand, TrainOutcome, TrainProcess,
    baseline_hashes, eventually, list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 120;

/// An interval that does not divide `STEPS`, so the final checkpoint is not a periodic one.
const CHECKPOINT_INTERVAL: u64 = 22;
const TIMEOUT: Duration = Duration::from_secs(60);

fn job(sandbox: &Sandbox, num_retained: u32) -> TrainCommand<'_> {
    job_with_workers(sandbox, 2, num_retained)
}

fn job_with_workers(sandbox: &Sandbox, num_workers: u32, num_retained: u32) -> TrainCommand<'_> {
    let train = sandbox.train("small.toml").workers(num_workers);
    train
        .set(&steps_setting())
        .set(&format!("checkpoint.every_steps={CHECKPOINT_INTERVAL}"))
        .set(&format!("checkpoint.keep={num_retained}"))
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

fn assert_completed(outcome: &TrainOutcome) {
    let context = || format!("{:#?}\n{}", outcome.events, outcome.stderr);
    assert_eq!(outcome.status.code(), Some(0), "{}", context());
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), hashes, "{}", context());
}

/// Checks that the job failed with a reason that contains all of `fragments`.
fn assert_failed(outcome: &TrainOutcome, fragments: &[&str]) {
    let context = || format!("{:#?}\n{}", outcome.events, outcome.stderr);
    assert_eq!(outcome.status.code(), Some(1), "{}", context());
    assert_eq!(outcome.state(), "failed", "{}", context());
    let reason = outcome.final_event()["reason"].as_str().unwrap();
    for fragment in fragments {
        assert!(reason.contains(fragment), "no {fragment:?} in {reason:?}");
    }
}

/// Returns the starting step of each world of the job. A busy machine may add worlds, because
/// moving shards away from a straggler starts a new one.
fn world_start_steps(outcome: &TrainOutcome) -> Vec<u64> {
    let worlds = outcome.events_of_kind("generation");
    worlds
        .filter_map(|event| event["from_step"].as_u64())
        .collect()
}

/// Interrupts the job after its second checkpoint, and returns the step at which it stopped.
fn run_and_interrupt(sandbox: &Sandbox, num_retained: u32) -> u64 {
    let train = job(sandbox, num_retained).start_and_interrupt(2 * CHECKPOINT_INTERVAL + 5);
    let outcome = train.finish();
    assert_eq!(outcome.state(), "interrupted", "{}", outcome.stderr);
    outcome.final_event()["step"].as_u64().unwrap()
}

/// Returns the job's only checkpoint directory.
fn checkpoint_dir(sandbox: &Sandbox) -> PathBuf {
    let folders = sandbox.state_dir().join("train/digits/checkpoints");
    let mut folders = fs::read_dir(folders).unwrap();
    let folder = folders.next().unwrap().unwrap().path();
    assert!(folders.next().is_none());
    folder
}

/// Returns the parameter file of the newest checkpoint.
fn newest_params_file(folder: &Path) -> PathBuf {
    let files = fs::read_dir(folder).unwrap();
    let paths = files.map(|entry| entry.unwrap().path());
    let is_params = |path: &PathBuf| path.display().to_string().contains("-params-");
    paths.filter(is_params).max().unwrap()
}

fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn inaccessible_checkpoint_fails_job_with_one_message_and_is_kept() {
    let sandbox = Sandbox::new(BINARY);
    let step = run_and_interrupt(&sandbox, 3);
    let folder = checkpoint_dir(&sandbox);
    let file = newest_params_file(&folder);
    let backup = sandbox.path().join("aside");
    let name = format!("step-{step:08}-");
    let assert_fails_with = |cause: &str| {
        let outcome = job(&sandbox, 3).start().finish();
        assert_failed(&outcome, &[&name, cause, "is still valid", "--fresh"]);
        let reason = outcome.final_event()["reason"].as_str().unwrap();
        assert_eq!(reason.matches("is still valid").count(), 1, "{reason}");
        assert_eq!(
            world_start_steps(&outcome),
            [step],
            "no older checkpoint is tried"
        );
        assert_eq!(outcome.events_of_kind("damaged").count(), 0);
        assert_eq!(outcome.final_event()["step"].as_u64(), Some(step));
        assert_eq!(list_processes(&sandbox), [], "no processes remain");
    };
    // The directory is missing, as if its file system were not mounted.
    fs::rename(&folder, &backup).unwrap();
    assert_fails_with("its folder does not exist");
    fs::rename(&backup, &folder).unwrap();
    // No user, not even root, can open a symlink that points to itself.
    fs::rename(&file, &backup).unwrap();
    symlink(&file, &file).unwrap();
    assert_fails_with("symbolic links");
    fs::remove_file(&file).unwrap();
    fs::rename(&backup, &file).unwrap();

    let outcome = job(&sandbox, 3).start().finish();
    assert_eq!(
        world_start_steps(&outcome)[0],
        step,
        "the job resumes where it stopped"
    );
    assert_completed(&outcome);
}

#[test]
fn job_with_only_a_corrupt_checkpoint_fails_instead_of_restarting() {
    let sandbox = Sandbox::new(BINARY);
    let step = run_and_interrupt(&sandbox, 1);
    let file = newest_params_file(&checkpoint_dir(&sandbox));
    let name = file.file_name().unwrap().to_str().unwrap();
    let original = fs::read(&file).unwrap();
    flip_bit(&file);
    let expected = format!("the job's only checkpoint (step {step}) is damaged");
    for _ in 0..2 {
        let outcome = job(&sandbox, 1).start().finish();
        assert_failed(&outcome, &[&expected, name, "--fresh"]);
        assert_eq!(world_start_steps(&outcome), [step]);
    }
    fs::write(&file, original).unwrap();
    let outcome = job(&sandbox, 1).start().finish();
    assert_eq!(world_start_steps(&outcome)[0], step);
    assert_completed(&outcome);
}

/// A checkpoint directory that a test can break and repair at any time.
struct Disk {
    link: PathBuf,
    folder: PathBuf,
}

impl Disk {
    fn new(sandbox: &Sandbox) -> Self {
        let disk = Self {
            link: sandbox.path().join("disk"),
            folder: sandbox.path().join("real"),
        };
        fs::create_dir(&disk.folder).unwrap();
        disk.point_at(&disk.folder);
        disk
    }

    fn point_at(&self, target: &Path) {
        let next = self.link.with_extension("next");
        symlink(target, &next).unwrap();
        fs::rename(next, &self.link).unwrap();
    }

    /// Makes all further checkpoint reads and writes fail.
    fn fail(&self) {
        self.point_at(Path::new("/dev/null"));
    }

    fn repair(&self) {
        self.point_at(&self.folder);
    }

    fn setting(&self) -> String {
        format!("checkpoint.folder={}", self.link.display())
    }
}

/// Waits for the first event of this kind after `step`.
fn wait_for_event(train: &TrainProcess<'_>, kind: &str, step: u64) -> Value {
    let is_match = |event: &Value| event["event"] == kind && event["step"].as_u64() > Some(step);
    train.wait_for(is_match, TIMEOUT)
}

#[test]
fn checkpoint_write_failure_is_reported_and_next_checkpoint_is_tried() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let disk = Disk::new(&sandbox);
    let pause = failpoints
        .pause_when(|point| point.name == "write params" && point.step == 2 * CHECKPOINT_INTERVAL);
    let fourth_checkpoint = failpoints
        .pause_when(|point| point.name == "snapshot" && point.step == 4 * CHECKPOINT_INTERVAL);
    let train = job(&sandbox, 3)
        .set(&disk.setting())
        .use_failpoints(&failpoints);
    let train = train.start();
    let paused_rank = pause.wait("the second checkpoint", TIMEOUT);
    // Wait until the first checkpoint's files are written and its steps are recorded.
    wait_for_event(&train, "checkpoint", 0);
    disk.fail();
    drop(paused_rank);
    let event = wait_for_event(&train, "unwritten", CHECKPOINT_INTERVAL);
    let reason = event["reason"].as_str().unwrap();
    assert!(
        reason.contains("could not") && reason.contains("Not a directory"),
        "{event}"
    );
    assert!(
        event["rank"].is_u64() && event["worker"].is_string(),
        "{event}"
    );
    wait_for_event(&train, "unwritten", 2 * CHECKPOINT_INTERVAL);
    let paused_rank = fourth_checkpoint.wait("the fourth checkpoint", TIMEOUT);
    disk.repair();
    drop(paused_rank);
    let outcome = train.finish();
    assert_completed(&outcome);
    assert_eq!(outcome.histories().len(), 1, "no step was run again");
    let steps = |kind: &'static str| {
        let steps = outcome.events_of_kind(kind);
        steps
            .filter_map(|event| event["step"].as_u64())
            .collect::<Vec<_>>()
    };
    let written = steps("checkpoint");
    assert!(
        written.contains(&CHECKPOINT_INTERVAL) && !written.contains(&(3 * CHECKPOINT_INTERVAL))
    );
    assert!(
        written.contains(&(5 * CHECKPOINT_INTERVAL)) && written.ends_with(&[STEPS]),
        "{written:?}"
    );
    let unwritten = steps("unwritten");
    assert!(
        unwritten.iter().all(|step| !written.contains(step)),
        "{unwritten:?}"
    );
}

#[test]
fn stopped_job_resumes_from_previous_checkpoint_if_final_write_fails() {
    let sandbox = Sandbox::new(BINARY);
    let disk = Disk::new(&sandbox);
    let job = || job(&sandbox, 3).set(&disk.setting());
    let train = job().start_and_pause(0, CHECKPOINT_INTERVAL + 5, |train, _| {
        wait_for_event(train, "checkpoint", 0);
        disk.fail();
    });
    let event = wait_for_event(&train, "unwritten", STEPS - 1);
    let reason = event["reason"].as_str().unwrap();
    assert!(
        reason.contains("keeps its state and tries again"),
        "{reason}"
    );
    // The job has run all its steps, and waits for the disk until it is interrupted.
    train.interrupt();
    let outcome = train.finish();
    let expected = format!("the final checkpoint, of step {STEPS}");
    assert_failed(
        &outcome,
        &[&expected, "Not a directory", "run the job again"],
    );
    let stopped_at = outcome.final_event()["step"].as_u64();
    assert_eq!(stopped_at, Some(CHECKPOINT_INTERVAL));

    disk.repair();
    let outcome = job().start().finish();
    assert_eq!(world_start_steps(&outcome).first().copied(), stopped_at);
    assert_completed(&outcome);
    assert_eq!(list_processes(&sandbox), [], "no processes remain");
}

/// The run retries its final checkpoint for 15 s, then exits without a second Ctrl-C.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn stopped_run_exits_if_disk_fails_permanently() {
    let sandbox = Sandbox::new(BINARY);
    let disk = Disk::new(&sandbox);
    let job = job(&sandbox, 3).set(&disk.setting());
    let train = job.start_and_stop(CHECKPOINT_INTERVAL + 5, |train| {
        wait_for_event(train, "checkpoint", 0);
        disk.fail();
        train.interrupt();
    });
    let outcome = train.finish();
    let fragments = ["the final checkpoint, of step", "Not a directory"];
    assert_failed(&outcome, &fragments);
    assert_eq!(
        outcome.final_event()["step"].as_u64(),
        Some(CHECKPOINT_INTERVAL)
    );
}

/// Simulates a network file system whose server restarts.
#[test]
fn stopped_run_loses_no_step_if_disk_fails_briefly() {
    let sandbox = Sandbox::new(BINARY);
    let disk = Disk::new(&sandbox);
    let job = || job(&sandbox, 3).set(&disk.setting());
    let train = job().start_and_stop(CHECKPOINT_INTERVAL + 5, |train| {
        disk.fail();
        train.interrupt();
    });
    wait_for_event(&train, "unwritten", CHECKPOINT_INTERVAL);
    disk.repair();
    let outcome = train.finish();
    assert_eq!(outcome.state(), "interrupted", "{}", outcome.stderr);
    let step = outcome.final_event()["step"].as_u64();
    assert!(step >= Some(CHECKPOINT_INTERVAL + 5), "{step:?}");
    let outcome = job().start().finish();
    assert_eq!(world_start_steps(&outcome).first().copied(), step);
    assert_completed(&outcome);
}

/// Simulates a disk that is full when the run finishes its last step.
#[test]
fn finished_run_keeps_state_until_final_checkpoint_is_written() {
    let sandbox = Sandbox::new(BINARY);
    let disk = Disk::new(&sandbox);
    let job = job(&sandbox, 3).set(&disk.setting());
    let train = job.start_and_pause(0, STEPS - 3, |_, _| disk.fail());
    wait_for_event(&train, "unwritten", STEPS - 1);
    disk.repair();
    let outcome = train.finish();
    assert_completed(&outcome);
    assert_eq!(outcome.histories().len(), 1, "no step was run again");
    let last = outcome.events_of_kind("checkpoint").last();
    assert_eq!(last.and_then(|last| last["step"].as_u64()), Some(STEPS));
}

/// Returns the `step-N` prefixes of the checkpoint files in the subdirectories of `folder`.
fn checkpoint_steps_on_disk(folder: &Path) -> BTreeSet<String> {
    let folders = fs::read_dir(folder).unwrap();
    let files = folders.flat_map(|folder| fs::read_dir(folder.unwrap().path()).unwrap());
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let names = names.filter(|name| name.starts_with("step-"));
    names.map(|name| name[..13].to_owned()).collect()
}

/// Ranks keep training without a coordinator. They skip checkpoints, because only the coordinator
/// can mark old ones for deletion.
#[test]
fn checkpoints_do_not_accumulate_while_coordinator_is_down() {
    const NUM_RETAINED: usize = 2;
    let mut cluster = Cluster::new(BINARY);
    let failpoints = Failpoints::new();
    // Pause the job after the third checkpoint, which makes the first one obsolete.
    let pause = failpoints.pause_at(0, 10);
    cluster.use_failpoints(&failpoints);
    cluster.start_worker("a", 2);
    let folder = cluster.sandbox.path().join("kept");
    let settings = [
        "train.epochs=4000",
        "workers.min=2",
        "workers.max=2",
        "checkpoint.every_steps=3",
        "checkpoint.keep=2",
        &format!("checkpoint.folder={}", folder.display()),
    ];
    cluster.submit("mlp.toml", &settings);
    let newest_step = |cluster: &Cluster| {
        let job = cluster.json(&["show", "digits-mlp", "--json"]);
        let checkpoints = job["checkpoints"].as_array().unwrap().clone();
        checkpoints
            .last()
            .and_then(|checkpoint| checkpoint["step"].as_u64())
    };
    let paused_rank = pause.wait("three checkpoints", TIMEOUT);
    eventually(
        TIMEOUT,
        "all three to be committed, and the first deleted",
        || {
            (newest_step(&cluster) == Some(9)
                && checkpoint_steps_on_disk(&folder).len() == NUM_RETAINED)
                .then_some(())
        },
    );
    cluster.kill_coordinator();
    let outage_step = paused_rank.point.step;
    drop(paused_rank);
    failpoints.wait_for("a hundred steps", TIMEOUT, |point| {
        point.step > outage_step + 100
    });
    // `NUM_RETAINED` committed checkpoints, plus at most `NUM_RETAINED + 1` that the coordinator
    // has yet to commit.
    let steps = checkpoint_steps_on_disk(&folder);
    assert!(steps.len() <= 2 * NUM_RETAINED + 1, "{steps:?}");

    cluster.start_coordinator();
    eventually(TIMEOUT, "a checkpoint of a later step", || {
        (newest_step(&cluster) > Some(outage_step + 100)).then_some(())
    });
    let reply = cluster.run_ok(&["cancel", "digits-mlp"]);
    assert!(reply.contains("checkpoint"), "{reply}");
    let wait_output = cluster.run(&["wait", "digits-mlp"]);
    assert_eq!(
        wait_output.status.code(),
        Some(1),
        "`wait` fails for a cancelled job"
    );
    let job = cluster.json(&["show", "digits-mlp", "--json"]);
    assert_eq!(job["state"], "cancelled", "{job:#}");
}

/// The test blocks rank 0 while it writes a file, so the rank cannot write its next snapshot. When
/// another rank fails, rank 0 must still leave the old world at once.
#[test]
fn rank_blocked_on_disk_leaves_closed_world_immediately() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pause = failpoints
        .pause_when(|point| point.name == "write params" && point.step == CHECKPOINT_INTERVAL);
    let train = job_with_workers(&sandbox, 3, 3)
        .use_failpoints(&failpoints)
        .start();
    let paused_rank = pause.wait("the first checkpoint", TIMEOUT);
    let matches_point = |rank: u64, point_name: &'static str| {
        move |point: &Point| {
            (point.rank, point.step) == (rank, 2 * CHECKPOINT_INTERVAL) && point.name == point_name
        }
    };
    assert_eq!(paused_rank.point.rank, 0);
    failpoints.wait_for("the snapshot", TIMEOUT, matches_point(0, "snapshot"));
    failpoints.wait_for("the next step", TIMEOUT, matches_point(2, "reduce"));
    let victim = failpoints
        .reached_points()
        .into_iter()
        .find(matches_point(2, "reduce"));
    train.kill(victim.unwrap().pid, Signal::KILL);
    let has_left_world = |point: &Point| {
        (point.process, point.name.as_str()) == (paused_rank.point.process, "closed")
    };
    failpoints.wait_for("the rank to leave its world", TIMEOUT, has_left_world);
    drop(paused_rank);
    let outcome = train.finish();
    assert_completed(&outcome);
    assert_eq!(outcome.histories().len(), 1);
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>());
}
