//! Tests of messages that still count after their world has ended, and of worlds that never start
//! or stop responding.

use super::*;

#[test]
fn fatal_error_from_an_earlier_world_fails_the_job() {
    let (mut bench, ranks) = running();
    let [(a, rank_a), (b, rank_b)] = ranks;
    bench.step(&rank_a, 1);
    bench.send(b, exited(&rank_b, "signal 9"));
    bench.report(a, &rank_a, closed(Some(1), &[1], "rank 1 is gone"));
    let standby = bench.assigned(b).unwrap().key();
    bench.ready(b, &standby);
    assert_eq!(bench.assigned(a).unwrap().generation, 2);
    // The rank sent this before it received the new assignment.
    let failed = v1::Failed {
        message: "the data has changed".to_owned(),
        ..v1::Failed::default()
    };
    bench.report(a, &rank_a, Report::Failed(failed));
    let view = bench.coordinator.job_view(JOB).unwrap();
    assert_eq!(view.state, "failed");
    assert!(view.reason.contains("the data has changed"), "{view:?}");
}

#[test]
fn exit_of_a_process_without_a_job_is_acknowledged() {
    let (mut bench, ranks) = running();
    let [(a, rank_a), (b, rank_b)] = ranks;
    bench.step(&rank_a, 1);
    // The machine of rank 1 goes silent, and the job continues without it.
    bench.report(a, &rank_a, closed(Some(1), &[1], "lost rank 1"));
    bench.input(Input::WorkerGone { session: b });
    let c = bench.hello("c", 1, Vec::new());
    bench.pass(10_000, &[a, c]);
    let standby = bench.assigned(c).unwrap().key();
    bench.ready(c, &standby);
    assert_eq!(bench.assigned(a).unwrap().generation, 2);
    // Worker b reconnects without restarting, and reports an exit that the leader is not waiting
    // for.
    let b = bench.hello("b", 1, Vec::new());
    bench.sent_to(b);
    bench.send(b, exited(&rank_b, "signal 9"));
    assert!(
        is_ended(&bench.sent_to(b)),
        "the worker can stop reporting the exit"
    );
}

#[test]
fn job_stops_immediately_if_its_ranks_are_not_ready() {
    let mut bench = Bench::new();
    let a = bench.hello("a", 1, Vec::new());
    let b = bench.hello("b", 1, Vec::new());
    bench.request(1, submit());
    bench.pass(3_000, &[a, b]);
    let [rank_a, rank_b] = [a, b].map(|session| bench.assigned(session).unwrap().key());
    for (session, key) in [(a, &rank_a), (b, &rank_b)] {
        let started = v1::RankStarted {
            key: Some(key.clone()),
            pid: pid_of(key),
        };
        bench.send(session, From::Started(started));
    }
    bench.ready(a, &rank_a);
    let stop = Command::Stop {
        job: JobName::new(JOB).unwrap(),
        why: StopWhy::Cancelled,
    };
    bench.request(2, stop);
    assert_eq!(bench.coordinator.job_view(JOB).unwrap().state, "cancelled");
    assert!(is_ended(&bench.sent_to(a)) && is_ended(&bench.sent_to(b)));
}

#[test]
fn unresponsive_rank_is_killed_if_too_few_others_remain() {
    let (mut bench, ranks) = running();
    let [(a, rank_a), (b, rank_b)] = ranks;
    bench.step(&rank_a, 1);
    bench.sent_to(b);
    bench.report(a, &rank_a, closed(Some(1), &[1], "lost rank 1"));
    assert!(!is_ended(&bench.sent_to(b)), "the rank may still respond");
    bench.pass(2_500, &[a, b]);
    let ends = bench
        .sent_to(b)
        .into_iter()
        .filter_map(|message| match message {
            To::End(end) => Some((end.process, end.is_awaited)),
            _ => None,
        });
    assert_eq!(ends.collect::<Vec<_>>(), [(rank_b.process, true)]);
    bench.send(b, exited(&rank_b, "signal 9"));
    let standby = bench.assigned(b).unwrap();
    assert_eq!(standby.generation, 0, "a replacement is started");
    bench.ready(b, &standby.key());
    assert_eq!(bench.assigned(b).unwrap().generation, 2);
}
