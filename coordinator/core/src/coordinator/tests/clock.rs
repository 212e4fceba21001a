//! Tests of jumps of the leader's wall clock, while it runs and across restarts.

use muster_cluster::access::{AccessCommand, Role, Token};
use muster_cluster::command::{JobUpdate, QueueCommand};

use super::*;
use crate::io::ms_to_seconds;

const HOUR_MS: i64 = 3_600_000;
const JUMPS_MS: [i64; 3] = [8 * HOUR_MS, -8 * HOUR_MS, 87_600 * HOUR_MS];

fn name() -> JobName {
    JobName::new(JOB).unwrap()
}

fn jump(harness: &mut Harness, by_ms: i64) {
    harness.now.wall_ms = harness.now.wall_ms.saturating_add_signed(by_ms);
}

fn restart_with_jump(mut harness: Harness, by_ms: i64) -> Harness {
    jump(&mut harness, by_ms);
    harness.restart()
}

/// Starts a job with a time limit of one minute.
fn limited_job() -> (Harness, [Session; 2]) {
    let (mut harness, ranks) = start_running_job();
    let update = JobUpdate {
        time_limit_ms: Some(60_000),
        ..JobUpdate::default()
    };
    let job = name();
    harness.request(50, Command::Queue(QueueCommand::Update { job, update }));
    (harness, ranks.map(|(session, _)| session))
}

fn view(harness: &Harness) -> v1::JobView {
    harness.coordinator.view().job_view(JOB).unwrap()
}

/// Returns the age of the only finished job, as retention computes it.
fn age_ms(harness: &Harness) -> u64 {
    let ended_ms = harness.coordinator.replicated().finished_jobs()[0].ended_ms;
    harness.coordinator.stamp_ms(harness.now) - ended_ms
}

/// Creates a token that is valid for one minute.
fn create_token(harness: &mut Harness, id: u8) {
    let now_ms = harness.coordinator.wall_ms(harness.now);
    let token = Token {
        digest: [id; 32],
        actor: Actor::new(Role::Submitter, "alice"),
        created_ms: now_ms,
        expires_ms: Some(now_ms + 60_000),
        uses_left: None,
        revoked_ms: None,
    };
    harness.request(id, Command::Access(AccessCommand::CreateToken(token)));
}

fn is_valid(harness: &Harness, id: u8) -> bool {
    let token = harness
        .coordinator
        .replicated
        .state
        .access
        .token(&[id; 32])
        .unwrap();
    token
        .check(harness.coordinator.wall_ms(harness.now))
        .is_ok()
}

#[test]
fn time_limit_and_usage_count_elapsed_time_during_and_after_a_jump() {
    for (by_ms, is_corrected) in JUMPS_MS
        .into_iter()
        .flat_map(|ms| [(ms, false), (ms, true)])
    {
        let (mut harness, alive) = limited_job();
        let before = view(&harness);
        let run_ms = before.queue.unwrap().run_ms;
        jump(&mut harness, by_ms);
        harness.advance(20_000, &alive);
        if is_corrected {
            jump(&mut harness, -by_ms);
        }
        harness.advance(39_000 - run_ms, &alive);
        let after = view(&harness);
        assert_eq!(after.state, "running", "{by_ms}");
        assert!(!is_corrected || after.submitted_ms == before.submitted_ms);
        let usage = harness.coordinator.view().usage_view(harness.now, |_| true);
        assert_eq!(usage.rows[0].device_s, 2.0 * 59.0);
        // The sum of wall-clock times has rounding errors.
        assert!((usage.rows[0].measured_s - 2.0 * 59.0).abs() < 0.01);
        harness.advance(1_100, &alive);
        assert!(view(&harness).reason.contains("time limit"), "{by_ms}");
    }
}

#[test]
fn grace_period_does_not_end_at_a_jump() {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    let update = JobUpdate {
        is_held: Some(true),
        ..JobUpdate::default()
    };
    let job = name();
    let alive = [ranks[0].0, ranks[1].0];
    harness.request(50, Command::Queue(QueueCommand::Update { job, update }));
    harness.advance(100, &alive);
    jump(&mut harness, 8 * HOUR_MS);
    harness.advance(1_000, &alive);
    assert_eq!(view(&harness).state, "stopping");
    jump(&mut harness, -16 * HOUR_MS);
    harness.advance(600_000, &alive);
    assert_eq!(view(&harness).state, "queued");
}

