//! Tests of the removal of finished jobs, and of the reuse of their names.

use muster_cluster::command::QueueCommand;
use muster_cluster::job::queue::{Condition, QueueSpec};
use muster_cluster::policy::Policy;

use super::*;
use crate::archive::Archive;
use crate::retention::{self, MIN_AGE_MS};

const POLICY: &str = "retention.max_age = '1s'";

fn name() -> JobName {
    JobName::new(JOB).unwrap()
}

fn set_policy(text: &str) -> Command {
    let policy = Policy::parse(text, "policy.toml").unwrap();
    Command::Queue(QueueCommand::SetPolicy(Arc::new(policy)))
}

/// Waits until the only finished job has expired, and returns the command that removes it.
fn decide(harness: &mut Harness, alive: &[Session]) -> Command {
    harness.request(100, set_policy(POLICY));
    harness.advance(MIN_AGE_MS, alive);
    let coordinator = &harness.coordinator;
    let limits = coordinator.replicated.state.policy.retention;
    let jobs = coordinator.replicated().finished_jobs();
    let removals = retention::plan(limits, jobs, harness.now.wall_ms, u64::MAX);
    assert_eq!(removals.len(), 1);
    retention::command(&removals)
}

fn cancelled_job() -> Harness {
    let mut harness = Harness::new();
    harness.request(1, submit());
    harness.request(2, cancel());
    harness
}

fn completed_job() -> (Harness, [(Session, v1::RankKey); 2]) {
    let (mut harness, ranks) = start_running_job();
    harness.advance(1_000, &[ranks[0].0, ranks[1].0]);
    harness.step(&ranks[0].1, 1);
    harness.checkpoint(&ranks, 1);
    for (session, key) in &ranks {
        harness.report(*session, key, done_report(1, false));
    }
    assert!(harness.coordinator.job(&name()).unwrap().has_ended());
    (harness, ranks)
}

fn decode(bytes: &[u8]) -> Snapshot {
    Snapshot::decode(bytes, &harness::options().resolve_job).unwrap()
}

#[test]
fn removal_keeps_usage_and_triggers_a_snapshot_without_the_job() {
    let (mut harness, ranks) = completed_job();
    let forget = decide(&mut harness, &[ranks[0].0, ranks[1].0]);
    let usage = format!("{:?}", harness.coordinator.replicated.state.usage);
    assert!(harness.snapshots.is_empty());
    let revision = harness.coordinator.replicated.changes.revision();
    harness.request(101, forget);
    assert!(harness.coordinator.replicated().job_names().is_empty());
    let selection = harness
        .coordinator
        .replicated()
        .select_jobs(&crate::JobQuery {
            caller: None,
            filter: &v1::JobFilter::default(),
            since: Some(revision),
            after: "",
            limit: 1,
        });
    assert_eq!(selection.removed, Some(vec![JOB.to_owned()]));
    assert_eq!(
        format!("{:?}", harness.coordinator.replicated.state.usage),
        usage
    );
    let snapshot = decode(&harness.snapshots.pop().unwrap().encode());
    assert!(snapshot.removed_jobs().contains(JOB));
    assert_eq!(snapshot.event_bytes().count(), 0);
}

#[test]
fn job_that_is_submitted_again_after_the_decision_is_kept() {
    let mut harness = cancelled_job();
    let forget = decide(&mut harness, &[]);
    harness.request(3, submit());
    harness.request(101, forget.clone());
    assert!(!harness.coordinator.job(&name()).unwrap().has_ended());
    harness.request(4, cancel());
    harness.request(102, forget);
    assert!(harness.coordinator.job(&name()).unwrap().has_ended());
    assert!(harness.snapshots.is_empty());
}

#[test]
fn job_is_kept_if_retention_is_turned_off_after_the_decision() {
    let mut harness = cancelled_job();
    let forget = decide(&mut harness, &[]);
    harness.request(3, set_policy(""));
    harness.request(101, forget);
    assert!(harness.coordinator.job(&name()).is_some());
}

