//! Tests of how the agent tracks processes as they start, exit and move between worlds.
//!
//! A standby is a process that is waiting to join a world, and has generation 0.

mod adoption;
mod streams;

use super::*;

/// Returns the key of process 7 as a rank of a world.
fn key(generation: u64, rank: u32) -> v1::RankKey {
    v1::RankKey {
        job: "job".to_owned(),
        history: 1,
        generation,
        rank,
        process: 7,
    }
}

fn with_process(process: u64, key: v1::RankKey) -> v1::RankKey {
    v1::RankKey { process, ..key }
}

fn with_history(history: u64, key: v1::RankKey) -> v1::RankKey {
    v1::RankKey { history, ..key }
}

fn assignment_message(key: v1::RankKey) -> v1::Assignment {
    v1::Assignment {
        job: key.job,
        history: key.history,
        generation: key.generation,
        rank: key.rank,
        process: key.process,
        ..Default::default()
    }
}

fn assignment(key: v1::RankKey) -> Input {
    Input::FromCoordinator(FromCoordinator::Assignment(assignment_message(key)))
}

/// Returns the output that assigns the process to this world.
fn assignment_output(key: v1::RankKey) -> Output {
    let assignment = assignment_message(key.clone());
    Output::ToRank(key, ToRank::Assignment(assignment))
}

fn directive_message(key: v1::RankKey, directive: Directive) -> v1::RankDirective {
    v1::RankDirective {
        key: Some(key),
        directive: Some(directive),
    }
}

fn directive(key: v1::RankKey, directive: Directive) -> Input {
    Input::FromCoordinator(FromCoordinator::Directive(directive_message(
        key, directive,
    )))
}

fn close() -> Directive {
    Directive::Close(v1::Close {
        reason: "rank 1 is lost".to_owned(),
    })
}

fn stop() -> Directive {
    Directive::Stop(v1::StopDirective::default())
}

fn committed(step: u64) -> Directive {
    Directive::Committed(v1::CheckpointCommitted {
        step,
        keep: Vec::new(),
        ..v1::CheckpointCommitted::default()
    })
}

fn exit_directive() -> Directive {
    Directive::Exit(v1::Exit {})
}

fn end_process(process: u64) -> Input {
    Input::FromCoordinator(FromCoordinator::End(v1::EndProcess {
        is_awaited: false,
        job: "job".to_owned(),
        process,
    }))
}

fn report_message(key: v1::RankKey, report: Report) -> v1::RankReport {
    v1::RankReport {
        key: Some(key),
        report: Some(report),
    }
}

fn report(key: v1::RankKey, report: Report) -> Input {
    Input::FromRank(report_message(key, report))
}

/// Returns the output that forwards this report to the coordinator.
fn report_output(key: v1::RankKey, report: Report) -> Output {
    Output::ToCoordinator(ToCoordinator::Report(report_message(key, report)))
}

fn ready(address: &str) -> Report {
    Report::Ready(v1::Ready {
        address: address.to_owned(),
        replication_address: address.to_owned(),
        generation: None,
    })
}

/// Returns the report of a rank that has stopped training in its world.
fn closed_report() -> Report {
    Report::Closed(v1::Closed {
        lost: vec![1],
        ..Default::default()
    })
}

fn checkpoint_part(step: u64) -> Report {
    Report::CheckpointPart(v1::CheckpointPart {
        step,
        ..Default::default()
    })
}

fn done(step: u64) -> Report {
    Report::Done(v1::Done {
        step,
        ..Default::default()
    })
}

fn started_input(key: v1::RankKey) -> Input {
    Input::Started { key, pid: 77 }
}

fn exit_message(key: v1::RankKey) -> v1::RankExited {
    v1::RankExited {
        key: Some(key),
        reason: "signal 9".to_owned(),
        log_tail: "bye".to_owned(),
        ..v1::RankExited::default()
    }
}

fn exited_input(key: v1::RankKey) -> Input {
    Input::Exited(exit_message(key))
}

