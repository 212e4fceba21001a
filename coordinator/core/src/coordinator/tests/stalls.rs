//! Tests of the events and stack dumps for a step that does not finish.

use super::*;

fn busy(activity: &str, duration_ms: u64, is_waiting: bool) -> Report {
    Report::Busy(v1::Busy {
        activity: activity.to_owned(),
        step: 1,
        duration_ms,
        is_waiting,
        is_pulling: false,
        is_skipping: false,
    })
}

fn num_stalls(harness: &Harness) -> usize {
    let kinds = harness.event_kinds();
    kinds.iter().filter(|kind| *kind == "stalled").count()
}

#[test]
fn hang_is_published_at_growing_intervals_and_kills_nothing() {
    let (mut harness, [(a, rank_a), (b, rank_b)]) = start_running_job();
    harness.step(&rank_a, 1);
    let mut published_at_s = Vec::new();
    for seconds in (10..=100).step_by(10) {
        let before = num_stalls(&harness);
        harness.report(a, &rank_a, busy("has been waiting", seconds * 1000, true));
        assert_eq!(num_stalls(&harness) > before, [30, 90].contains(&seconds));
        harness.report(
            b,
            &rank_b,
            busy("has been evaluating", seconds * 1000, false),
        );
        if num_stalls(&harness) > before {
            published_at_s.push(seconds);
        }
    }
    assert_eq!(published_at_s, [10, 30, 90]);
    let asks_for_stacks = |messages: &[ToWorker]| {
        let mut messages = messages.iter();
        messages.any(|message| matches!(message, ToWorker::Stacks(_)))
    };
    let to_waiting = harness.take_sent(a);
    let to_blocking = harness.take_sent(b);
    assert!(asks_for_stacks(&to_blocking) && !asks_for_stacks(&to_waiting));
    assert!(!has_terminate_directive(&to_blocking));
}

#[test]
fn script_hang_is_published_on_request_and_signals_no_process() {
    let (mut harness, [(a, rank_a), _]) = start_running_job();
    for should_publish in [true, false] {
        let hang = v1::ScriptHang {
            reason: "rank 1 is blocked".to_owned(),
            duration_ms: 60_000,
            should_publish,
        };
        harness.report(a, &rank_a, Report::ScriptHang(hang));
        assert_eq!(num_stalls(&harness), 1);
    }
    let is_stacks = |message: &ToWorker| matches!(message, ToWorker::Stacks(_));
    assert!(!harness.take_sent(a).iter().any(is_stacks));
}

#[test]
fn rank_that_skips_used_data_makes_the_others_keep_waiting() {
    let (mut harness, [(a, rank_a), (b, _)]) = start_running_job();
    harness.step(&rank_a, 1);
    let skipping = v1::Busy {
        step: 1,
        duration_ms: 60_000,
        is_skipping: true,
        ..v1::Busy::default()
    };
    // The second report follows too soon to be passed on.
    for _ in 0..2 {
        harness.report(a, &rank_a, Report::Busy(skipping.clone()));
    }
    let keep_waiting = Some(v1::rank_directive::Directive::KeepWaiting(
        v1::KeepWaiting {},
    ));
    let is_notice = |message: &&ToWorker| matches!(message, ToWorker::Directive(it) if it.directive == keep_waiting);
    assert_eq!(harness.take_sent(b).iter().filter(is_notice).count(), 1);
    let is_stacks = |message: &ToWorker| matches!(message, ToWorker::Stacks(_));
    assert!(!harness.take_sent(a).iter().any(is_stacks));
}
