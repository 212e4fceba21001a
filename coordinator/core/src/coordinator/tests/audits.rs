//! Tests of ranks that compute different results for the same shard, both when the faulty worker
//! can be identified and when it cannot.

use super::*;

/// Builds the report of a rank that closed its world because `suspect` computed a wrong result.
fn accuses(suspect: u32, holds: &[v1::Shards]) -> Report {
    let reason = format!("the results of rank {suspect} differ from those of the other ranks");
    let Report::Closed(mut report) = closed(Some(1), &[], &reason) else {
        unreachable!("`closed` returns `Report::Closed`")
    };
    report.suspects = vec![suspect];
    if let Some(holdings) = &mut report.holdings {
        holdings.shards = holds.to_vec();
    }
    Report::Closed(report)
}

fn distrusted(bench: &Bench) -> Vec<(String, String)> {
    let view = bench.coordinator.job_view(JOB).unwrap();
    let views = view.distrusted.into_iter();
    views.map(|one| (one.worker, one.reason)).collect()
}

#[test]
fn faulty_worker_is_reported_once_and_stays_excluded_after_a_restart() {
    let (mut bench, [(a, rank_a), (b, rank_b)]) = running();
    bench.step(&rank_a, 1);
    let (first, second) = (
        v1::Shards { start: 0, end: 4 },
        v1::Shards { start: 4, end: 8 },
    );
    bench.report(a, &rank_a, accuses(1, &[first]));
    // The faulty rank saw the same hashes, so it also reports itself.
    bench.report(b, &rank_b, accuses(1, &[second]));
    let expected = [(
        "b".to_owned(),
        "rank 0: the results of rank 1 differ from those of the other ranks".to_owned(),
    )];
    assert_eq!(distrusted(&bench), expected);
    let is_distrust = |kind: &&String| *kind == "distrusted";
    assert_eq!(bench.kinds().iter().filter(is_distrust).count(), 1);
    let why = bench.coordinator.job_view(JOB).unwrap().reason;
    assert!(why.contains("1 of 2 required ranks are available"), "{why}");
    // The device on b is free once its rank exits, but the replacement still starts on another
    // worker.
    bench.send(b, exited(&rank_b, "signal 9"));
    bench.sent_to(b);
    let c = bench.hello("c", 1, Vec::new());
    bench.pass(50, &[a, b, c]);
    assert!(bench.assigned(c).is_some());
    assert!(bench.assigned(b).is_none());

    let mut bench = bench.restart();
    assert_eq!(distrusted(&bench), expected, "the exclusion is in the log");
    assert_eq!(bench.kinds().iter().filter(is_distrust).count(), 1);
    // A new submission trusts all workers again.
    let why = StopWhy::Cancelled;
    let job = muster_cluster::ids::JobName::new(JOB).unwrap();
    bench.request(2, Command::Stop { job, why });
    let a = bench.hello("a", 2, Vec::new());
    let b = bench.hello("b", 2, Vec::new());
    bench.pass(50, &[a, b]);
    let state = bench.coordinator.job_view(JOB).unwrap().state;
    assert_eq!(state, "cancelled", "both workers restarted");
    bench.request(3, submit());
    assert_eq!(distrusted(&bench), []);
    bench.pass(3_000, &[a, b]);
    assert!(bench.assigned(b).is_some());
}

#[test]
fn unattributable_mismatch_fails_the_job_and_names_both_workers() {
    let (mut bench, [(a, rank_a), _]) = running();
    bench.step(&rank_a, 1);
    let failed = v1::Failed {
        program_exit_code: 0,
        message: "two ranks have different results".to_owned(),
        ranks: vec![0, 1, 7],
    };
    bench.report(a, &rank_a, Report::Failed(failed));
    let view = bench.coordinator.job_view(JOB).unwrap();
    assert_eq!(view.state, "failed");
    assert_eq!(
        view.reason,
        "rank 0: two ranks have different results (rank 0 on a, rank 1 on b)"
    );
    assert_eq!(distrusted(&bench), []);
}
