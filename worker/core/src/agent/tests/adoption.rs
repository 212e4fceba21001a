//! Tests of adopting an earlier daemon's processes and reporting them to the coordinator.
//! `key(generation, rank)` identifies a process. The generation increases whenever the job's set of
//! ranks changes.

use super::*;

/// Returns an agent that has adopted process 7, started by an earlier daemon with this key.
fn agent_with_adopted_process(key: v1::RankKey) -> Agent {
    let mut agent = Agent::new(v1::RegisterWorker::default());
    last_outputs(&mut agent, [Input::Adopted { key, pid: 77 }]);
    agent
}

#[test]
fn reconnected_process_is_registered_with_its_resent_reports() {
    let mut agent = agent_with_adopted_process(key(1, 2));
    let inputs = [
        Input::RankReconnected(key(2, 0)),
        report(key(2, 0), ready("127.0.0.1:4000")),
        report(key(2, 0), checkpoint_part(5)),
    ];
    assert_eq!(
        last_outputs(&mut agent, inputs),
        [],
        "no coordinator is connected yet"
    );
    let (ranks, resent) = reconnect(&mut agent);
    assert_eq!(ranks, [running_rank(key(2, 0), "127.0.0.1:4000")]);
    assert_eq!(resent, [report_output(key(2, 0), checkpoint_part(5))]);
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(2, 0))]),
        [],
        "the process already has that assignment"
    );
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(3, 1))]),
        [assignment_output(key(3, 1))]
    );
}

#[test]
fn assignment_lost_with_a_daemon_is_resent() {
    // The earlier daemon persisted the assignment for generation 3, but the process never received
    // it.
    let mut agent = agent_with_adopted_process(key(3, 1));
    last_outputs(&mut agent, [Input::Connected]);
    let sent = last_outputs(&mut agent, [Input::RankReconnected(key(2, 0))]);
    let started = v1::RankStarted {
        key: Some(key(2, 0)),
        pid: 77,
    };
    assert_eq!(
        sent,
        [Output::ToCoordinator(ToCoordinator::Started(started))],
        "the coordinator must learn the process's actual key"
    );
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(3, 1))]),
        [assignment_output(key(3, 1))]
    );
}

#[test]
fn process_that_reconnects_late_receives_queued_messages() {
    let mut agent = agent_with_adopted_process(key(2, 0));
    last_outputs(&mut agent, [Input::Connected, assignment(key(3, 1))]);
    assert_eq!(last_outputs(&mut agent, [directive(key(3, 1), stop())]), []);
    let sent = last_outputs(&mut agent, [Input::RankReconnected(key(2, 0))]);
    let stop = ToRank::Directive(directive_message(key(3, 1), stop()));
    assert_eq!(
        sent,
        [
            assignment_output(key(3, 1)),
            Output::ToRank(key(3, 1), stop)
        ]
    );
}

#[test]
fn process_that_lost_its_first_assignment_is_left_out_of_hello_and_reassigned() {
    let mut agent = agent_with_adopted_process(key(1, 2));
    assert_eq!(
        last_outputs(&mut agent, [Input::RankConnected(key(1, 2))]),
        []
    );
    assert_eq!(reconnect(&mut agent), (Vec::new(), Vec::new()));
    let sent = last_outputs(&mut agent, [assignment(key(1, 2))]);
    let started = v1::RankStarted {
        key: Some(key(1, 2)),
        pid: 77,
    };
    assert_eq!(
        sent,
        [
            assignment_output(key(1, 2)),
            Output::ToCoordinator(ToCoordinator::Started(started))
        ]
    );
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(1, 2))]),
        [],
        "a repeated assignment is ignored"
    );
}

#[test]
fn unassigned_process_already_reported_as_running_is_killed() {
    let mut agent = agent_with_adopted_process(key(1, 2));
    last_outputs(&mut agent, [Input::Connected]);
    assert_eq!(
        last_outputs(&mut agent, [Input::RankConnected(key(1, 2))]),
        [Output::Kill(key(1, 2))]
    );
    assert_eq!(
        last_outputs(&mut agent, [exited_input(key(1, 2))]),
        [exit_output(key(1, 2))]
    );
}

#[test]
fn exit_while_disconnected_is_reported_and_tracked_until_the_process_is_ended() {
    let mut agent = agent_with_adopted_process(key(1, 2));
    assert_eq!(last_outputs(&mut agent, [exited_input(key(1, 2))]), []);
    let (ranks, resent) = reconnect(&mut agent);
    assert_eq!((ranks, resent), (Vec::new(), vec![exit_output(key(1, 2))]));
    assert_eq!(
        last_outputs(&mut agent, [assignment(key(2, 0))]),
        [],
        "no replacement process is started"
    );
    assert!(agent.is_tracking(&process_key(&key(1, 2))));
    last_outputs(&mut agent, [end_process(7)]);
    assert!(!agent.is_tracking(&process_key(&key(1, 2))));
}
