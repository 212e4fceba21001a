//! Tests of the queue while a job stores its outputs.

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, StampedCommand};
use muster_cluster::ids::{Generation, History, ProcessId, Step};
use muster_cluster::state::{ClusterState, OutcomeKind, OutputsRecord, World};
use muster_cluster::tree::IndexRange;

use crate::Observed;
use crate::queue::{Action, schedule};
use crate::testing::{job, outcome, placement, submit};

const ARRAY_OF_PROGRAMS: [&str; 4] = [
    "program.command=sh",
    "input.program.folder=0",
    "array=x",
    "array_limit=1",
];

fn apply(state: &mut ClusterState, command: Command) {
    let stamped = StampedCommand {
        actor: None,
        stamp_ms: 0,
        request: None,
        command,
    };
    state.apply(stamped).unwrap();
}

#[test]
fn job_that_is_storing_counts_towards_its_array_limit() {
    let generation = Generation(1);
    let world = World {
        history: History(1),
        generation,
        first_step: Step(0),
        ranks: vec![placement(ProcessId(1), "w1", IndexRange::new(0, 8))],
        recovery: None,
        segments: Vec::new(),
    };
    let mut state = ClusterState::default();
    for command in [
        submit("a", &ARRAY_OF_PROGRAMS),
        Command::StartWorld {
            job: job("a"),
            world,
            reason: "a test".to_owned(),
            predecessor_progressed: false,
            suspect_shards: None,
            digests_variables: false,
        },
        Command::Finish {
            job: job("a"),
            generation,
            outcome: outcome(OutcomeKind::Completed, 0),
        },
        submit("b", &ARRAY_OF_PROGRAMS),
    ] {
        apply(&mut state, command);
    }
    let action = |state: &ClusterState| {
        let decisions = schedule(state, &Observed::default(), Timeouts::default(), 0);
        let decision = decisions.into_iter().find(|it| *it.name == job("b"));
        decision.unwrap().action
    };
    let reason = "array x runs at most 1 job at a time";
    assert_eq!(action(&state), Action::Wait(reason.to_owned()));

    let record = OutputsRecord {
        generation,
        stored: Vec::new(),
    };
    apply(
        &mut state,
        Command::RecordOutputs {
            job: job("a"),
            record,
        },
    );
    assert_eq!(action(&state), Action::Unrestricted);
}
