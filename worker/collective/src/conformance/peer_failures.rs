//! Tests of how ranks observe a peer that leaves or crashes.

use super::*;

/// Asserts that a connection closed without a goodbye (disconnect notice). This rank may have seen
/// the close itself or learned of it from a peer.
pub(super) fn assert_closed(reason: LossReason) {
    let is_closed = matches!(reason, LossReason::Closed(_) | LossReason::Reported { .. });
    assert!(is_closed, "{reason:?}");
}

/// Asserts that the operation failed because rank 1 was lost, and returns the reason.
#[track_caller]
fn loss_of_rank_1(error: &Error) -> LossReason {
    match error {
        Error::PeerLost {
            rank: RankId(1),
            reason,
        } => *reason,
        other => panic!("{other:?}"),
    }
}

pub(super) fn departed_rank_is_reported_by_all_survivors(driver: Driver) {
    on_ranks(driver(3, Generation(1)), |mut group| {
        if group.membership().rank == RankId(1) {
            return;
        }
        let start = Instant::now();
        let error = group.barrier(TIMEOUT).expect_err("a rank is missing");
        assert!(
            start.elapsed() < IMMEDIATE_LIMIT,
            "took {:?}",
            start.elapsed()
        );
        let reason = loss_of_rank_1(&error);
        let is_expected = matches!(reason, LossReason::Left | LossReason::Reported { .. });
        assert!(is_expected, "{reason:?}");
        assert_eq!(group.barrier(TIMEOUT), Err(error), "the error persists");
    });
}

pub(super) fn background_close_sends_a_goodbye(driver: Driver) {
    on_ranks(driver(3, Generation(1)), |mut group| {
        let expected = match group.membership().rank {
            RankId(1) => return group.close_in_background(),
            RankId(0) => {
                let error = group.recv(RankId(1), TIMEOUT).expect_err("rank 1 has left");
                group.close_in_background();
                (error, LossReason::Left)
            }
            _ => {
                let error = group.recv(RankId(0), TIMEOUT).expect_err("rank 0 has left");
                (error, LossReason::Reported { by: RankId(0) })
            }
        };
        let (error, reason) = expected;
        let rank = RankId(1);
        assert_eq!(error, Error::PeerLost { rank, reason });
    });
}

pub(super) fn crash_before_an_operation_is_reported_by_all_survivors(driver: Driver) {
    assert_crash_is_reported(driver, Some(0));
}

pub(super) fn crash_during_an_operation_is_reported_by_all_survivors(driver: Driver) {
    for num_frames in 1..6 {
        assert_crash_is_reported(driver, Some(num_frames));
    }
    assert_crash_is_reported(driver, None);
}

/// Crashes rank 1 of three after it has sent `num_frames` of its initial frames (`None`: all).
pub(super) fn assert_crash_is_reported(driver: Driver, num_frames: Option<usize>) {
    on_ranks(driver(3, Generation(1)), |mut group| {
        let operation = operation(&group, 9, 4, 300_000);
        if group.membership().rank == RankId(1) {
            return crash_during(group, operation, num_frames);
        }
        let start = Instant::now();
        let error = group
            .all_reduce(operation, TIMEOUT)
            .expect_err("a rank is missing");
        assert!(
            start.elapsed() < IMMEDIATE_LIMIT,
            "took {:?}",
            start.elapsed()
        );
        let reason = loss_of_rank_1(&error);
        assert_closed(reason);
    });
}

/// Sends `num_frames` of an operation's initial frames (`None`: all), then simulates a crash.
pub(super) fn crash_during(group: Group, operation: Operation, num_frames: Option<usize>) {
    let machine = Reduction::new(group.topology(), 0, operation, &Pool::default());
    let mut outputs = Vec::new();
    machine
        .expect("the operation is valid")
        .handle(Input::Start, &mut outputs);
    for output in outputs.into_iter().take(num_frames.unwrap_or(usize::MAX)) {
        let Output::Send { to, frame } = output else {
            panic!("{output:?}")
        };
        let sent = group.transport().send(to, frame, WhenFull::Fail);
        sent.expect("the queue has space");
    }
    group.simulate_crash();
}

pub(super) fn first_lost_rank_is_blamed(driver: Driver) {
    on_ranks(driver(3, Generation(1)), |mut group| {
        if group.membership().rank == RankId(1) {
            return group.simulate_crash();
        }
        // Rank 0 fails and leaves. Rank 2 starts only afterwards, but must still blame rank 1.
        if group.membership().rank == RankId(2) {
            let error = group.recv(RankId(0), TIMEOUT).expect_err("rank 0 leaves");
            let reason = loss_of_rank_1(&error);
            return assert_closed(reason);
        }
        let error = group.barrier(TIMEOUT).expect_err("rank 1 is lost");
        assert!(
            matches!(
                error,
                Error::PeerLost {
                    rank: RankId(1),
                    ..
                }
            ),
            "{error:?}"
        );
    });
}
