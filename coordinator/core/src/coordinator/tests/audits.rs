//! Tests in which ranks compute different results for the same logical shard. The faulty worker can
//! be identified in one test, but not in the other.

use super::*;

/// Builds the report of a rank that stopped training because rank `suspect` computed a wrong
/// result. The report's `holdings` list the shards whose gradients the rank has.
fn mismatch_report(suspect: u32, held_shards: &[v1::Shards]) -> Report {
    let reason = format!("the results of rank {suspect} differ from those of the other ranks");
    let Report::Closed(mut report) = closed_report(Some(1), &[], &reason) else {
        unreachable!("`closed_report` returns `Report::Closed`")
    };
    report.suspects = vec![suspect];
    if let Some(holdings) = &mut report.holdings {
        holdings.shards = held_shards.to_vec();
    }
    Report::Closed(report)
}

fn excluded_workers(harness: &Harness) -> Vec<(String, String)> {
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    let views = view.distrusted.into_iter();
    views.map(|view| (view.worker, view.reason)).collect()
}

#[test]
fn faulty_worker_is_reported_once_and_stays_excluded_after_a_restart() {
    let (mut harness, [(a, rank_a), (b, rank_b)]) = start_running_job();
    harness.step(&rank_a, 1);
    let first = v1::Shards { start: 0, end: 4 };
    let second = v1::Shards { start: 4, end: 8 };
    harness.report(a, &rank_a, mismatch_report(1, &[first]));
    // The faulty rank saw the same hashes, so it also reports itself.
    harness.report(b, &rank_b, mismatch_report(1, &[second]));
    let expected = [(
        "b".to_owned(),
        "rank 0: the results of rank 1 differ from those of the other ranks".to_owned(),
    )];
    assert_eq!(excluded_workers(&harness), expected);
    let is_exclusion = |kind: &&String| *kind == "distrusted";
    assert_eq!(harness.event_kinds().iter().filter(is_exclusion).count(), 1);
    let reason = harness.coordinator.view().job_view(JOB).unwrap().reason;
    assert!(
        reason.contains("1 of 2 required ranks are available"),
        "{reason}"
    );
    // Worker `b` has a free device once its rank exits, but the replacement still starts on another
    // worker.
    harness.send(b, exit_message(&rank_b, "signal 9"));
    harness.take_sent(b);
    let c = harness.hello("c", 1, Vec::new());
    harness.advance(50, &[a, b, c]);
    assert!(harness.take_assignment(c).is_some());
    assert!(harness.take_assignment(b).is_none());

    let mut harness = harness.restart();
    assert_eq!(
        excluded_workers(&harness),
        expected,
        "the exclusion is in the log"
    );
    assert_eq!(harness.event_kinds().iter().filter(is_exclusion).count(), 1);
    // A new submission clears all exclusions.
    let reason = StopReason::Cancelled;
    let job = muster_cluster::ids::JobName::new(JOB).unwrap();
    harness.request(2, Command::Stop { job, reason });
    let a = harness.hello("a", 2, Vec::new());
    let b = harness.hello("b", 2, Vec::new());
    harness.advance(50, &[a, b]);
    let state = harness.coordinator.view().job_view(JOB).unwrap().state;
    assert_eq!(state, "cancelled", "both workers restarted");
    harness.request(3, submit());
    assert_eq!(excluded_workers(&harness), []);
    harness.advance(3_000, &[a, b]);
    assert!(harness.take_assignment(b).is_some());
}

#[test]
fn unattributable_mismatch_fails_the_job_and_names_both_workers() {
    let (mut harness, [(a, rank_a), _]) = start_running_job();
    harness.step(&rank_a, 1);
    let failed = v1::Failed {
        program_exit_code: 0,
        step: None,
        message: "two ranks have different results".to_owned(),
        ranks: vec![0, 1, 7],
    };
    harness.report(a, &rank_a, Report::Failed(failed));
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!(view.state, "failed");
    assert_eq!(
        view.reason,
        "rank 0 on a: two ranks have different results (rank 0 on a, rank 1 on b)"
    );
    assert_eq!(excluded_workers(&harness), []);
}
