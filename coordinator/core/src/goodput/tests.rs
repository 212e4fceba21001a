//! Goodput tests on scripted events, with expected totals calculated independently.

use super::*;

/// Builds an event in `history` at `time` seconds.
fn at(time: f64, history: u64, what: What) -> Event {
    Event {
        time,
        job: "job".to_owned(),
        history,
        what,
    }
}

fn submitted() -> What {
    What::Submitted {
        from_step: 0,
        workers: Some(2),
    }
}

fn world(generation: u64, world_size: u32, from_step: u64) -> What {
    What::Generation {
        generation,
        world_size,
        from_step,
        reason: String::new(),
        ledger_hash: String::new(),
    }
}

/// Builds a one-second step, of which `meeting_s` is spent waiting for the other ranks to start.
/// `waits` holds the milliseconds spent waiting for data and for a checkpoint.
fn step(generation: u64, step: u64, meeting_s: f64, waits: (f64, f64)) -> What {
    What::Step {
        step,
        loss: 0.0,
        metrics: BTreeMap::new(),
        samples_per_s: 1.0,
        learning_rate: 1.0,
        grad_norm: 1.0,
        generation,
        skipped: None,
        total_steps: 10,
        wall_ms: 1000.0,
        contribute_ms: 1000.0 - 1000.0 * meeting_s - waits.1,
        reduce_ms: 0.0,
        update_ms: 0.0,
        data_ms: waits.0,
        checkpoint_ms: waits.1,
        evaluate_ms: 0.0,
    }
}

fn lost() -> What {
    What::Lost {
        rank: 1,
        worker: "w".to_owned(),
        reason: "signal 9".to_owned(),
    }
}

fn checkpoint(step: u64) -> What {
    What::Checkpoint {
        step,
        path: String::new(),
        bytes: 0,
        manifest_hash: String::new(),
    }
}

fn tally(events: &[Event]) -> Goodput {
    let mut goodput = Goodput::default();
    for event in events {
        goodput.record(event);
    }
    goodput
}

fn now(now_s: f64) -> LiveStatus {
    LiveStatus {
        now_s,
        wanted: 2,
        closed_s: None,
    }
}

#[track_caller]
fn assert_parts(time: RankTime, expected: [f64; 6]) {
    for ((name, found), expected) in time.parts().into_iter().zip(expected) {
        // The tolerance covers rounding in sums of a few second and millisecond values.
        assert!((found - expected).abs() < 1e-9, "{name}: {time:#?}");
    }
}

#[test]
fn queued_job_counts_its_minimum_ranks() {
    let queued = tally(&[at(10.0, 1, submitted())]);
    assert_parts(queued.rank_time(now(13.0)), [0.0, 0.0, 0.0, 0.0, 0.0, 6.0]);
}

#[test]
fn every_second_of_a_failure_free_job_is_in_exactly_one_category() {
    let mut events = vec![
        at(0.0, 1, submitted()),
        at(2.0, 1, world(1, 4, 0)),
        // Rank 0 starts at 4 s and waits a quarter of a second for the others.
        at(5.0, 1, step(1, 1, 0.25, (100.0, 0.0))),
        at(6.0, 1, step(1, 2, 0.0, (0.0, 500.0))),
    ];
    let so_far = tally(&events).rank_time(now(6.5));
    // The step in progress is assumed to be useful.
    assert_parts(
        so_far,
        [4.0 * (0.65 + 0.5 + 0.5), 0.0, 4.0 * 2.25, 2.0, 0.4, 8.0],
    );
    let evaluated = What::Evaluated {
        step: 2,
        metrics: BTreeMap::new(),
    };
    events.extend([at(7.0, 1, evaluated), at(7.5, 1, checkpoint(2))]);
    let mut ended = tally(&events);
    ended.finish(8.0, "completed", 2);
    // The evaluation lasts until 7 s. After that, the job waits for its last checkpoint.
    let time = ended.rank_time(now(1000.0));
    assert_parts(time, [4.0 * 2.15, 0.0, 9.0, 2.0 + 4.0, 0.4, 8.0]);
    assert!((time.total_s() - (8.0 + 4.0 * 6.0)).abs() < 1e-9);
    assert!((time.goodput() - 8.6 / 32.0).abs() < 1e-9);
}

