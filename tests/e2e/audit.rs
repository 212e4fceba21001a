//! Tests of step audits. Audits do not affect the results. A rank that miscomputes is identified
//! and excluded, and the results are bitwise identical to those of a fault-free run.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{
    Failpoints, Finished, Sandbox, Signal, TrainCommand, processes_of, undisturbed,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 120;
const DEADLINE: Duration = Duration::from_secs(60);

/// The worker of the job's second process, into which `MUSTER_TEST_FLAW` injects faults.
const FAULTY_WORKER: &str = "worker-1";

fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    sandbox
        .train("small.toml")
        .workers(num_workers)
        .set(&steps())
        .set("checkpoint.every_steps=25")
}

fn steps() -> String {
    format!("train.steps={STEPS}")
}

/// Returns a job whose second process computes wrong contributions from step 20 on, whenever it
/// audits or is audited.
fn faulty<'a>(sandbox: &'a Sandbox, num_workers: u32, how: &str) -> TrainCommand<'a> {
    job(sandbox, num_workers)
        .set("train.audit_every=1")
        .env("MUSTER_TEST_FLAW", &format!("2:20:{how}"))
}

/// Checks that a run matches one without audits or failures, and ran every step exactly once.
fn check(sandbox: &Sandbox, finished: &Finished, what: &str) {
    finished.check_completed(sandbox, what);
    let hashes = undisturbed(BINARY, "small.toml", &[&steps()]);
    assert_eq!(finished.hashes(), hashes, "{what}");
    assert_eq!(finished.steps(), (1..=STEPS).collect::<Vec<_>>(), "{what}");
}

/// Checks that only the faulty worker is distrusted, and that the others continue without it.
fn check_excluded(finished: &Finished, num_workers: u32, what: &str) {
    let is_distrust = |event: &Value| event["event"] == "distrusted";
    let events = &finished.events;
    let at = events.iter().position(is_distrust);
    let at = at.unwrap_or_else(|| panic!("{what}: no worker is distrusted: {events:#?}"));
    assert_eq!(events[at]["worker"], FAULTY_WORKER, "{what}");
    let reason = events[at]["reason"].as_str().unwrap();
    let words = "the result of rank 1 for shard ";
    assert!(reason.contains(words), "{what}: {reason}");
    let later = &events[at + 1..];
    assert!(!later.iter().any(is_distrust), "{what}: {later:#?}");
    let of_kind = |kind| later.iter().filter(move |event| event["event"] == kind);
    let sizes: Vec<_> = of_kind("generation")
        .map(|world| &world["world_size"])
        .collect();
    assert_eq!(sizes, [&Value::from(num_workers - 1)], "{what}: {later:#?}");
    let mut ranks = of_kind("rank");
    assert!(
        ranks.all(|rank| rank["worker"] != FAULTY_WORKER),
        "{what}: {later:#?}"
    );
    let histories = events.iter().map(|event| &event["history"]);
    assert!(
        histories
            .clone()
            .eq(histories.map(|_| &events[0]["history"])),
        "{what}: the job must not roll back"
    );
}

#[test]
fn audits_keep_results_and_accuse_no_rank_even_after_kills() {
    for (num_workers, every) in [(1, 1), (2, 1), (3, 7)] {
        let sandbox = Sandbox::new(BINARY);
        let audited = job(&sandbox, num_workers).set(&format!("train.audit_every={every}"));
        let finished = audited.start().finish();
        let what = format!("{num_workers} workers, audit every {every} steps");
        check(&sandbox, &finished, &what);
        assert_eq!(finished.of_kind("distrusted").count(), 0, "{what}");
    }
    for (rank, step) in [(0, 7), (2, 64)] {
        let what = format!("rank {rank} is killed at step {step}");
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, 3).set("train.audit_every=1");
        let finished = train.start_and_kill(rank, step).finish();
        check(&sandbox, &finished, &what);
        assert!(finished.of_kind("lost").count() > 0, "{what}");
        assert_eq!(finished.of_kind("distrusted").count(), 0, "{what}");
    }
}

#[test]
fn faulty_rank_among_three_is_identified_and_excluded() {
    for (how, redundancy) in [("once", "full"), ("lasting", "full"), ("lasting", "shadow")] {
        let sandbox = Sandbox::new(BINARY);
        let train = faulty(&sandbox, 3, how).set(&format!("workers.redundancy={redundancy}"));
        let finished = train.start().finish();
        let what = format!("{how}, {redundancy}");
        check(&sandbox, &finished, &what);
        check_excluded(&finished, 3, &what);
    }
}

#[test]
fn restarted_coordinator_still_excludes_faulty_worker() {
    let (sandbox, failpoints) = (Sandbox::new(BINARY), Failpoints::new());
    let hold = failpoints.hold(|point| point.generation == 2 && point.place == "reduce");
    let train = faulty(&sandbox, 3, "lasting")
        .use_failpoints(&failpoints)
        .start();
    let held = hold.wait("a world without the faulty worker", DEADLINE);
    train.wait_for(|event| event["event"] == "distrusted", DEADLINE);
    let processes = processes_of(&sandbox);
    let coordinator = processes
        .iter()
        .find(|(_, line)| line.contains("muster coordinator"));
    sandbox.kill(coordinator.unwrap().0, Signal::KILL);
    drop(held);
    let finished = train.finish();
    check(&sandbox, &finished, "a coordinator is killed");
    check_excluded(&finished, 3, "a coordinator is killed");
}

#[test]
fn faulty_rank_among_two_is_excluded_if_it_contradicts_itself() {
    let sandbox = Sandbox::new(BINARY);
    let finished = faulty(&sandbox, 2, "once").start().finish();
    check(&sandbox, &finished, "two workers");
    check_excluded(&finished, 2, "two workers");
}

#[test]
fn job_fails_if_faulty_rank_cannot_be_identified() {
    for (num_workers, names) in [
        (1, &["rank 0 computed", "rank 0 on worker-0"][..]),
        (2, &["rank 0 on worker-0", "rank 1 on worker-1"]),
    ] {
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, num_workers).set("train.audit_every=1");
        let flaw = format!(
            "{num_workers}:20:{}",
            ["once", "lasting"][num_workers as usize - 1]
        );
        let finished = train.env("MUSTER_TEST_FLAW", &flaw).start().finish();
        let (events, stderr) = (&finished.events, &finished.stderr);
        assert_eq!(finished.status.code(), Some(1), "{events:#?}\n{stderr}");
        assert_eq!(finished.state(), "failed");
        assert_eq!(processes_of(&sandbox), [], "no processes remain");
        let reason = finished.end()["reason"].as_str().unwrap();
        for name in names {
            assert!(reason.contains(name), "{reason}");
        }
        assert!(reason.contains("was not applied"), "{reason}");
        assert_eq!(finished.of_kind("distrusted").count(), 0);
        let num_steps = finished.of_kind("step").count() as u64;
        assert!((20..STEPS).contains(&num_steps), "{num_steps}");
    }
}
