//! Tests of the store thread: group commit (several batches share one sync), shutdown and failure.

use super::*;

#[test]
fn grouped_batches_produce_the_same_log_as_separate_batches() {
    let folder = tempfile::tempdir().unwrap();
    let (thread, open_gate, reports) = gated_thread(folder.path());
    thread.write(batch(1, entries(1..=5, 1))).unwrap();
    reports.recv().unwrap().0.unwrap();
    let vote = |batch, term| Batch {
        hard_state: Some(hard_state(term)),
        ..self::batch(batch, Vec::new())
    };
    // Queue hard state updates, a replaced tail, its continuation, and another replacement.
    let waiting = [
        vote(2, 2),
        batch(3, entries(4..=5, 2)),
        batch(4, entries(6..=7, 2)),
        vote(5, 3),
        batch(6, entries(6..=6, 3)),
    ];
    for batch in waiting {
        thread.write(batch).unwrap();
    }
    drop(open_gate);
    let after: Vec<_> = reports.iter().take(5).map(|(batch, _)| batch).collect();
    assert_eq!(after, (2..=6).map(Ok).collect::<Vec<_>>());
    thread.shutdown();
    let recovered = reopen(folder.path()).unwrap();
    let expected = [entries(1..=3, 1), entries(4..=5, 2), entries(6..=6, 3)];
    assert_eq!(recovered.entries, expected.concat());
    assert_eq!(recovered.hard_state, hard_state(3));
}

#[test]
fn waiting_batches_share_one_sync_and_are_reported_after_it() {
    let folder = tempfile::tempdir().unwrap();
    let (thread, open_gate, reports) = gated_thread(folder.path());
    let before = thread.syncs().count();
    thread.write(batch(1, entries(1..=1, 1))).unwrap();
    assert_eq!(
        reports.recv().unwrap(),
        (Ok(1), before + 1),
        "one batch, one sync before its report"
    );
    // The thread is blocked in its report callback while these batches arrive.
    for index in 2..=9 {
        thread
            .write(batch(index * 10, entries(index..=index, 1)))
            .unwrap();
    }
    drop(open_gate);
    let after: Vec<_> = reports.iter().take(8).collect();
    assert_eq!(
        after,
        (2..=9)
            .map(|index| (Ok(index * 10), before + 2))
            .collect::<Vec<_>>()
    );
    assert_eq!(thread.syncs().count(), before + 2);
    thread.shutdown();
    assert_eq!(reopen(folder.path()).unwrap().entries, entries(1..=9, 1));
}

#[test]
fn shutdown_writes_queued_batches_and_closes_the_store() {
    let folder = tempfile::tempdir().unwrap();
    let (thread, open_gate, reports) = gated_thread(folder.path());
    drop(open_gate);
    for index in 1..=50 {
        thread
            .write(batch(index, entries(index..=index, 1)))
            .unwrap();
    }
    thread.shutdown();
    assert_eq!(
        reports
            .iter()
            .map(|(report, _)| report.unwrap())
            .collect::<Vec<_>>(),
        (1..=50).collect::<Vec<_>>()
    );
    assert_eq!(reopen(folder.path()).unwrap().entries, entries(1..=50, 1));
}

#[test]
fn failure_is_reported_once_and_stops_the_thread() {
    let folder = tempfile::tempdir().unwrap();
    let (thread, open_gate, reports) = gated_thread(folder.path());
    drop(open_gate);
    thread.write(batch(1, entries(4..=4, 1))).unwrap();
    let (report, _) = reports.recv().unwrap();
    assert!(
        report
            .unwrap_err()
            .contains("expected entry 1 but got entry 4")
    );
    assert!(reports.recv().is_err(), "the thread has exited");
    assert_eq!(thread.write(batch(2, entries(1..=1, 1))), Err(Stopped));
    // The store has been closed too.
    assert_eq!(reopen(folder.path()).unwrap(), Recovered::default());
}