/// Returns the output that reports this exit to the coordinator.
fn exit_output(key: v1::RankKey) -> Output {
    Output::ToCoordinator(ToCoordinator::Exited(exit_message(key)))
}

/// Handles the inputs and returns the outputs of the last one.
fn last_outputs(agent: &mut Agent, inputs: impl IntoIterator<Item = Input>) -> Vec<Output> {
    let mut outputs = Vec::new();
    for input in inputs {
        outputs.clear();
        agent.handle(input, &mut outputs);
    }
    outputs
}

/// Simulates a reconnect to the coordinator. Returns the processes listed in the hello message, and
/// the messages that follow it.
fn reconnect(agent: &mut Agent) -> (Vec<v1::RunningRank>, Vec<Output>) {
    let mut outputs = last_outputs(agent, [Input::Disconnected, Input::Connected]);
    let Output::ToCoordinator(ToCoordinator::Hello(hello)) = outputs.remove(0) else {
        panic!("the first message on a stream is not a hello")
    };
    (hello.ranks, outputs)
}

fn running_rank(key: v1::RankKey, address: &str) -> v1::RunningRank {
    v1::RunningRank {
        key: Some(key),
        pid: 77,
        address: address.to_owned(),
        replication_address: address.to_owned(),
        ready_generation: None,
    }
}

/// Returns a connected agent. Its process 7 is running with this key and has reported `Ready`.
fn running_agent(key: v1::RankKey) -> Agent {
    let mut agent = Agent::new(v1::RegisterWorker {
        worker: "a".to_owned(),
        ..Default::default()
    });
    let inputs = [
        Input::Connected,
        assignment(key.clone()),
        started_input(key.clone()),
        Input::RankConnected(key.clone()),
        report(key, ready("127.0.0.1:4000")),
    ];
    last_outputs(&mut agent, inputs);
    agent
}

#[test]
fn process_receives_assignment_before_queued_directives() {
    let mut agent = Agent::new(v1::RegisterWorker::default());
    let starts = last_outputs(&mut agent, [Input::Connected, assignment(key(1, 0))]);
    assert_eq!(starts, [Output::Start(key(1, 0), None)]);
    assert_eq!(last_outputs(&mut agent, [directive(key(1, 0), stop())]), []);
    let sent = last_outputs(&mut agent, [Input::RankConnected(key(1, 0))]);
    let stop = ToRank::Directive(directive_message(key(1, 0), stop()));
    assert_eq!(
        sent,
        [
            assignment_output(key(1, 0)),
            Output::ToRank(key(1, 0), stop)
        ]
    );
}

#[test]
fn an_assignment_moves_a_running_process_to_the_next_world_without_a_restart() {
    let mut agent = running_agent(key(1, 2));
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(2, 0))]),
        [assignment_output(key(2, 0))]
    );
    let (ranks, resent) = reconnect(&mut agent);
    assert_eq!(
        ranks,
        [running_rank(key(2, 0), "127.0.0.1:4000")],
        "a process keeps the same address across worlds"
    );
    assert_eq!(resent, []);
}

#[test]
fn a_process_that_has_not_connected_gets_only_the_newest_assignment() {
    let mut agent = Agent::new(v1::RegisterWorker::default());
    last_outputs(
        &mut agent,
        [
            Input::Connected,
            assignment(key(0, 0)),
            directive(key(0, 0), close()),
        ],
    );
    assert_eq!(last_outputs(&mut agent, [assignment(key(3, 1))]), []);
    assert_eq!(
        last_outputs(&mut agent, [started_input(key(0, 0))]),
        [Output::ToCoordinator(ToCoordinator::Started(
            v1::RankStarted {
                key: Some(key(3, 1)),
                pid: 77
            }
        ))],
        "the process is reported with its current key"
    );
    assert_eq!(
        last_outputs(&mut agent, [Input::RankConnected(key(0, 0))]),
        [assignment_output(key(3, 1))]
    );
}