fn recovered_job() -> Vec<Event> {
    vec![
        at(0.0, 1, submitted()),
        at(0.0, 1, world(1, 4, 0)),
        at(1.0, 1, step(1, 1, 0.0, (0.0, 0.0))),
        at(2.25, 1, lost()),
        at(2.5, 1, world(2, 3, 2)),
        // The record of the last step before the loss arrives late.
        at(2.0, 1, step(1, 2, 0.0, (0.0, 0.0))),
        at(4.0, 1, step(2, 3, 0.5, (0.0, 0.0))),
    ]
}

#[test]
fn rank_loss_costs_the_wait_for_the_next_world_and_its_recovery() {
    let time = tally(&recovered_job()).rank_time(now(4.0));
    // Four ranks run two steps and a quarter of the interrupted one, then three ranks run half a
    // step.
    let useful = 4.0 * 2.25 + 3.0 * 0.5;
    let healing = 3.0 * (0.5 + 0.5);
    assert_parts(time, [useful, healing, 4.0 * 0.25, 0.0, 0.0, 0.0]);
    assert!((time.total_s() - (4.0 * 2.5 + 3.0 * 1.5)).abs() < 1e-9);
}

#[test]
fn event_order_does_not_affect_the_totals() {
    let mut events = recovered_job();
    let late = events.remove(5);
    events.insert(3, late);
    let (one, other) = (tally(&events), tally(&recovered_job()));
    assert_eq!(one.rank_time(now(4.0)), other.rank_time(now(4.0)));
}

#[test]
fn steps_discarded_by_a_fallback_count_as_recovery() {
    let mut events = vec![
        at(0.0, 1, submitted()),
        at(0.0, 1, world(1, 2, 0)),
        at(1.0, 1, step(1, 1, 0.0, (0.0, 0.0))),
        at(2.0, 1, step(1, 2, 0.0, (0.0, 0.0))),
        at(2.0, 1, checkpoint(1)),
        at(2.5, 1, lost()),
        at(3.0, 2, world(2, 2, 1)),
        at(6.0, 2, step(2, 2, 0.0, (0.0, 0.0))),
    ];
    let time = tally(&events).rank_time(now(6.0));
    // Step 2 and the following half step are discarded. The new processes take two seconds to
    // start.
    assert_parts(time, [4.0, 3.0, 2.0 * 0.5 + 2.0 * 2.0, 0.0, 0.0, 0.0]);
    // The checkpoint at step 1 turns out to be damaged, so all steps are run again.
    events.push(at(6.0, 3, world(3, 2, 0)));
    let time = tally(&events).rank_time(now(6.0));
    assert_parts(time, [0.0, 3.0 + 4.0, 5.0, 0.0, 0.0, 0.0]);
}

#[test]
fn closed_world_accrues_no_useful_time() {
    let events = recovered_job()[..3].to_vec();
    let status = LiveStatus {
        closed_s: Some(1.5),
        ..now(4.0)
    };
    let time = tally(&events).rank_time(status);
    assert_parts(time, [4.0 * 1.5, 0.0, 4.0 * 2.5, 0.0, 0.0, 0.0]);
}

#[test]
fn failed_job_counts_only_checkpointed_steps_as_useful() {
    let mut events = recovered_job();
    events.push(at(4.0, 1, checkpoint(1)));
    let mut failed = tally(&events);
    failed.finish(5.0, "failed", 1);
    let time = failed.rank_time(now(9.0));
    // Steps 2 and 3 are discarded, including their recovery time. A quarter of the interrupted step
    // remains useful.
    let healing = 4.0 + 3.0 * 0.5 + 3.0 * 1.0;
    assert_parts(time, [4.0 * 1.25, healing, 4.0 * 0.25 + 3.0, 0.0, 0.0, 0.0]);
}

#[test]
fn new_submission_starts_from_zero() {
    let mut goodput = tally(&recovered_job());
    goodput.record(&at(20.0, 4, submitted()));
    assert_parts(goodput.rank_time(now(21.0)), [0.0, 0.0, 0.0, 0.0, 0.0, 2.0]);
}

#[test]
fn invalid_timestamps_do_not_produce_negative_times() {
    for odd in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -1e300] {
        let mut events = recovered_job();
        let mut wrong = step(2, 4, 0.0, (odd, odd));
        if let What::Step { wall_ms, .. } = &mut wrong {
            *wall_ms = odd;
        }
        events.extend([at(odd, 1, wrong.clone()), at(4.5, 1, wrong)]);
        let time = tally(&events).rank_time(now(5.0));
        assert!(
            time.parts().iter().all(|(_, part)| *part >= 0.0),
            "{time:?}"
        );
    }
}
