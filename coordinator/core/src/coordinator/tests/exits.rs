//! Tests of the exit codes and reasons that are published when a rank fails, exits or pauses.
//!
//! After such an event, the ranks close their world: they stop training and report their holdings,
//! the parts of the training state that they have.

use muster_cluster::ids::Generation;

use super::*;
use crate::ranks::WorldTracker;

#[test]
fn finished_event_has_the_rank_and_exit_code_of_a_failed_program() {
    let (mut harness, [_, (b, rank_b)]) = start_running_job();
    let failed = v1::Failed {
        message: "the program failed".to_owned(),
        program_exit_code: 3,
        ..v1::Failed::default()
    };
    harness.report(b, &rank_b, Report::Failed(failed));
    let last = &harness.events.last().unwrap().what;
    let EventKind::Finished {
        state,
        failed_rank,
        exit_code,
        ..
    } = last
    else {
        panic!("{last:?}")
    };
    assert_eq!(
        (state.as_str(), *failed_rank, *exit_code),
        ("failed", Some(1), Some(3))
    );
}

#[test]
fn lost_rank_reason_omits_the_log_tail_after_a_signal() {
    for (signal, reason, expected) in [
        (0, "exit code 1", "exit code 1; last log line: second"),
        (9, "signal 9", "signal 9"),
    ] {
        let (mut harness, [_, (b, rank_b)]) = start_running_job();
        let exited = v1::RankExited {
            key: Some(rank_b),
            reason: reason.to_owned(),
            log_tail: "first\nsecond\n\n".to_owned(),
            signal,
            ..v1::RankExited::default()
        };
        harness.send(b, FromWorker::Exited(exited));
        let lost = harness.events.iter().find_map(|event| match &event.what {
            EventKind::Lost { reason, .. } => Some(reason.as_str()),
            _ => None,
        });
        assert_eq!(lost, Some(expected));
    }
}

#[test]
fn rank_that_announces_its_exit_is_left_out_of_the_next_world_at_once() {
    let mut harness = Harness::new();
    let sessions = ["a", "b"].map(|name| harness.hello(name, 1, Vec::new()));
    let mut elastic = harness::submission();
    elastic.draft = elastic.draft.replace("min = 2", "min = 1");
    harness.request(1, Command::submit(elastic));
    harness.advance(3_000, &sessions);
    let [(a, rank_a), (b, rank_b)] = start_world_on(&mut harness, sessions);
    let reason = "the program was killed".to_owned();
    harness.report(b, &rank_b, Report::Exiting(v1::Exiting { reason }));
    // The exiting process still answers the directive to close its world.
    for (session, key) in [(b, &rank_b), (a, &rank_a)] {
        let holdings = v1::Holdings {
            step: Some(0),
            ..v1::Holdings::default()
        };
        let closed = v1::Closed {
            holdings: Some(holdings),
            ..v1::Closed::default()
        };
        harness.report(session, key, Report::Closed(closed));
    }
    let exited = v1::RankExited {
        key: Some(rank_b),
        ..v1::RankExited::default()
    };
    let num_events = harness.events.len();
    harness.send(b, FromWorker::Exited(exited));
    assert_eq!(harness.events.len(), num_events);
    let changes = harness.events.iter().filter_map(|event| match &event.what {
        EventKind::Lost { reason, .. } => Some(reason.clone()),
        EventKind::Generation { world_size, .. } => Some(format!("size {world_size}")),
        _ => None,
    });
    let expected = ["size 2", "the program was killed", "size 1"];
    assert_eq!(changes.collect::<Vec<_>>(), expected);
}

#[test]
fn close_reason_names_the_rank_unless_it_paused() {
    let rank = muster_cluster::ids::RankId(1);
    let worker = muster_cluster::ids::WorkerName::new("b").unwrap();
    for (paused, program_exit_code, expected) in [
        (true, 0, "rebalancing"),
        (false, 0, "rank 1: rebalancing"),
        (false, 3, "rank 1 on b: rebalancing"),
    ] {
        let closed = v1::Closed {
            reason: "rebalancing".to_owned(),
            paused,
            program_exit_code,
            ..v1::Closed::default()
        };
        let mut world = WorldTracker::new(Generation(1));
        world.record_closed(rank, &worker, closed, 0).unwrap();
        assert_eq!(world.observed.close_reports[&rank].reason, expected);
    }
}

#[test]
fn only_a_clean_exit_on_a_leaving_worker_is_planned() {
    for (is_leaving, exit_code, expected) in [(true, 0, true), (true, 1, false), (false, 0, false)]
    {
        let (mut harness, [_, (b, rank_b)]) = start_running_job();
        if is_leaving {
            harness.send(b, FromWorker::ShuttingDown(v1::ShuttingDown {}));
        }
        let exited = v1::RankExited {
            key: Some(rank_b),
            exit_code,
            ..v1::RankExited::default()
        };
        harness.send(b, FromWorker::Exited(exited));
        let planned = harness.events.iter().find_map(|event| match event.what {
            EventKind::Lost { planned, .. } => Some(planned),
            _ => None,
        });
        assert_eq!(planned, Some(expected));
    }
}
