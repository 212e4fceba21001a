//! Tests of reports that arrive after a job's world has been replaced, and of ranks that never
//! become ready or stop responding.
//!
//! Worlds are numbered by generation, from 1. A standby (a replacement process waiting to join) is
//! assigned generation 0.

use super::*;

#[test]
fn fatal_error_from_an_earlier_world_fails_the_job() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = ranks;
    harness.step(&rank_a, 1);
    harness.send(b, exit_message(&rank_b, "signal 9"));
    harness.report(a, &rank_a, closed_report(Some(1), &[1], "rank 1 is gone"));
    let standby = harness.take_assignment(b).unwrap().key();
    harness.report_ready(b, &standby);
    assert_eq!(harness.take_assignment(a).unwrap().generation, 2);
    // The rank sent this before it received the new assignment.
    let failed = v1::Failed {
        message: "the data has changed".to_owned(),
        ..v1::Failed::default()
    };
    harness.report(a, &rank_a, Report::Failed(failed));
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!(view.state, "failed");
    assert!(view.reason.contains("the data has changed"), "{view:?}");
}

#[test]
fn exit_of_a_process_without_a_job_is_acknowledged() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = ranks;
    harness.step(&rank_a, 1);
    // The machine of rank 1 goes silent, and the job continues without it.
    harness.report(a, &rank_a, closed_report(Some(1), &[1], "lost rank 1"));
    harness.input(Input::WorkerGone { session: b });
    let c = harness.hello("c", 1, Vec::new());
    harness.advance(10_000, &[a, c]);
    let standby = harness.take_assignment(c).unwrap().key();
    harness.report_ready(c, &standby);
    assert_eq!(harness.take_assignment(a).unwrap().generation, 2);
    // Worker b reconnects without restarting, and reports an exit that the leader is not waiting
    // for.
    let b = harness.hello("b", 1, Vec::new());
    harness.take_sent(b);
    harness.send(b, exit_message(&rank_b, "signal 9"));
    assert!(
        has_terminate_directive(&harness.take_sent(b)),
        "the worker can stop reporting the exit"
    );
}

/// Starts a job on two workers. The first rank is ready, and the second is still starting.
fn start_job_with_one_ready_rank() -> (Harness, [(Session, v1::RankKey); 2]) {
    let mut harness = Harness::new();
    let a = harness.hello("a", 1, Vec::new());
    let b = harness.hello("b", 1, Vec::new());
    harness.request(1, submit());
    harness.advance(3_000, &[a, b]);
    let [rank_a, rank_b] = [a, b].map(|session| harness.take_assignment(session).unwrap().key());
    for (session, key) in [(a, &rank_a), (b, &rank_b)] {
        let started = v1::RankStarted {
            key: Some(key.clone()),
            pid: fake_pid(key),
        };
        harness.send(session, FromWorker::Started(started));
    }
    harness.report_ready(a, &rank_a);
    (harness, [(a, rank_a), (b, rank_b)])
}

#[test]
fn job_stops_immediately_if_its_ranks_are_not_ready() {
    let (mut harness, [(a, _), (b, _)]) = start_job_with_one_ready_rank();
    harness.request(2, cancel());
    assert_eq!(
        harness.coordinator.view().job_view(JOB).unwrap().state,
        "cancelled"
    );
    assert!(
        has_terminate_directive(&harness.take_sent(a))
            && has_terminate_directive(&harness.take_sent(b))
    );
}

#[test]
fn ranks_do_not_start_training_while_the_end_of_their_job_is_being_committed() {
    let (mut harness, [(a, _), (b, rank_b)]) = start_job_with_one_ready_rank();
    harness.delayed_writes = Some(Vec::new());
    harness.input(Input::Request {
        actor: None,
        reply_to: ReplyTo(9),
        request: None,
        command: cancel(),
    });
    // Commit the cancellation, but not the end of the job that the leader proposes in response.
    let cancellation = harness.delayed_writes.replace(Vec::new()).unwrap();
    harness.inputs(cancellation);
    harness.report_ready(b, &rank_b);
    let sent = directives(harness.take_sent(a));
    assert!(matches!(sent[..], [Directive::Stop(_)]), "{sent:?}");
    let end = harness.delayed_writes.take().unwrap();
    harness.inputs(end);
    assert!(has_terminate_directive(&harness.take_sent(a)));
}

#[test]
fn unresponsive_rank_is_killed_if_too_few_others_remain() {
    let (mut harness, ranks) = start_running_job();
    let [(a, rank_a), (b, rank_b)] = ranks;
    harness.step(&rank_a, 1);
    harness.take_sent(b);
    harness.report(a, &rank_a, closed_report(Some(1), &[1], "lost rank 1"));
    assert!(
        !has_terminate_directive(&harness.take_sent(b)),
        "the rank may still respond"
    );
    harness.advance(2_500, &[a, b]);
    let terminations = harness
        .take_sent(b)
        .into_iter()
        .filter_map(|message| match message {
            ToWorker::End(directive) => Some((directive.process, directive.is_awaited)),
            _ => None,
        });
    assert_eq!(terminations.collect::<Vec<_>>(), [(rank_b.process, true)]);
    harness.send(b, exit_message(&rank_b, "signal 9"));
    let standby = harness.take_assignment(b).unwrap();
    assert_eq!(standby.generation, 0, "a replacement is started");
    harness.report_ready(b, &standby.key());
    assert_eq!(harness.take_assignment(b).unwrap().generation, 2);
}
