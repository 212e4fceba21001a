//! Tests of step audits, which recompute gradients on a second rank to detect silent corruption. A
//! faulty rank is identified and excluded. The results are always bitwise identical to those of a
//! fault-free run without audits.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{
    Failpoints, Sandbox, Signal, TrainCommand, TrainOutcome, baseline_hashes, list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 120;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The worker of the job's second process, into which `MUSTER_TEST_FLAW` injects faults.
const FAULTY_WORKER: &str = "worker-1";

fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    sandbox
        .train("small.toml")
        .workers(num_workers)
        .set(&steps_setting())
        .set("checkpoint.every_steps=25")
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Returns a job whose second process computes wrong gradients from step 20 on, whenever it audits
/// or is audited.
fn faulty_job<'a>(sandbox: &'a Sandbox, num_workers: u32, fault_kind: &str) -> TrainCommand<'a> {
    job(sandbox, num_workers)
        .set("train.audit_every=1")
        .env("MUSTER_TEST_FLAW", &format!("2:20:{fault_kind}"))
}

/// Checks that a run matches one without audits or failures, and ran every step exactly once.
fn assert_matches_baseline(sandbox: &Sandbox, outcome: &TrainOutcome, label: &str) {
    outcome.assert_completed(sandbox, label);
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), hashes, "{label}");
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>(), "{label}");
}

/// Checks that only the faulty worker is flagged (in a `distrusted` event), and that the other
/// workers continue without it.
fn assert_excluded(outcome: &TrainOutcome, num_workers: u32, label: &str) {
    let is_flag_event = |event: &Value| event["event"] == "distrusted";
    let events = &outcome.events;
    let index = events.iter().position(is_flag_event);
    let index = index.unwrap_or_else(|| panic!("{label}: no worker is distrusted: {events:#?}"));
    assert_eq!(events[index]["worker"], FAULTY_WORKER, "{label}");
    let reason = events[index]["reason"].as_str().unwrap();
    let expected = "the result of rank 1 for shard ";
    assert!(reason.contains(expected), "{label}: {reason}");
    let later_events = &events[index + 1..];
    assert!(
        !later_events.iter().any(is_flag_event),
        "{label}: {later_events:#?}"
    );
    let events_of_kind = |kind| {
        later_events
            .iter()
            .filter(move |event| event["event"] == kind)
    };
    let sizes: Vec<_> = events_of_kind("generation")
        .map(|world| &world["world_size"])
        .collect();
    assert_eq!(
        sizes,
        [&Value::from(num_workers - 1)],
        "{label}: {later_events:#?}"
    );
    let mut ranks = events_of_kind("rank");
    assert!(
        ranks.all(|rank| rank["worker"] != FAULTY_WORKER),
        "{label}: {later_events:#?}"
    );
    let histories = events.iter().map(|event| &event["history"]);
    assert!(
        histories
            .clone()
            .eq(histories.map(|_| &events[0]["history"])),
        "{label}: the job must not roll back"
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn audits_do_not_change_results_or_flag_healthy_ranks_despite_kills() {
    for (num_workers, interval) in [(1, 1), (2, 1), (3, 7)] {
        let sandbox = Sandbox::new(BINARY);
        let audited = job(&sandbox, num_workers).set(&format!("train.audit_every={interval}"));
        let outcome = audited.start().finish();
        let label = format!("{num_workers} workers, audit every {interval} steps");
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert_eq!(outcome.events_of_kind("distrusted").count(), 0, "{label}");
    }
    for (rank, step) in [(0, 7), (2, 64)] {
        let label = format!("rank {rank} is killed at step {step}");
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, 3).set("train.audit_every=1");
        let outcome = train.start_and_kill(rank, step).finish();
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert!(outcome.events_of_kind("lost").count() > 0, "{label}");
        assert_eq!(outcome.events_of_kind("distrusted").count(), 0, "{label}");
    }
}

#[test]
fn faulty_rank_among_three_is_identified_and_excluded() {
    for (fault_kind, redundancy) in [("once", "full"), ("lasting", "full"), ("lasting", "shadow")] {
        let sandbox = Sandbox::new(BINARY);
        let train =
            faulty_job(&sandbox, 3, fault_kind).set(&format!("workers.redundancy={redundancy}"));
        let outcome = train.start().finish();
        let label = format!("{fault_kind}, {redundancy}");
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert_excluded(&outcome, 3, &label);
    }
}

#[test]
fn restarted_coordinator_still_excludes_faulty_worker() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_when(|point| point.generation == 2 && point.name == "reduce");
    let train = faulty_job(&sandbox, 3, "lasting")
        .use_failpoints(&failpoints)
        .start();
    let paused_rank = pause.wait("a world without the faulty worker", TIMEOUT);
    train.wait_for(|event| event["event"] == "distrusted", TIMEOUT);
    let processes = list_processes(&sandbox);
    let coordinator = processes
        .iter()
        .find(|(_, line)| line.contains("muster coordinator"));
    sandbox.kill(coordinator.unwrap().0, Signal::KILL);
    drop(paused_rank);
    let outcome = train.finish();
    assert_matches_baseline(&sandbox, &outcome, "a coordinator is killed");
    assert_excluded(&outcome, 3, "a coordinator is killed");
}

#[test]
fn faulty_rank_among_two_is_excluded_if_its_own_results_disagree() {
    let sandbox = Sandbox::new(BINARY);
    let outcome = faulty_job(&sandbox, 2, "once").start().finish();
    assert_matches_baseline(&sandbox, &outcome, "two workers");
    assert_excluded(&outcome, 2, "two workers");
}

#[test]
fn job_fails_if_faulty_rank_cannot_be_identified() {
    for (num_workers, names) in [
        (1, &["rank 0 computed", "rank 0 on worker-0"][..]),
        (2, &["rank 0 on worker-0", "rank 1 on worker-1"]),
    ] {
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, num_workers).set("train.audit_every=1");
        let fault = format!(
            "{num_workers}:20:{}",
            ["once", "lasting"][num_workers as usize - 1]
        );
        let outcome = train.env("MUSTER_TEST_FLAW", &fault).start().finish();
        let events = &outcome.events;
        let stderr = &outcome.stderr;
        assert_eq!(outcome.status.code(), Some(1), "{events:#?}\n{stderr}");
        assert_eq!(outcome.state(), "failed");
        assert_eq!(list_processes(&sandbox), [], "no processes remain");
        let reason = outcome.final_event()["reason"].as_str().unwrap();
        for name in names {
            assert!(reason.contains(name), "{reason}");
        }
        assert!(reason.contains("was not applied"), "{reason}");
        assert_eq!(outcome.events_of_kind("distrusted").count(), 0);
        let num_steps = outcome.events_of_kind("step").count() as u64;
        assert!((20..STEPS).contains(&num_steps), "{num_steps}");
    }
}