#[test]
fn reused_name_shares_no_files_or_processes_with_the_removed_job() {
    let (mut harness, old_ranks) = completed_job();
    let sessions = [old_ranks[0].0, old_ranks[1].0];
    let old_folder = harness
        .coordinator
        .view()
        .ledger(JOB, crate::Arguments::Masked)
        .unwrap()
        .manifests[0]
        .clone();
    let forget = decide(&mut harness, &sessions);
    harness.request(101, forget);
    let Reply::Applied { first_event, .. } = harness.request(3, submit()) else {
        panic!("the submission must be applied");
    };
    assert_eq!(first_event, 0);
    harness.advance(3_000, &sessions);
    let assignment = harness.take_assignment(sessions[0]).unwrap();
    assert_eq!((assignment.history, assignment.first_step), (1, 0));
    assert!(old_ranks.iter().all(|it| it.1.process < assignment.process));
    assert_eq!(old_folder.folder_now, "/checkpoints/digits-mlp-07070707");
    assert_eq!(
        assignment.checkpoint_folder,
        "/checkpoints/digits-mlp-07070709"
    );

    let num_events = harness.events.len();
    harness.step(&old_ranks[0].1, 2);
    assert_eq!(harness.events.len(), num_events);
    harness.step(&assignment.key(), 1);
    assert_eq!(harness.events.len(), num_events + 1);

    let harness = harness.restart();
    let key = harness
        .coordinator
        .replicated()
        .job_key(&name())
        .unwrap()
        .to_string();
    assert_eq!(key, "digits-mlp+2");
    let snapshot = decode(&harness.coordinator.replicated().snapshot().encode());
    assert_eq!(snapshot.event_bytes().next().unwrap().0.to_string(), key);
    let removed = snapshot.removed_jobs();
    assert!(removed.contains(JOB) && !removed.contains(&key));
}

#[test]
fn job_whose_checkpoint_has_holders_is_never_removed() {
    let (mut harness, ranks) = completed_job();
    let forget = decide(&mut harness, &[ranks[0].0, ranks[1].0]);
    let holders = [("1.params".to_owned(), vec!["a".to_owned()])].into();
    let job = name();
    harness.request(3, Command::RecordHolders { job, holders });
    harness.request(101, forget);
    let snapshot = decode(&harness.coordinator.replicated().snapshot().encode());
    assert!(snapshot.archive.finished_jobs().next().unwrap().has_copies);
}

#[test]
fn end_time_of_a_job_from_an_earlier_build_is_derived_from_its_progress() {
    let (harness, _) = completed_job();
    let mut stored = harness
        .coordinator
        .replicated
        .archive
        .to_proto()
        .next()
        .unwrap();
    let expected = std::mem::take(&mut stored.ended_ms);
    let mut state = convert::decode_job_state(&stored.state).unwrap();
    assert!(expected > state.submitted_ms);
    state.queue = None;
    stored.state = convert::encode_job_state(&state);
    let mut archive = Archive::default();
    archive.insert_encoded(stored).unwrap();
    assert_eq!(archive.finished_jobs().next().unwrap().ended_ms, expected);
}

/// Submits a job and cancels it, with the request ids `id` and `id + 1`.
fn submit_and_cancel(harness: &mut Harness, id: u8, name: &str, queue: &QueueSpec) {
    let job = JobName::new(name).unwrap();
    let submission = submission();
    let mut spec = Box::new(harness::resolve_job(&submission, None).unwrap());
    spec.name = job.clone();
    spec.queue = queue.clone();
    let spec = Some(spec);
    let reply = harness.request(id, Command::Submit { submission, spec });
    assert!(
        matches!(
            reply,
            Reply::Applied {
                response: Ok(_),
                ..
            }
        ),
        "{reply:?}"
    );
    let reason = StopReason::Cancelled;
    harness.request(id + 1, Command::Stop { job, reason });
}

#[test]
fn array_is_kept_if_it_gains_a_job_after_the_decision() {
    let mut harness = Harness::new();
    let queue = QueueSpec {
        array: JobName::new("x").ok(),
        ..QueueSpec::default()
    };
    submit_and_cancel(&mut harness, 1, "x-0", &queue);
    let forget = decide(&mut harness, &[]);
    submit_and_cancel(&mut harness, 3, "x-1", &queue);
    harness.request(101, forget);
    let snapshot = decode(&harness.coordinator.replicated().snapshot().encode());
    let arrays: Vec<_> = snapshot
        .archive
        .finished_jobs()
        .map(|it| it.array)
        .collect();
    assert_eq!(arrays, [queue.array.clone(), queue.array]);
}

#[test]
fn job_can_be_submitted_again_after_its_dependency_is_removed() {
    let mut harness = cancelled_job();
    let forget = decide(&mut harness, &[]);
    let queue = QueueSpec {
        after: [(name(), Condition::Any)].into(),
        ..QueueSpec::default()
    };
    submit_and_cancel(&mut harness, 3, "next", &queue);
    harness.request(101, forget);
    assert!(harness.coordinator.job(&name()).is_none());
    submit_and_cancel(&mut harness, 5, "next", &queue);
}
