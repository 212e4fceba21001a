//! Tests of goodput accounting (how a job's ranks spent their time).
//!
//! The events are scripted, and the expected totals are calculated independently. A `Generation`
//! event starts a new world with that number.

use super::*;

/// Builds an event at `time` seconds. `history` is an ID that increases at each rollback.
fn event_at(time: f64, history: u64, kind: EventKind) -> Event {
    Event {
        time,
        job: "job".to_owned(),
        history,
        what: kind,
    }
}

fn submitted_event() -> EventKind {
    EventKind::Submitted {
        from_step: 0,
        workers: Some(2),
    }
}

fn world_event(generation: u64, world_size: u32, from_step: u64) -> EventKind {
    EventKind::Generation {
        generation,
        world_size,
        from_step,
        reason: String::new(),
        ledger_hash: String::new(),
    }
}

/// Builds a one-second step, of which `rendezvous_s` is spent waiting for the other ranks to start.
/// `waits_ms` holds the milliseconds spent waiting for data and for a checkpoint.
fn step_event(generation: u64, step: u64, rendezvous_s: f64, waits_ms: (f64, f64)) -> EventKind {
    EventKind::Step {
        step,
        loss: 0.0,
        metrics: BTreeMap::new(),
        samples_per_s: 1.0,
        learning_rate: 1.0,
        grad_norm: 1.0,
        grad_digest: None,
        sample_digest: None,
        generation,
        skipped: None,
        total_steps: 10,
        wall_ms: 1000.0,
        contribute_ms: 1000.0 - 1000.0 * rendezvous_s - waits_ms.1,
        reduce_ms: 0.0,
        update_ms: 0.0,
        data_ms: waits_ms.0,
        checkpoint_ms: waits_ms.1,
        evaluate_ms: 0.0,
    }
}

fn lost_event() -> EventKind {
    EventKind::Lost {
        planned: false,
        rank: 1,
        worker: "w".to_owned(),
        reason: "signal 9".to_owned(),
    }
}

fn checkpoint_event(step: u64) -> EventKind {
    EventKind::Checkpoint {
        step,
        path: String::new(),
        bytes: 0,
        manifest_hash: String::new(),
    }
}

fn goodput_from(events: &[Event]) -> Goodput {
    let mut goodput = Goodput::default();
    for event in events {
        goodput.record(event);
    }
    goodput
}

fn status_at(now_s: f64) -> LiveStatus {
    LiveStatus {
        now_s,
        min_ranks: 2,
        closed_s: None,
    }
}

#[track_caller]
fn assert_parts(time: RankTime, expected: [f64; 6]) {
    for ((name, actual), expected) in time.parts().into_iter().zip(expected) {
        // The tolerance covers rounding in sums of a few second and millisecond values.
        assert!((actual - expected).abs() < 1e-9, "{name}: {time:#?}");
    }
}

#[test]
fn old_steps_are_merged_without_changing_the_totals() {
    let mut goodput = goodput_from(&[event_at(0.0, 1, world_event(1, 1, 0))]);
    goodput.merges_steps = true;
    for step in 1..=20_000 {
        goodput.record(&event_at(
            step as f64,
            1,
            step_event(1, step, 0.0, (0.0, 0.0)),
        ));
    }
    assert!(goodput.steps.len() < 4200);
    goodput.record(&event_at(20_000.0, 1, checkpoint_event(19_001)));
    goodput.finish(20_000.0, "failed", 19_001);
    let time = goodput.rank_time(status_at(20_000.0));
    assert_eq!((time.useful_s, time.healing_s), (19_001.0, 999.0));
}

#[test]
fn queued_job_counts_its_minimum_ranks() {
    let queued = goodput_from(&[event_at(10.0, 1, submitted_event())]);
    assert_parts(
        queued.rank_time(status_at(13.0)),
        [0.0, 0.0, 0.0, 0.0, 0.0, 6.0],
    );
}

