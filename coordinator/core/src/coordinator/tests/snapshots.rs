//! Tests that snapshots restore the entire replicated state, including snapshots written by the
//! first release.

use muster_cluster::command::{JobUpdate, QueueCommand, Submission};
use muster_cluster::ids::Step;
use muster_cluster::policy::Policy;

use super::*;
use crate::Snapshot;
use crate::archive::JobAndProgress;

/// Builds a cluster with steps, checkpoints, rank failures, a drain, a refused request and an ended
/// job.
fn populated_cluster() -> Harness {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    harness.step(&ranks[0].1, 2);
    harness.checkpoint(&ranks, 2);
    harness.step(&ranks[0].1, 3);
    kill_all_ranks(&mut harness, &ranks);
    let drain = Command::Drain {
        worker: worker("b"),
        is_draining: true,
        reason: "new fan".to_owned(),
    };
    harness.request(7, drain);
    let unknown = Command::Stop {
        job: JobName::new("nobody").unwrap(),
        reason: StopReason::Cancelled,
    };
    harness.request(8, unknown);
    harness.request(9, submit_as("over"));
    harness.request(10, cancel("over"));
    harness
}

fn submit_as(name: &str) -> Command {
    let submission = submission();
    let draft = submission.draft.replace(JOB, name);
    Command::submit(Submission {
        draft,
        ..submission
    })
}

fn cancel(job: &str) -> Command {
    Command::Stop {
        job: JobName::new(job).unwrap(),
        reason: StopReason::Cancelled,
    }
}

fn decode(bytes: &[u8]) -> Snapshot {
    Snapshot::decode(bytes, &harness::options().resolve_job).unwrap()
}

/// Returns an archived job and its progress.
fn archived_job(snapshot: &Snapshot, name: &JobName) -> JobAndProgress {
    let job = snapshot.archive.get(name, &harness::options().resolve_job);
    job.unwrap().unwrap()
}

fn worker(name: &str) -> WorkerName {
    WorkerName::new(name).unwrap()
}

#[test]
fn snapshot_round_trips() {
    let harness = populated_cluster();
    let bytes = harness.coordinator.replicated().snapshot().encode();
    let decoded = decode(&bytes);
    assert_eq!(decoded.encode(), bytes);
    assert_eq!(
        format!("{:?}", decoded.state.jobs),
        format!("{:?}", harness.coordinator.state().jobs)
    );
    let ended_job = JobName::new("over").unwrap();
    assert_eq!(
        format!("{:?}", archived_job(&decoded, &ended_job)),
        format!(
            "{:?}",
            harness
                .coordinator
                .replicated
                .job_and_progress(&ended_job)
                .unwrap()
        )
    );
    let refused = decoded.state.response_to([8; 16]).unwrap().unwrap_err();
    assert!(refused.to_string().contains("no job named \"nobody\""));
}

#[test]
fn snapshot_restores_the_policy_the_usage_and_the_queue() {
    let mut harness = populated_cluster();
    let text = "max_priority = 3\nusers.ann.max_priority = 4\nretention.max_size = '1TB'\n\
                teams.default = { quota = 1, cap = 9, weight = 0.5 }";
    let policy = Arc::new(Policy::parse(text, "policy").unwrap());
    let set_policy = QueueCommand::SetPolicy(Arc::clone(&policy));
    harness.request(11, Command::Queue(set_policy));
    let update = JobUpdate {
        priority: Some(-2),
        time_limit_ms: Some(5_000),
        is_held: Some(true),
    };
    let job = JobName::new(JOB).unwrap();
    harness.request(
        12,
        Command::Queue(QueueCommand::Update {
            job: job.clone(),
            update,
        }),
    );
    let decoded = decode(&harness.coordinator.replicated().snapshot().encode());
    let expected = harness.coordinator.state().clone();
    assert!(expected.jobs[&job].queue.is_held);
    assert_eq!(
        expected.usage.num_jobs_of(&expected.jobs[&job].spec.owner),
        1
    );
    let restarted = harness.restart();
    for state in [&decoded.state, restarted.coordinator.state()] {
        assert_eq!(state.policy, policy);
        assert_eq!(state.jobs[&job].spec, expected.jobs[&job].spec);
    }
    assert_eq!(decoded.state.usage, expected.usage);
    assert_eq!(decoded.state.jobs[&job].queue, expected.jobs[&job].queue);
}

