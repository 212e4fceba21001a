//! Tests of `apply` that the planner's scenarios do not cover: retries, stale worker registrations,
//! duplicate commands, and properties of arbitrary command sequences.
//!
//! A job runs as a series of worlds, numbered by generation. A new world either recovers from the
//! surviving ranks and standbys, or rolls back to a checkpoint, which increases the job's history
//! id.

mod outputs;
mod properties;
mod queue;
mod recovery;
mod release;
mod submit;

use std::sync::Arc;

use super::{CommandResult, Effect, Refusal};
use crate::command::{Command, StampedCommand};
use crate::ids::{Generation, History, JobName, ProcessId, Step};
use crate::state::{
    ClusterState, Job, Manifest, OutcomeKind, Phase, RankRecovery, RecoveryPlan, StopReason,
    SuspectShards, World,
};
use crate::testing::{
    job, location, manifest, node, outcome, placement, spec, submit_with, worker,
};
use crate::tree::IndexRange;

fn apply(state: &mut ClusterState, command: Command) -> CommandResult {
    state.apply(StampedCommand {
        actor: None,
        stamp_ms: 0,
        request: None,
        command,
    })
}

fn submit(name: &str) -> Command {
    crate::testing::submit(name, &[])
}

/// Returns a valid next world for the job, with the given offsets added.
fn world(job: Option<&Job>, add_generation: u64, add_history: u64, add_step: u64) -> World {
    let history = job.map_or(1, |job| job.history.0 + u64::from(job.has_world()));
    let generation = job.map_or(1, |job| job.generation.0 + 1);
    let step = job.map_or(0, |job| job.committed_step().0);
    let process = job.map_or(ProcessId(1), |job| job.newest_process.next());
    World {
        history: History(history.wrapping_add(add_history)),
        generation: Generation(generation.wrapping_add(add_generation)),
        first_step: Step(step.wrapping_add(add_step)),
        ranks: vec![placement(process, "w1", IndexRange::new(0, 8))],
        recovery: None,
        segments: Vec::new(),
    }
}

fn find_job<'a>(state: &'a ClusterState, name: &str) -> Option<&'a Job> {
    state.jobs.get(&job(name)).map(Arc::as_ref)
}

fn start(state: &mut ClusterState, name: &str, progressed: bool) -> CommandResult {
    let world = world(find_job(state, name), 0, 0, 0);
    apply(state, start_world(name, world, progressed))
}

fn start_world(name: &str, world: World, progressed: bool) -> Command {
    Command::StartWorld {
        job: job(name),
        world,
        reason: "a test".to_owned(),
        predecessor_progressed: progressed,
        suspect_shards: None,
        digests_variables: false,
    }
}

/// Returns a world in which `processes` take over the state of the job's current world.
fn recovery_world(job: &Job, processes: &[u64]) -> World {
    let rank = |process: &u64| placement(ProcessId(*process), "w1", IndexRange::new(0, 8));
    World {
        history: job.history,
        generation: job.generation.next(),
        first_step: Step(7),
        ranks: processes.iter().map(rank).collect(),
        recovery: Some(RecoveryPlan {
            evaluated: false,
            parts: vec![RankRecovery::default(); processes.len()],
            moves: Vec::new(),
            gather: false,
        }),
        segments: Vec::new(),
    }
}

fn start_standby(state: &mut ClusterState, name: &str, process: u64) -> CommandResult {
    let command = Command::StartStandby {
        job: job(name),
        process: ProcessId(process),
        location: location("w1"),
    };
    apply(state, command)
}

fn finish(name: &str, generation: u64, kind: OutcomeKind) -> Command {
    Command::Finish {
        job: job(name),
        generation: Generation(generation),
        outcome: outcome(kind, 0),
    }
}