#[test]
fn every_second_of_a_failure_free_job_is_in_exactly_one_category() {
    let mut events = vec![
        event_at(0.0, 1, submitted_event()),
        event_at(2.0, 1, world_event(1, 4, 0)),
        // Rank 0 starts at 4 s and waits a quarter of a second for the others.
        event_at(5.0, 1, step_event(1, 1, 0.25, (100.0, 0.0))),
        event_at(6.0, 1, step_event(1, 2, 0.0, (0.0, 500.0))),
    ];
    let in_progress = goodput_from(&events).rank_time(status_at(6.5));
    // The step in progress is assumed to be useful.
    assert_parts(
        in_progress,
        [4.0 * (0.65 + 0.5 + 0.5), 0.0, 4.0 * 2.25, 2.0, 0.4, 8.0],
    );
    let evaluated = EventKind::Evaluated {
        step: 2,
        metrics: BTreeMap::new(),
    };
    events.extend([
        event_at(7.0, 1, evaluated),
        event_at(7.5, 1, checkpoint_event(2)),
    ]);
    let mut ended = goodput_from(&events);
    ended.finish(8.0, "completed", 2);
    // The evaluation lasts until 7 s. After that, the job waits for its last checkpoint.
    let time = ended.rank_time(status_at(1000.0));
    assert_parts(time, [4.0 * 2.15, 0.0, 9.0, 2.0 + 4.0, 0.4, 8.0]);
    assert!((time.total_s() - (8.0 + 4.0 * 6.0)).abs() < 1e-9);
    assert!((time.goodput() - 8.6 / 32.0).abs() < 1e-9);
}

fn recovered_job() -> Vec<Event> {
    vec![
        event_at(0.0, 1, submitted_event()),
        event_at(0.0, 1, world_event(1, 4, 0)),
        event_at(1.0, 1, step_event(1, 1, 0.0, (0.0, 0.0))),
        event_at(2.25, 1, lost_event()),
        event_at(2.5, 1, world_event(2, 3, 2)),
        // The record of the last step before the rank failure arrives late.
        event_at(2.0, 1, step_event(1, 2, 0.0, (0.0, 0.0))),
        event_at(4.0, 1, step_event(2, 3, 0.5, (0.0, 0.0))),
    ]
}

#[test]
fn rank_failure_adds_waiting_and_recovery_time() {
    let time = goodput_from(&recovered_job()).rank_time(status_at(4.0));
    // Four ranks run two steps and a quarter of the interrupted one, then three ranks run half a
    // step.
    let useful = 4.0 * 2.25 + 3.0 * 0.5;
    let recovery = 3.0 * (0.5 + 0.5);
    assert_parts(time, [useful, recovery, 4.0 * 0.25, 0.0, 0.0, 0.0]);
    assert!((time.total_s() - (4.0 * 2.5 + 3.0 * 1.5)).abs() < 1e-9);
}

#[test]
fn event_order_does_not_affect_the_totals() {
    let mut events = recovered_job();
    let late = events.remove(5);
    events.insert(3, late);
    let reordered = goodput_from(&events);
    let original = goodput_from(&recovered_job());
    assert_eq!(
        reordered.rank_time(status_at(4.0)),
        original.rank_time(status_at(4.0))
    );
}