#[test]
fn an_assignment_of_the_same_or_an_older_world_is_ignored() {
    for current in [key(0, 0), key(2, 0)] {
        let mut agent = running_agent(current.clone());
        for repeated in [current.clone(), key(0, 0)] {
            assert_eq!(last_outputs(&mut agent, [assignment(repeated)]), []);
        }
        let (ranks, _) = reconnect(&mut agent);
        assert_eq!(ranks, [running_rank(current, "127.0.0.1:4000")]);
    }
}

#[test]
fn directive_for_another_world_is_rejected_unless_it_applies_to_the_history() {
    let mut agent = running_agent(key(1, 2));
    last_outputs(&mut agent, [assignment(key(2, 0))]);
    let peers = Directive::Peers(v1::Peers::default());
    let pause = Directive::Pause(v1::Pause::default());
    for stale_directive in [close(), peers, pause] {
        let before = agent.num_rejected();
        assert_eq!(
            last_outputs(&mut agent, [directive(key(1, 2), stale_directive.clone())]),
            [],
            "{stale_directive:?}"
        );
        assert_eq!(agent.num_rejected(), before + 1, "{stale_directive:?}");
    }
    for history_directive in [stop(), committed(3), exit_directive()] {
        let other = with_history(9, key(1, 2));
        let before = agent.num_rejected();
        assert_eq!(
            last_outputs(&mut agent, [directive(other, history_directive.clone())]),
            []
        );
        assert_eq!(agent.num_rejected(), before + 1, "{history_directive:?}");
        let message = ToRank::Directive(directive_message(key(1, 2), history_directive.clone()));
        assert_eq!(
            last_outputs(&mut agent, [directive(key(1, 2), history_directive)]),
            [Output::ToRank(key(2, 0), message)]
        );
    }
}

#[test]
fn exit_is_reported_with_latest_key_until_coordinator_ends_the_process() {
    let mut agent = running_agent(key(1, 2));
    last_outputs(&mut agent, [assignment(key(2, 0))]);
    assert_eq!(
        last_outputs(&mut agent, [exited_input(key(1, 2))]),
        [exit_output(key(2, 0))]
    );
    assert_eq!(agent.running().count(), 0);
    assert_eq!(last_outputs(&mut agent, [assignment(key(3, 0))]), []);
    for _ in 0..2 {
        assert_eq!(
            reconnect(&mut agent),
            (vec![], vec![exit_output(key(2, 0))])
        );
    }
    assert_eq!(last_outputs(&mut agent, [end_process(7)]), []);
    assert_eq!(reconnect(&mut agent), (vec![], vec![]));
}

#[test]
fn standby_that_the_coordinator_ends_is_killed_without_a_report() {
    let mut agent = running_agent(key(0, 0));
    assert_eq!(
        last_outputs(&mut agent, [end_process(7)]),
        [Output::Kill(key(0, 0))]
    );
    assert_eq!(reconnect(&mut agent), (vec![], vec![]));
    for late in [report(key(0, 0), closed_report()), exited_input(key(0, 0))] {
        assert_eq!(last_outputs(&mut agent, [late]), []);
    }
    assert_eq!(agent.running().count(), 0);
    assert_eq!(reconnect(&mut agent), (vec![], vec![]));
}

#[test]
fn late_assignment_neither_revives_nor_reports_a_standby_that_is_being_killed() {
    let mut agent = running_agent(key(0, 0));
    let too_late = [end_process(7), assignment(key(1, 0))];
    assert_eq!(last_outputs(&mut agent, too_late), []);
    let closed = report(key(0, 0), closed_report());
    assert_eq!(last_outputs(&mut agent, [closed]), []);
    // Only the coordinator knows whether the assignment was meant for a new process.
    assert_eq!(
        last_outputs(&mut agent, [exited_input(key(0, 0))]),
        [Output::Reconnect]
    );
    assert_eq!(agent.running().count(), 0);
    assert_eq!(reconnect(&mut agent), (vec![], vec![]));
}

