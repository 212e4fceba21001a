//! Tests of the exit codes and reasons that are published when a rank fails, exits or pauses.
//!
//! A world is a job's set of ranks at one time.

use super::*;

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
fn close_reason_names_the_rank_unless_it_paused() {
    let rank = muster_cluster::ids::RankId(1);
    for (paused, expected) in [(true, "rebalancing"), (false, "rank 1: rebalancing")] {
        let closed = v1::Closed {
            reason: "rebalancing".to_owned(),
            paused,
            ..v1::Closed::default()
        };
        let mut world = WorldTracker::new(Generation(1));
        world.record_closed(rank, closed, 0).unwrap();
        assert_eq!(world.observed.closed[&rank].reason, expected);
    }
}
