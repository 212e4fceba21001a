//! Tests that silence alone is not treated as a failure, whether a worker is silent or the
//! coordinator was stalled.

use super::*;

#[test]
fn silent_worker_is_dropped_only_after_a_peer_closes_the_world() {
    let (mut bench, ranks) = running();
    let [(a, rank_a), _] = ranks;
    bench.pass(20_000, &[a]);
    assert!(!bench.kinds().contains(&"finished".to_owned()));
    assert_eq!(
        bench.coordinator.job_view(JOB).unwrap().generation,
        1,
        "silence alone does not end the world"
    );
    let reason = "lost rank 1: timed out";
    bench.report(a, &rank_a, closed(Some(4), &[1], reason));
    let wait = bench.coordinator.job_view(JOB).unwrap().reason;
    assert!(
        wait.contains("1 of 2 required ranks are available"),
        "{wait}"
    );
    // The worker restarts, and a new rank receives the state.
    let b = bench.hello("b", 2, Vec::new());
    bench.pass(3_000, &[a, b]);
    let standby = bench.assigned(b).unwrap();
    assert_eq!(standby.generation, 0);
    bench.ready(b, &standby.key());
    let assigned = bench.assigned(b).unwrap();
    assert_eq!((assigned.generation, assigned.first_step), (2, 4));
    // The loss is published even though no exit was observed, and the next leader does not repeat
    // it.
    let lost = |bench: &Bench| -> Vec<(u32, String)> {
        let events = bench.events.iter();
        let lost = events.filter_map(|event| match &event.what {
            What::Lost { rank, worker, .. } => Some((*rank, worker.clone())),
            _ => None,
        });
        lost.collect()
    };
    assert_eq!(lost(&bench), [(1, "b".to_owned())]);
    assert_eq!(lost(&bench.restart()).len(), 1);
}

#[test]
fn stalled_coordinator_does_not_time_out_workers() {
    let (mut bench, ranks) = running();
    let [(a, rank_a), (b, rank_b)] = ranks;
    bench.now.monotonic_ms += 60_000;
    bench.input(Input::Tick);
    bench.report(a, &rank_a, closed(Some(4), &[1], "lost rank 1"));
    bench.pass(500, &[a]);
    let view = bench.coordinator.job_view(JOB).unwrap();
    assert!(
        view.reason
            .contains("waiting for rank 1 on b to report its state"),
        "{view:?}"
    );
    // Worker b responds in time, so all ranks continue.
    bench.report(b, &rank_b, closed(Some(4), &[0], "lost rank 0"));
    let assigned = bench.assigned(b).unwrap();
    assert_eq!((assigned.generation, assigned.process), (2, 2));
}
