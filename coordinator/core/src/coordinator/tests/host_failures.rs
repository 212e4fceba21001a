//! Tests of machines that cannot run a job. Once it is certain that no machine can run the job, the
//! job fails with a single message.
//!
//! The tests count the job's worlds and standbys (replacement processes waiting to join) to see
//! where the leader tries again.

use muster_cluster::ids::{Generation, Step};

use super::*;
use crate::ranks::WorldTracker;

const OOM_REASON: &str = "the ranks on worker a reached its memory limit of 560 MB";

fn host_unusable_report(reason: &str) -> Report {
    Report::HostUnusable(v1::HostUnusable {
        reason: reason.to_owned(),
        is_disk_full: false,
    })
}

/// Builds the exit report of a rank that was killed and would be killed again on this machine.
fn oom_exit(key: &v1::RankKey) -> FromWorker {
    FromWorker::Exited(v1::RankExited {
        key: Some(key.clone()),
        reason: "signal 9".to_owned(),
        permanent_failure_reason: OOM_REASON.to_owned(),
        ..v1::RankExited::default()
    })
}

fn state(harness: &Harness) -> (String, String) {
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    (view.state, view.reason)
}

fn num_worlds(harness: &Harness) -> usize {
    let kinds = harness.event_kinds();
    kinds.iter().filter(|kind| *kind == "generation").count()
}

#[test]
fn job_that_no_machine_can_start_fails_in_its_first_world() {
    let (mut harness, ranks) = start_running_job();
    let reason = "/checkpoints does not exist";
    for (session, key) in &ranks {
        harness.report(*session, key, host_unusable_report(reason));
    }
    let expected = ("failed".to_owned(), format!("{reason} (worker b)"));
    assert_eq!((state(&harness), num_worlds(&harness)), (expected, 1));
    // The user fixes the folder.
    harness.request(4, submit());
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(
        (state(&harness).0.as_str(), num_worlds(&harness)),
        ("running", 2)
    );
}

#[test]
fn rank_with_the_state_survives_when_no_replacement_fits_in_memory() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = &ranks;
    harness.send(*b, oom_exit(rank_b));
    harness.report(*a, rank_a, closed_report(Some(0), &[1], "rank 1 is lost"));
    harness.advance(3_000, &[*a, *b]);
    let reason = harness.events.iter().find_map(|event| match &event.what {
        EventKind::Lost { reason, .. } => Some(reason.clone()),
        _ => None,
    });
    assert_eq!(reason.as_deref(), Some(OOM_REASON));
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    // No process is started on the machine where the rank was killed.
    assert!(view.standbys.is_empty(), "{:?}", view.standbys);
    assert_eq!(view.state, "running", "{}", view.reason);
    harness.send(*a, oom_exit(rank_a));
    let expected = ("failed".to_owned(), format!("{OOM_REASON} (worker a)"));
    assert_eq!(state(&harness), expected);
}

#[test]
fn machine_is_retried_after_its_worker_restarts() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = &ranks;
    harness.report(
        *b,
        rank_b,
        host_unusable_report("/checkpoints does not exist"),
    );
    harness.report(*a, rank_a, closed_report(Some(0), &[1], "rank 1 is lost"));
    harness.advance(3_000, &[*a, *b]);
    let standbys = |harness: &Harness| harness.coordinator.view().job_view(JOB).unwrap().standbys;
    assert!(standbys(&harness).is_empty());
    // The user mounts the folder.
    let b = harness.hello("b", 2, Vec::new());
    harness.advance(100, &[*a, b]);
    let standby_workers: Vec<String> = standbys(&harness)
        .into_iter()
        .map(|view| view.worker)
        .collect();
    assert_eq!(standby_workers, ["b"]);
}

#[test]
fn machine_without_memory_for_a_joining_rank_is_tried_twice() {
    let (mut harness, [(a, rank_a), (b, _)]) = start_running_job();
    harness.step(&rank_a, 1);
    let c = harness.hello("c", 1, Vec::new());
    for _ in 0..2 {
        harness.advance(3_000, &[a, b, c]);
        let joiner = harness.take_assignment(c).unwrap().key();
        harness.send(c, oom_exit(&joiner));
    }
    harness.advance(60_000, &[a, b, c]);
    assert!(harness.take_assignment(c).is_none());
    assert_eq!(state(&harness).0, "running");
}

#[test]
fn rank_killed_after_running_steps_is_replaced_once() {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    harness.checkpoint(&ranks, 1);
    for (session, key) in &ranks {
        harness.send(*session, oom_exit(key));
    }
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(
        (state(&harness).0.as_str(), num_worlds(&harness)),
        ("running", 2)
    );
}

#[test]
fn job_waits_for_a_full_disk_without_using_up_its_attempts() {
    let (mut harness, mut ranks) = start_running_job();
    let sessions = [ranks[0].0, ranks[1].0];
    for (attempt, backoff_s) in (1..).zip([2, 4, 8, 16, 32, 64]) {
        let reason = "No space left on device".to_owned();
        let unusable = v1::HostUnusable {
            reason,
            is_disk_full: true,
        };
        harness.report(sessions[0], &ranks[0].1, Report::HostUnusable(unusable));
        let not_started = v1::RankExited {
            key: Some(ranks[1].1.clone()),
            is_disk_full: true,
            ..v1::RankExited::default()
        };
        harness.send(sessions[1], FromWorker::Exited(not_started));
        harness.advance(backoff_s * 1_000 - 100, &sessions);
        let (state, reason) = state(&harness);
        assert_eq!((state.as_str(), num_worlds(&harness)), ("running", attempt));
        assert!(reason.contains("a disk of a is full"), "{reason}");
        harness.advance(3_000, &sessions);
        ranks = start_world_on(&mut harness, sessions);
    }
}

#[test]
fn machine_is_given_up_only_after_a_second_kill_within_100_steps() {
    let is_given_up_at = |second_step: u64| {
        let mut tracker = WorldTracker::default();
        tracker.observed.progressed = true;
        for (generation, step) in [(1, 7), (2, second_step)] {
            assert!(tracker.observed.unusable_hosts.is_empty());
            tracker.observed.generation = Generation(generation);
            tracker.observed.applied_steps = Some(Step(step));
            tracker.record_host_failure("a", OOM_REASON.to_owned(), false);
        }
        tracker.observed.unusable_hosts.contains_key("a")
    };
    assert!(is_given_up_at(106));
    assert!(!is_given_up_at(107));
}