#[test]
fn duplicate_finish_does_not_end_a_resubmitted_job() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    start(&mut state, "a", false).unwrap();
    let end = finish("a", 1, OutcomeKind::Interrupted);
    apply(&mut state, end.clone()).unwrap();
    apply(&mut state, submit("a")).unwrap();
    let refusal = apply(&mut state, end).unwrap_err();
    assert!(matches!(refusal, Refusal::Stale { .. }), "{refusal}");
    assert_eq!(state.jobs[&job("a")].phase, Phase::Queued);
}

#[test]
fn world_planned_before_a_resubmission_does_not_revert_the_history() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    let planned = world(find_job(&state, "a"), 0, 0, 0);
    let stop = Command::Stop {
        job: job("a"),
        reason: StopReason::Cancelled,
    };
    apply(&mut state, stop).unwrap();
    apply(&mut state, submit("a")).unwrap();
    assert_eq!(state.jobs[&job("a")].history, History(2));
    let late = Command::StartWorld {
        job: job("a"),
        world: planned,
        reason: "planned before the stop".to_owned(),
        predecessor_progressed: false,
        suspect_shards: None,
        digests_variables: false,
    };
    apply(&mut state, late).unwrap_err();
    assert_eq!(state.jobs[&job("a")].history, History(2));
}

#[test]
fn recovery_accepts_only_current_ranks_and_standbys() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    start_standby(&mut state, "a", 1).unwrap_err();
    start(&mut state, "a", false).unwrap();
    start_standby(&mut state, "a", 3).unwrap_err();
    start_standby(&mut state, "a", 2).unwrap();
    start_standby(&mut state, "a", 3).unwrap();
    assert_eq!(state.busy_slots()[&worker("w1")], 3);

    let valid = recovery_world(&state.jobs[&job("a")], &[1, 2]);
    let mut refused = Vec::new();
    for processes in [&[1, 4][..], &[1, 1], &[2, 1, 2]] {
        refused.push(recovery_world(&state.jobs[&job("a")], processes));
    }
    let mut without_parts = valid.clone();
    without_parts.recovery = Some(RecoveryPlan {
        evaluated: false,
        parts: Vec::new(),
        moves: Vec::new(),
        gather: false,
    });
    let mut stale = valid.clone();
    stale.generation = Generation(1);
    let mut rolled_back = valid.clone();
    rolled_back.history = History(2);
    refused.extend([without_parts, stale, rolled_back]);
    for world in refused {
        apply(&mut state, start_world("a", world, true)).unwrap_err();
    }

    apply(&mut state, start_world("a", valid, true)).unwrap();
    let job_state = &state.jobs[&job("a")];
    let waiting: Vec<_> = job_state.standbys.keys().collect();
    assert_eq!(
        waiting,
        [&ProcessId(3)],
        "a process that joined is not a standby"
    );
    assert_eq!(job_state.newest_process, ProcessId(3));
    assert_eq!(
        (job_state.history, job_state.generation),
        (History(1), Generation(2))
    );

    let planned = recovery_world(job_state, &[1, 3]);
    let end = Command::EndStandby {
        job: job("a"),
        process: ProcessId(3),
        reason: "signal 9".to_owned(),
    };
    apply(&mut state, end).unwrap();
    apply(&mut state, start_world("a", planned, true)).unwrap_err();
}

#[test]
fn fallback_drops_standbys_and_keeps_suspected_shards() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    start(&mut state, "a", false).unwrap();
    start_standby(&mut state, "a", 2).unwrap();
    let suspect_shards = SuspectShards {
        step: Step(9),
        shards: vec![IndexRange::new(3, 4)],
        num_worlds: 2,
    };
    let command = Command::StartWorld {
        job: job("a"),
        world: world(find_job(&state, "a"), 0, 0, 0),
        reason: "a test".to_owned(),
        predecessor_progressed: true,
        suspect_shards: Some(suspect_shards.clone()),
        digests_variables: false,
    };
    apply(&mut state, command).unwrap();
    let job_state = &state.jobs[&job("a")];
    assert!(job_state.standbys.is_empty());
    assert_eq!(job_state.suspect_shards, Some(suspect_shards));
}

