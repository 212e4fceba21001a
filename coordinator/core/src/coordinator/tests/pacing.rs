//! Tests of the times at which the leader runs a planning pass.

use muster_cluster::command::{JobUpdate, QueueCommand};

use super::harness::submit_many;
use super::*;

/// Returns a stable cluster with one running job and a long queue.
fn busy_cluster() -> (Harness, [(Session, v1::RankKey); 2]) {
    let (mut harness, ranks) = start_running_job();
    harness.inputs(submit_many(200));
    harness.advance(600, &[ranks[0].0, ranks[1].0]);
    (harness, ranks)
}

fn num_passes(harness: &mut Harness, action: impl FnOnce(&mut Harness)) -> u64 {
    let before = harness.coordinator.num_planning_passes();
    action(harness);
    harness.coordinator.num_planning_passes() - before
}

#[test]
fn stable_cluster_is_not_planned_until_a_deadline() {
    let (mut harness, [(a, _), (b, _)]) = busy_cluster();
    assert_eq!(
        num_passes(&mut harness, |it| it.advance(60_000, &[a, b])),
        0
    );

    let job = JobName::new(JOB).unwrap();
    let now_ms = harness.coordinator.stamp_ms(harness.now);
    let run_ms = harness.coordinator.job(&job).unwrap().queue.run_ms(now_ms);
    let update = JobUpdate {
        time_limit_ms: Some(run_ms + 30_000),
        ..JobUpdate::default()
    };
    harness.request(2, Command::Queue(QueueCommand::Update { job, update }));
    harness.advance(600, &[a, b]);
    assert_eq!(
        num_passes(&mut harness, |it| it.advance(29_300, &[a, b])),
        0
    );
    harness.advance(200, &[a, b]);
    assert_eq!(
        harness.coordinator.view().job_view(JOB).unwrap().state,
        "stopping"
    );
}

#[test]
fn long_queue_delays_routine_passes_but_not_a_recovery() {
    let (mut harness, [(a, rank_a), (b, rank_b)]) = busy_cluster();
    let report_often = |harness: &mut Harness| {
        for _ in 0..10 {
            harness.report_ready(a, &rank_a);
        }
    };
    assert_eq!(num_passes(&mut harness, report_often), 1);

    harness.take_sent(a);
    harness.send(b, exit_message(&rank_b, "signal 9"));
    let sent = directives(harness.take_sent(a));
    assert!(matches!(sent[..], [Directive::Close(_)]), "{sent:?}");
}