#[test]
fn restart_counts_a_short_outage_but_not_a_jump() {
    for (by_ms, counted_ms) in JUMPS_MS
        .map(|ms| (ms, 0))
        .into_iter()
        .chain([(20_000, 20_000)])
    {
        let (mut harness, alive) = limited_job();
        harness.advance(30_000, &alive);
        let before_ms = view(&harness).queue.unwrap().run_ms;
        let harness = restart_with_jump(harness, by_ms);
        let after = view(&harness);
        // A jump also hides the time since the last log entry.
        let lost_ms = before_ms + counted_ms - after.queue.unwrap().run_ms;
        assert!(lost_ms <= crate::steady_clock::STAMP_INTERVAL_MS, "{by_ms}");
        assert_eq!(after.state, "running");
    }
}

#[test]
fn finished_job_keeps_its_age_and_shows_the_right_time_after_a_correction() {
    for by_ms in JUMPS_MS {
        let mut harness = Harness::new();
        let submitted_ms = harness.now.wall_ms;
        jump(&mut harness, by_ms);
        harness.request(1, submit());
        harness.request(2, cancel());
        harness.advance(1_000, &[]);
        assert_eq!(age_ms(&harness), 1_000);
        let bytes = harness.coordinator.replicated().snapshot().encode();
        let decoded = Snapshot::decode(&bytes, &harness::options().resolve_job).unwrap();
        assert_eq!(
            decoded.state.wall_clock,
            harness.coordinator.replicated.state.wall_clock
        );
        let mut harness = restart_with_jump(harness, -by_ms);
        assert_eq!(age_ms(&harness), 1_000);
        assert_eq!(view(&harness).submitted_ms, submitted_ms);
        harness.request(3, submit());
        let time = harness.events.last().unwrap().time;
        assert_eq!(time, ms_to_seconds(harness.now.wall_ms));
    }
}

#[test]
fn tokens_keep_their_lifetime_across_a_jump() {
    for by_ms in JUMPS_MS {
        let mut harness = Harness::new();
        create_token(&mut harness, 1);
        jump(&mut harness, by_ms);
        harness.advance(30_000, &[]);
        create_token(&mut harness, 2);
        assert!(is_valid(&harness, 1));
        jump(&mut harness, -by_ms);
        harness.advance(30_000, &[]);
        assert_eq!([1, 2].map(|id| is_valid(&harness, id)), [false, true]);
        harness.advance(30_000, &[]);
        assert!(!is_valid(&harness, 2));
    }
}

#[test]
fn token_expires_during_a_long_outage_unless_that_was_a_jump() {
    let mut harness = Harness::new();
    create_token(&mut harness, 1);
    let mut harness = restart_with_jump(harness, 8 * HOUR_MS);
    assert!(!is_valid(&harness, 1));
    create_token(&mut harness, 2);
    jump(&mut harness, -8 * HOUR_MS);
    harness.advance(59_000, &[]);
    assert_eq!([1, 2].map(|id| is_valid(&harness, id)), [true, true]);
    harness.advance(1_000, &[]);
    assert_eq!([1, 2].map(|id| is_valid(&harness, id)), [false, false]);
}

#[test]
fn clock_that_an_earlier_build_pushed_ahead_recovers() {
    let now_ms = Harness::new().now.wall_ms;
    let entry = |stamp_ms, command| {
        LogEntry::Command(StampedCommand {
            stamp_ms,
            request: None,
            actor: None,
            command,
        })
    };
    let ahead_ms = now_ms.saturating_add_signed(87_600 * HOUR_MS);
    let mut harness = Harness::with_log(vec![
        entry(now_ms - 9_000, submit()),
        entry(now_ms - 8_000, cancel()),
        entry(ahead_ms, cancel()),
    ]);
    assert_eq!(age_ms(&harness), 8_000);
    assert_eq!(view(&harness).submitted_ms, now_ms - 9_000);
    let alive = ["a", "b"].map(|worker| harness.hello(worker, 1, Vec::new()));
    harness.request(1, submit());
    assert_eq!(view(&harness).submitted_ms, now_ms);
    harness.advance(3_000, &alive);
    let run_ms = view(&harness).queue.unwrap().run_ms;
    harness.advance(5_000, &alive);
    assert_eq!(view(&harness).queue.unwrap().run_ms, run_ms + 5_000);
}