#[test]
fn process_with_the_id_of_one_that_is_being_killed_starts_after_that_exit() {
    let mut agent = running_agent(key(2, 0));
    let too_early = [end_process(7), assignment(key(2, 0))];
    assert_eq!(last_outputs(&mut agent, too_early), []);
    assert_eq!(
        last_outputs(&mut agent, [exited_input(key(2, 0))]),
        [Output::Reconnect]
    );
    assert_eq!(reconnect(&mut agent), (vec![], vec![]));
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(2, 0))]),
        [Output::Start(key(2, 0), None)]
    );
}

#[test]
fn process_ended_before_it_starts_is_never_reported() {
    let mut agent = Agent::new(v1::RegisterWorker::default());
    let inputs = [Input::Connected, assignment(key(1, 0)), end_process(7)];
    assert_eq!(last_outputs(&mut agent, inputs), [Output::Kill(key(1, 0))]);
    for input in [started_input(key(1, 0)), exited_input(key(1, 0))] {
        assert_eq!(last_outputs(&mut agent, [input]), []);
    }
}

#[test]
fn end_and_assignment_do_not_affect_other_processes() {
    let mut agent = running_agent(key(1, 0));
    let other = with_process(8, key(2, 0));
    assert_eq!(
        last_outputs(&mut agent, [assignment(other.clone())]),
        [Output::Start(other.clone(), None)]
    );
    assert_eq!(last_outputs(&mut agent, [end_process(9)]), []);
    let other_job = v1::EndProcess {
        is_awaited: false,
        job: "other".to_owned(),
        process: 7,
    };
    assert_eq!(
        last_outputs(
            &mut agent,
            [Input::FromCoordinator(FromCoordinator::End(other_job))]
        ),
        []
    );
    let running: Vec<_> = agent.running().cloned().collect();
    assert_eq!(running, [key(1, 0), other]);
}

#[test]
fn messages_for_unknown_processes_are_counted_and_dropped() {
    let mut agent = running_agent(key(1, 0));
    let unknown = with_process(9, key(1, 0));
    let keyless = v1::RankReport {
        key: None,
        report: Some(checkpoint_part(1)),
    };
    let empty = v1::RankDirective {
        key: Some(key(1, 0)),
        directive: None,
    };
    let unknown_inputs = [
        report(unknown.clone(), checkpoint_part(1)),
        Input::FromRank(keyless),
        directive(unknown.clone(), stop()),
        Input::FromCoordinator(FromCoordinator::Directive(empty)),
        started_input(unknown.clone()),
        Input::RankConnected(unknown.clone()),
        exited_input(unknown),
    ];
    let count = unknown_inputs.len();
    for input in unknown_inputs {
        assert_eq!(last_outputs(&mut agent, [input]), []);
    }
    assert_eq!(agent.num_rejected(), count as u64);
}

#[test]
fn requested_exit_is_not_reported() {
    let mut agent = running_agent(key(1, 0));
    last_outputs(&mut agent, [directive(key(1, 0), exit_directive())]);
    assert_eq!(last_outputs(&mut agent, [exited_input(key(1, 0))]), []);
    assert_eq!(agent.running().count(), 0);
    // The process exits just before the `Exit` directive arrives.
    let mut agent = running_agent(key(1, 0));
    last_outputs(&mut agent, [exited_input(key(1, 0))]);
    assert_eq!(
        last_outputs(&mut agent, [directive(key(1, 0), exit_directive())]),
        []
    );
    assert_eq!(reconnect(&mut agent), (vec![], vec![]));
}

#[test]
fn shutdown_kills_all_processes_and_reports_their_exits() {
    let mut agent = running_agent(key(1, 0));
    let other = with_process(8, key(0, 0));
    last_outputs(&mut agent, [assignment(other.clone())]);
    assert_eq!(
        last_outputs(&mut agent, [Input::Shutdown]),
        [Output::Kill(key(1, 0)), Output::Kill(other)]
    );
    assert_eq!(
        last_outputs(&mut agent, [exited_input(key(1, 0))]),
        [exit_output(key(1, 0))]
    );
}
