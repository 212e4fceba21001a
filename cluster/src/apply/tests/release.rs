//! Tests of the commands that release a machine, whose name may be used again.

use super::*;
use crate::command::{QueueCommand, RemovalCommand};
use crate::state::FileRef;

fn register(state: &mut ClusterState, name: &str) {
    let worker = worker(name);
    let node = node(1, 1, "b");
    apply(state, Command::RegisterWorker { worker, node }).unwrap();
}

fn drain_if_idle(state: &mut ClusterState, name: &str, reason: &str) -> CommandResult {
    let worker = worker(name);
    let reason = reason.to_owned();
    apply(state, Command::DrainIfIdle { worker, reason })
}

fn remove(state: &mut ClusterState, command: RemovalCommand) {
    apply(state, Command::Queue(QueueCommand::Remove(command))).unwrap();
}

#[test]
fn idle_drain_refuses_a_worker_with_a_standby_and_keeps_an_earlier_reason() {
    let state = &mut ClusterState::default();
    register(state, "busy");
    register(state, "idle");
    apply(state, submit("j")).unwrap();
    let standbys = &mut state.job_mut(&job("j")).unwrap().standbys;
    standbys.insert(ProcessId(1), location("busy"));
    drain_if_idle(state, "busy", "").unwrap_err();
    drain_if_idle(state, "idle", "repair").unwrap();
    drain_if_idle(state, "idle", "unused").unwrap();
    assert_eq!(state.draining, [worker("idle")].into());
    assert_eq!(state.drain_reasons[&worker("idle")], "repair");
}

#[test]
fn holder_is_dropped_unless_it_is_registered_or_the_last() {
    let state = &mut ClusterState::default();
    register(state, "a");
    apply(state, submit("j")).unwrap();
    let mut checkpoint = manifest(History(1), Generation(1), 1);
    checkpoint.files.push(FileRef {
        holders: vec!["a".to_owned(), "b".to_owned()],
        ..FileRef::default()
    });
    state.job_mut(&job("j")).unwrap().manifests.push(checkpoint);
    let drop_holder = |state: &mut ClusterState, name| {
        let worker = worker(name);
        let jobs = vec![job("unknown"), job("j")];
        remove(state, RemovalCommand::Holder { worker, jobs });
        state.jobs[&job("j")].manifests[0].files[0].holders.clone()
    };
    assert_eq!(drop_holder(state, "a"), ["a", "b"]);
    remove(state, RemovalCommand::Worker(worker("a")));
    assert_eq!(drop_holder(state, "a"), ["b"]);
    assert_eq!(drop_holder(state, "b"), ["b"]);
}
