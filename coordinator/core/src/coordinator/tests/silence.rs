//! Tests that missed heartbeats alone do not fail a job's ranks. The tests cover both a silent
//! worker and a stalled coordinator.
//!
//! A failure replaces the job's world, which increases its generation number.

use std::collections::BTreeSet;

use super::*;

#[test]
fn silent_worker_is_dropped_only_after_a_peer_closes_the_world() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), _] = ranks;
    harness.advance(20_000, &[a]);
    assert!(!harness.event_kinds().contains(&"finished".to_owned()));
    assert_eq!(
        harness.coordinator.view().job_view(JOB).unwrap().generation,
        1,
        "silence alone does not end the world"
    );
    let reason = "lost rank 1: timed out";
    harness.report(a, &rank_a, closed_report(Some(4), &[1], reason));
    let wait = harness.coordinator.view().job_view(JOB).unwrap().reason;
    assert!(
        wait.contains("1 of 2 required ranks are available"),
        "{wait}"
    );
    // The worker restarts, and a new rank receives the state.
    let b = harness.hello("b", 2, Vec::new());
    harness.advance(3_000, &[a, b]);
    let standby = harness.take_assignment(b).unwrap();
    assert_eq!(standby.generation, 0);
    harness.report_ready(b, &standby.key());
    let assignment = harness.take_assignment(b).unwrap();
    assert_eq!((assignment.generation, assignment.first_step), (2, 4));
    // A `Lost` event is published although no exit was observed. The next leader does not publish
    // the event again.
    let lost_ranks = |harness: &Harness| -> Vec<(u32, String)> {
        let events = harness.events.iter();
        let lost_ranks = events.filter_map(|event| match &event.what {
            EventKind::Lost { rank, worker, .. } => Some((*rank, worker.clone())),
            _ => None,
        });
        lost_ranks.collect()
    };
    assert_eq!(lost_ranks(&harness), [(1, "b".to_owned())]);
    assert_eq!(lost_ranks(&harness.restart()).len(), 1);
}

#[test]
fn stalled_coordinator_does_not_time_out_workers() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = ranks;
    harness.now.monotonic_ms += 60_000;
    harness.input(Input::Tick);
    harness.report(a, &rank_a, closed_report(Some(4), &[1], "lost rank 1"));
    harness.advance(500, &[a]);
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert!(
        view.reason
            .contains("waiting for rank 1 on b to report its state"),
        "{view:?}"
    );
    // Worker b responds in time, so all ranks continue.
    harness.report(b, &rank_b, closed_report(Some(4), &[0], "lost rank 0"));
    let assignment = harness.take_assignment(b).unwrap();
    assert_eq!((assignment.generation, assignment.process), (2, 2));
}

#[test]
fn stable_leader_plans_rarely_but_notices_a_silent_worker_within_a_tick() {
    let (mut harness, ranks) = start_running_job();
    let sessions = [ranks[0].0, ranks[1].0];
    harness.advance(1_000, &sessions);
    let mut decision_times = BTreeSet::new();
    for _ in 0..2_000 / TICK_MS {
        harness.advance(TICK_MS, &sessions);
        decision_times.insert(harness.coordinator.leader.observed.wall_ms);
    }
    assert!(decision_times.len() <= 6, "{decision_times:?}");

    harness.advance(Timeouts::default().detect_ms - TICK_MS, &sessions[..1]);
    assert_eq!(harness.coordinator.view().online_workers().len(), 2);
    harness.advance(2 * TICK_MS, &sessions[..1]);
    assert_eq!(harness.coordinator.view().online_workers().len(), 1);
}
