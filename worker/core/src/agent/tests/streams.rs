//! Tests of the reports that the agent resends after it reconnects to the coordinator.
//!
//! A rank sends a `Closed` report when it stops training in its world.

use super::*;

#[test]
fn superseded_stream_does_not_stop_the_worker() {
    let mut agent = running_agent(key(1, 0));
    let refused = |superseded| {
        let reason = "why".to_owned();
        Input::FromCoordinator(FromCoordinator::Refused(v1::Refused {
            reason,
            superseded,
            ..v1::Refused::default()
        }))
    };
    assert_eq!(last_outputs(&mut agent, [refused(true)]), []);
    assert_eq!(
        last_outputs(&mut agent, [refused(false)]),
        [Output::Refused("why".to_owned())]
    );
}

#[test]
fn closed_report_is_resent_until_the_process_enters_another_world() {
    let mut agent = running_agent(key(1, 2));
    let outcome = closed_report();
    // An informational report does not replace the one that must be resent.
    let informational = Report::CheckpointWriteFailed(v1::CheckpointWriteFailed::default());
    let reports = [&outcome, &informational].map(|outcome| report(key(1, 2), outcome.clone()));
    let inputs = [Input::Disconnected].into_iter().chain(reports);
    assert_eq!(
        last_outputs(&mut agent, inputs),
        [],
        "no coordinator is connected"
    );
    for _ in 0..2 {
        let (ranks, resent) = reconnect(&mut agent);
        assert_eq!(ranks, [running_rank(key(1, 2), "127.0.0.1:4000")]);
        assert_eq!(resent, [report_output(key(1, 2), outcome.clone())]);
    }
    last_outputs(&mut agent, [assignment(key(2, 0))]);
    assert_eq!(reconnect(&mut agent).1, []);
}

#[test]
fn closed_report_of_an_exited_process_is_not_resent() {
    let mut agent = running_agent(key(1, 2));
    let inputs = [report(key(1, 2), closed_report()), exited_input(key(1, 2))];
    last_outputs(&mut agent, inputs);
    assert_eq!(
        reconnect(&mut agent),
        (vec![], vec![exit_output(key(1, 2))])
    );
}

#[test]
fn reports_from_an_older_world_are_forwarded_but_not_stored() {
    let mut agent = running_agent(key(1, 2));
    last_outputs(&mut agent, [assignment(key(2, 0))]);
    for late in [
        closed_report(),
        done(4),
        Report::CheckpointDamaged(v1::CheckpointDamaged::default()),
    ] {
        assert_eq!(
            last_outputs(&mut agent, [report(key(1, 2), late.clone())]),
            [report_output(key(1, 2), late)]
        );
    }
    assert_eq!(reconnect(&mut agent).1, []);
    // A failed process cannot take part in later worlds either.
    let failed = Report::Failed(v1::Failed::default());
    last_outputs(&mut agent, [report(key(1, 2), failed.clone())]);
    last_outputs(&mut agent, [assignment(key(3, 0))]);
    assert_eq!(reconnect(&mut agent).1, [report_output(key(3, 0), failed)]);
}

#[test]
fn address_reported_in_an_earlier_world_is_kept() {
    let mut agent = running_agent(key(0, 0));
    let late = report(key(0, 0), ready("127.0.0.1:4001"));
    last_outputs(&mut agent, [assignment(key(2, 0)), late]);
    let (ranks, _) = reconnect(&mut agent);
    assert_eq!(ranks, [running_rank(key(2, 0), "127.0.0.1:4001")]);
}

#[test]
fn reports_that_may_have_been_lost_are_resent_on_a_new_stream() {
    let mut agent = running_agent(key(1, 0));
    let inputs = [
        report(key(1, 0), checkpoint_part(1)),
        report(key(1, 0), checkpoint_part(2)),
        report(key(1, 0), checkpoint_part(2)),
        directive(key(1, 0), committed(1)),
        Input::Disconnected,
    ];
    last_outputs(&mut agent, inputs);
    assert_eq!(
        last_outputs(&mut agent, [report(key(1, 0), done(2))]),
        [],
        "no coordinator is connected"
    );
    let (ranks, resent) = reconnect(&mut agent);
    assert_eq!(ranks, [running_rank(key(1, 0), "127.0.0.1:4000")]);
    assert_eq!(
        resent,
        [
            report_output(key(1, 0), checkpoint_part(2)),
            report_output(key(1, 0), done(2))
        ]
    );
}

#[test]
fn checkpoint_parts_survive_a_new_world_but_not_a_new_history() {
    let mut agent = running_agent(key(1, 2));
    let late = report(key(1, 2), checkpoint_part(8));
    last_outputs(
        &mut agent,
        [
            report(key(1, 2), checkpoint_part(4)),
            assignment(key(2, 0)),
            late.clone(),
        ],
    );
    let (_, resent) = reconnect(&mut agent);
    assert_eq!(
        resent,
        [
            report_output(key(2, 0), checkpoint_part(4)),
            report_output(key(2, 0), checkpoint_part(8))
        ]
    );
    // This directive stays valid until the next rollback, so it may name an older generation.
    last_outputs(&mut agent, [directive(key(1, 2), committed(4))]);
    let (_, resent) = reconnect(&mut agent);
    assert_eq!(resent, [report_output(key(2, 0), checkpoint_part(8))]);
    let rolled_back = with_history(2, key(3, 0));
    last_outputs(&mut agent, [assignment(rolled_back), late]);
    assert_eq!(reconnect(&mut agent).1, []);
}