#[test]
fn worlds_without_progress_are_counted_unless_a_rank_was_lost() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    start(&mut state, "a", false).unwrap();
    start_standby(&mut state, "a", 2).unwrap();
    let mut counts = Vec::new();
    for (processes, progressed) in [
        (&[1, 2][..], false),
        (&[1, 2], false),
        (&[2], false),
        (&[2], false),
        (&[2], true),
    ] {
        let world = recovery_world(&state.jobs[&job("a")], processes);
        apply(&mut state, start_world("a", world, progressed)).unwrap();
        counts.push(state.jobs[&job("a")].num_worlds_without_progress);
    }
    assert_eq!(counts, [1, 2, 2, 3, 0]);
}

#[test]
fn job_scales_between_min_workers_and_shard_count() {
    let mut state = ClusterState::default();
    let overrides = ["workers.min=2", "workers.max=4"];
    apply(&mut state, crate::testing::submit("a", &overrides)).unwrap();
    let mut scale = |max| apply(&mut state, Command::Scale { job: job("a"), max });
    assert!(matches!(
        scale(1),
        Err(Refusal::BadScale {
            min: 2,
            shards: 8,
            ..
        })
    ));
    assert!(matches!(scale(9), Err(Refusal::BadScale { .. })));
    assert_eq!(
        scale(8),
        Ok(Effect::Scaled {
            job: job("a"),
            max: 8
        })
    );
    assert_eq!(state.jobs[&job("a")].spec.workers.max, 8);
}

#[test]
fn older_worker_incarnation_is_refused_and_newer_one_is_accepted() {
    let mut state = ClusterState::default();
    let mut register = |incarnation| {
        let command = Command::RegisterWorker {
            worker: worker("w1"),
            node: node(incarnation, 1, "b1"),
        };
        apply(&mut state, command)
    };
    assert_eq!(register(2), Ok(Effect::Registered));
    assert_eq!(register(3), Ok(Effect::Registered));
    let refusal = register(2).unwrap_err().to_string();
    assert!(refusal.contains("--name"), "{refusal}");
}

#[test]
fn oldest_checkpoints_are_dropped_beyond_the_keep_limit() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    start(&mut state, "a", false).unwrap();
    for step in [10, 20, 30] {
        let manifest = manifest(History(1), Generation(1), step);
        let job = job("a");
        apply(
            &mut state,
            Command::CommitManifest {
                job,
                manifest,
                keeps_previous: false,
            },
        )
        .unwrap();
    }
    let steps: Vec<u64> = state.jobs[&job("a")]
        .manifests
        .iter()
        .map(|manifest| manifest.step.0)
        .collect();
    assert_eq!(steps, [20, 30]);
}

#[test]
fn corrupt_checkpoint_is_discarded_unless_it_is_the_only_one() {
    let mut state = ClusterState::default();
    apply(&mut state, submit("a")).unwrap();
    start(&mut state, "a", false).unwrap();
    for step in [10, 20] {
        let manifest = manifest(History(1), Generation(1), step);
        let job = job("a");
        apply(
            &mut state,
            Command::CommitManifest {
                job,
                manifest,
                keeps_previous: false,
            },
        )
        .unwrap();
    }
    let reject = |step| Command::RejectManifest {
        job: job("a"),
        history: History(1),
        step: Step(step),
        reason: "params is truncated".to_owned(),
    };
    apply(&mut state, reject(20)).unwrap();
    assert_eq!(state.jobs[&job("a")].committed_step(), Step(10));
    // Repeating the command changes nothing, and the last checkpoint is kept.
    apply(&mut state, reject(20)).unwrap();
    let refusal = apply(&mut state, reject(10)).unwrap_err();
    assert!(
        matches!(refusal, Refusal::OnlyCheckpoint { step: Step(10), .. }),
        "{refusal}"
    );
    assert_eq!(state.jobs[&job("a")].committed_step(), Step(10));
}