#[test]
fn snapshot_from_the_first_release_is_readable() {
    let recorded = decode_and_check(include_bytes!("../../../testdata/snapshot-2.bin"));
    // This snapshot stores each job as text.
    let table = recorded.state.jobs[&JobName::new(JOB).unwrap()]
        .spec
        .table();
    assert_eq!(table.get("optimizer.kind"), Some("adamw"));
}

#[test]
fn snapshot_that_stores_job_settings_as_tables_is_readable() {
    let recorded = decode_and_check(include_bytes!("../../../testdata/snapshot-2-tables.bin"));
    let expected = populated_cluster();
    let expected = expected.coordinator.state();
    let name = JobName::new(JOB).unwrap();
    assert_eq!(recorded.state.jobs[&name].spec, expected.jobs[&name].spec);
}

/// Decodes and checks a recorded snapshot of the state that [`populated_cluster`] builds.
fn decode_and_check(bytes: &[u8]) -> Snapshot {
    let recorded = decode(bytes);
    let name = JobName::new(JOB).unwrap();
    let job = &recorded.state.jobs[&name];
    assert_eq!((job.generation.0, job.committed_step().0), (2, 2));
    assert_eq!((job.spec.workers.min, job.spec.num_shards), (2, 8));
    assert_eq!(recorded.progress[&name].latest_step().step, 2);
    assert!(recorded.state.draining.contains(&worker("b")));
    assert_eq!(recorded.members().iter().count(), 1);
    let ended_job = JobName::new("over").unwrap();
    assert!(archived_job(&recorded, &ended_job).0.has_ended());
    let restored = decode(&recorded.encode());
    assert_eq!(
        format!("{:?}", restored.state.jobs),
        format!("{:?}", recorded.state.jobs)
    );
    recorded
}

#[test]
fn archived_job_can_be_viewed_and_resubmitted() {
    let mut harness = Harness::new();
    harness.request(1, submit());
    harness.request(2, cancel(JOB));
    let name = JobName::new(JOB).unwrap();
    assert!(harness.coordinator.state().jobs.is_empty());
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!((view.state.as_str(), view.history), ("cancelled", 1));
    assert_eq!(harness.coordinator.replicated().job_names(), [&name].into());
    assert_eq!(
        harness
            .coordinator
            .view()
            .ledger(JOB, crate::Arguments::Masked)
            .unwrap()
            .history,
        1
    );
    let snapshot = decode(&harness.coordinator.replicated().snapshot().encode());
    assert_eq!(snapshot.event_bytes().count(), 1);

    let Reply::Applied {
        response: Err(refusal),
        ..
    } = harness.request(3, cancel(JOB))
    else {
        panic!("cancelling an ended job must be refused");
    };
    assert!(refusal.to_string().contains("cancelled"), "{refusal}");
    let Reply::Applied {
        response: Ok(response),
        first_event,
    } = harness.request(4, submit())
    else {
        panic!("the resubmission must be accepted");
    };
    let from = Step(0);
    let job = name.clone();
    assert_eq!(response, Effect::Queued { job, from });
    assert_eq!(harness.coordinator.state().jobs[&name].num_submissions, 2);
    // Submitted, cancelled, and submitted again.
    assert_eq!(first_event, 2);
}

#[test]
fn restoring_a_snapshot_matches_replaying_the_log() {
    let harness = populated_cluster();
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    let snapshot_with_meta = harness.coordinator.snapshot_with_meta();
    let recovered = Recovered {
        hard_state: muster_consensus::HardState {
            term: snapshot_with_meta.snapshot_meta.term,
            vote: 1,
            commit: snapshot_with_meta.snapshot_meta.index,
        },
        start: snapshot_with_meta.snapshot_meta,
        entries: Vec::new(),
    };
    let snapshot = decode(&snapshot_with_meta.snapshot.encode());
    let options = harness.coordinator.options().clone();
    let coordinator =
        Coordinator::new(options, recovered, Some(snapshot), &mut Vec::new()).unwrap();
    let restored = coordinator.view().job_view(JOB).unwrap();
    let replicated = |view: v1::JobView| {
        (
            view.state,
            view.step,
            view.manifests,
            view.ledger,
            view.loss.to_bits(),
            view.history,
        )
    };
    assert_eq!(replicated(restored), replicated(view));
}
