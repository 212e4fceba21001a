//! Tests of the races in draining and removing a worker.

use muster_cluster::command::{QueueCommand, RemovalCommand};

use super::*;

/// Runs a job's placement and a drain of one of its workers while no log entry is committed.
/// Returns whether the worker ends up drained, and whether it has a rank.
fn race(drain_after_ms: u64) -> (bool, bool) {
    let mut harness = Harness::new();
    let sessions = ["a", "b"].map(|name| harness.hello(name, 1, Vec::new()));
    let worker = WorkerName::new("a").unwrap();
    harness.request(1, submit());
    harness.delayed_writes = Some(Vec::new());
    harness.advance(drain_after_ms, &sessions);
    harness.input(Input::Request {
        reply_to: ReplyTo(1),
        request: None,
        actor: None,
        command: Command::DrainIfIdle {
            worker: worker.clone(),
            reason: String::new(),
        },
    });
    harness.advance(3_000, &sessions);
    let writes = harness.delayed_writes.take().unwrap();
    harness.inputs(writes);
    let state = harness.coordinator.state();
    (
        state.draining.contains(&worker),
        state.first_job_on(&worker).is_some(),
    )
}

#[test]
fn idle_drain_and_placement_exclude_each_other() {
    assert_eq!(race(0), (true, false));
    assert_eq!(race(3_000), (false, true));
}

#[test]
fn silent_stream_does_not_register_a_removed_worker_again() {
    let mut harness = Harness::new();
    harness.hello("a", 1, Vec::new());
    harness.advance(2_000, &[]);
    let removal = RemovalCommand::Worker(WorkerName::new("a").unwrap());
    harness.request(1, Command::Queue(QueueCommand::Remove(removal)));
    harness.advance(1_000, &[]);
    assert!(harness.coordinator.state().nodes.is_empty());
}
