//! Tests of the diagnosis, on the statuses that each kind of hang produces.

use super::*;
use crate::hang::status::Wait;

/// A member of `groups` that has been at one line for a minute.
fn rank(activity: Activity, line: u32, groups: &[&str]) -> RankStatus {
    RankStatus {
        activity,
        location: Some(format!("a.py:{line}")),
        counts: groups.iter().map(|name| ((*name).to_owned(), 7)).collect(),
        quiet_ms: 60_000,
        still_ms: 60_000,
        idle_ms: 0,
    }
}

fn waiting(operation: &str, group: &str) -> Activity {
    Activity::Waiting(Wait {
        operation: operation.to_owned(),
        group: Some(group.to_owned()),
        may_be_async: operation == "irecv",
    })
}

fn advancing(groups: &[&str]) -> RankStatus {
    RankStatus {
        quiet_ms: 0,
        still_ms: 0,
        ..rank(Activity::Running, 1, groups)
    }
}

fn assert_hang(statuses: &[RankStatus], rank: u32, reason: &str) {
    let hang = diagnose(statuses).unwrap();
    assert_eq!((hang.rank, hang.reason.as_str()), (rank, reason));
    assert!(hang.is_blocked);
}

#[test]
fn rank_that_the_others_wait_for_is_named_first() {
    let mut statuses = vec![rank(waiting("all_reduce", "0"), 9, &["0"]); 5];
    statuses[1] = rank(Activity::Loading, 3, &["0"]);
    let reason =
        "rank 1 is loading data at a.py:3; ranks 0, 2-4 are waiting in all_reduce at a.py:9";
    assert_hang(&statuses, 1, reason);
}

#[test]
fn mismatch_is_blamed_on_the_minority() {
    let mut statuses = vec![rank(waiting("all_reduce", "0"), 9, &["0"]); 3];
    let reason = "ranks 0-2 are waiting in all_reduce at a.py:9, and no rank is missing";
    assert_hang(&statuses, 0, reason);
    statuses[2] = rank(waiting("barrier", "0"), 4, &["0"]);
    let reason = "the ranks wait for each other: rank 2 is waiting in barrier at a.py:4; ranks 0-1 \
                  are waiting in all_reduce at a.py:9";
    assert_hang(&statuses, 2, reason);
}

#[test]
fn waits_are_followed_through_subgroups_while_unrelated_ranks_advance() {
    let statuses = [
        rank(waiting("barrier", "2"), 1, &["0", "2"]),
        rank(waiting("gather", "1"), 2, &["0", "1", "2"]),
        rank(Activity::HoldingGil, 3, &["0", "1"]),
        advancing(&["0"]),
    ];
    let reason = "rank 2 is holding the GIL at a.py:3; rank 0 is waiting in barrier of process \
                  group 2 at a.py:1; rank 1 is waiting in gather of process group 1 at a.py:2";
    assert_hang(&statuses, 2, reason);
}

#[test]
fn wait_for_a_subgroup_that_communicates_is_no_hang() {
    let mut statuses = vec![advancing(&["0", "1"]); 2];
    statuses.push(rank(waiting("barrier", "0"), 1, &["0"]));
    assert_eq!(diagnose(&statuses), None);
}

#[test]
fn slow_work_on_all_ranks_is_no_hang() {
    use Activity::{HoldingGil, InDdp, Loading, Running, Starting};
    for activity in [HoldingGil, InDdp, Loading, Running, Starting] {
        assert_eq!(diagnose(&vec![rank(activity, 1, &["0"]); 3]), None);
    }
}

#[test]
fn hang_starts_when_the_first_rank_finishes_the_slow_work() {
    let mut statuses = vec![rank(Activity::Running, 1, &["0"]); 2];
    statuses[0].activity = waiting("barrier", "0");
    statuses[0].still_ms = 8000;
    assert_eq!(diagnose(&statuses).unwrap().duration_ms, 8000);
}

#[test]
fn posted_receive_during_slow_work_does_not_block() {
    let statuses =
        [waiting("irecv", "0"), Activity::Running].map(|activity| rank(activity, 1, &["0"]));
    assert!(!diagnose(&statuses).unwrap().is_blocked);
}

#[test]
fn idle_ranks_are_reported_but_not_blocked() {
    let mut status = rank(Activity::Loading, 1, &["0"]);
    status.idle_ms = 60_000;
    let hang = diagnose(&[status.clone(), status]).unwrap();
    assert_eq!(
        hang.reason,
        "every rank is idle: ranks 0-1 are loading data at a.py:1"
    );
    assert!(!hang.is_blocked);
}

#[test]
fn without_a_flight_recorder_the_rank_that_is_ahead_waits() {
    let mut statuses = vec![rank(Activity::InDdp, 1, &["0"]); 2];
    statuses[0].counts.insert("0".to_owned(), 8);
    let reason = "rank 1 is running at a.py:1; rank 0 is waiting in a collective at a.py:1";
    assert_hang(&statuses, 1, reason);
}

#[test]
fn stopped_process_hangs_without_a_waiting_rank() {
    let mut status = rank(Activity::Stopped { pid: 42 }, 1, &["0"]);
    status.location = None;
    assert_hang(&[status], 0, "rank 0 is stopped by a signal (process 42)");
}