#[test]
fn steps_discarded_by_a_rollback_count_as_recovery() {
    let mut events = vec![
        event_at(0.0, 1, submitted_event()),
        event_at(0.0, 1, world_event(1, 2, 0)),
        event_at(1.0, 1, step_event(1, 1, 0.0, (0.0, 0.0))),
        event_at(2.0, 1, step_event(1, 2, 0.0, (0.0, 0.0))),
        event_at(2.0, 1, checkpoint_event(1)),
        event_at(2.5, 1, lost_event()),
        event_at(3.0, 2, world_event(2, 2, 1)),
        event_at(6.0, 2, step_event(2, 2, 0.0, (0.0, 0.0))),
    ];
    let time = goodput_from(&events).rank_time(status_at(6.0));
    // Step 2 and the following half step are discarded. The new processes take two seconds to
    // start.
    assert_parts(time, [4.0, 3.0, 2.0 * 0.5 + 2.0 * 2.0, 0.0, 0.0, 0.0]);
    // The checkpoint at step 1 turns out to be damaged, so all steps are run again.
    events.push(event_at(6.0, 3, world_event(3, 2, 0)));
    let time = goodput_from(&events).rank_time(status_at(6.0));
    assert_parts(time, [0.0, 3.0 + 4.0, 5.0, 0.0, 0.0, 0.0]);
}

#[test]
fn closed_world_accrues_no_useful_time() {
    let events = recovered_job()[..3].to_vec();
    let status = LiveStatus {
        closed_s: Some(1.5),
        ..status_at(4.0)
    };
    let time = goodput_from(&events).rank_time(status);
    assert_parts(time, [4.0 * 1.5, 0.0, 4.0 * 2.5, 0.0, 0.0, 0.0]);
}

#[test]
fn failed_job_counts_only_checkpointed_steps_as_useful() {
    let mut events = recovered_job();
    events.push(event_at(4.0, 1, checkpoint_event(1)));
    let mut failed = goodput_from(&events);
    failed.finish(5.0, "failed", 1);
    let time = failed.rank_time(status_at(9.0));
    // Steps 2 and 3 are discarded, so they add to the recovery time. The quarter step that the rank
    // failure interrupted still counts as useful.
    let recovery = 4.0 + 3.0 * 0.5 + 3.0 * 1.0;
    assert_parts(
        time,
        [4.0 * 1.25, recovery, 4.0 * 0.25 + 3.0, 0.0, 0.0, 0.0],
    );
}

#[test]
fn new_submission_starts_from_zero() {
    let mut goodput = goodput_from(&recovered_job());
    goodput.record(&event_at(20.0, 4, submitted_event()));
    assert_parts(
        goodput.rank_time(status_at(21.0)),
        [0.0, 0.0, 0.0, 0.0, 0.0, 2.0],
    );
}

#[test]
fn invalid_timestamps_do_not_produce_negative_times() {
    for invalid in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -1e300] {
        let mut events = recovered_job();
        let mut invalid_step = step_event(2, 4, 0.0, (invalid, invalid));
        if let EventKind::Step { wall_ms, .. } = &mut invalid_step {
            *wall_ms = invalid;
        }
        events.extend([
            event_at(invalid, 1, invalid_step.clone()),
            event_at(4.5, 1, invalid_step),
        ]);
        let time = goodput_from(&events).rank_time(status_at(5.0));
        assert!(
            time.parts().iter().all(|(_, part)| *part >= 0.0),
            "{time:?}"
        );
    }
}

#[test]
fn suspension_counts_as_queued_and_discards_nothing() {
    let suspended = EventKind::Suspended {
        step: 1,
        reason: String::new(),
    };
    let mut goodput = Goodput::default();
    for event in [
        event_at(0.0, 1, submitted_event()),
        event_at(0.0, 1, world_event(1, 2, 0)),
        event_at(1.0, 1, step_event(1, 1, 0.0, (0.0, 0.0))),
        event_at(1.5, 2, suspended),
        event_at(11.5, 2, world_event(2, 2, 1)),
        event_at(13.5, 2, step_event(2, 2, 0.0, (0.0, 0.0))),
    ] {
        goodput.record(&event);
    }
    goodput.finish(13.5, "completed", 2);
    let expected = RankTime {
        useful_s: 4.0,
        waiting_for_checkpoint_s: 1.0,
        queued_s: 20.0,
        waiting_for_world_s: 2.0,
        ..RankTime::default()
    };
    assert_eq!(goodput.rank_time(LiveStatus::default()), expected);
}
