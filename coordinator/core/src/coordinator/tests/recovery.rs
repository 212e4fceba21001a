//! Tests of a leader whose log is older than what its workers have done.

use muster_cluster::command::RecoveryCommand;
use muster_cluster::ids::JobName;

use super::*;

/// Returns the report of a checkpoint in the job's folder that the log does not have.
fn lost_checkpoint(harness: &Harness, step: u64) -> Report {
    let job = harness
        .coordinator
        .job(&JobName::new(JOB).unwrap())
        .unwrap();
    let mut found = v1::Found::from(&harness.coordinator.replicated().checkpoint_record(&job));
    let folder = format!(
        "/checkpoints/{JOB}-{}",
        harness.coordinator.replicated().storage_ids(&job).folder
    );
    found.manifests = vec![v1::Manifest {
        history: 7,
        step,
        folder,
        ..v1::Manifest::default()
    }];
    Report::NewerCheckpoints(found)
}

/// Lets the job restart, and returns the assignment on a rank's worker.
fn next_assignment(harness: &mut Harness, ranks: &[(Session, v1::RankKey)]) -> v1::Assignment {
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    harness.take_assignment(ranks[0].0).unwrap()
}

#[test]
fn job_restarts_from_a_newer_checkpoint_that_a_rank_finds_but_only_once() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 1);
    let report = lost_checkpoint(&harness, 9);
    harness.report(ranks[0].0, &ranks[0].1, report.clone());
    let assignment = next_assignment(&mut harness, &ranks);
    assert_eq!((assignment.first_step, assignment.history), (9, 8));
    assert!(harness.event_kinds().contains(&"suspended".to_owned()));

    harness.report(ranks[0].0, &assignment.key(), report);
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(harness.take_assignment(ranks[0].0), None);
    let replayed = harness.restart();
    assert_eq!(
        replayed.coordinator.view().job_view(JOB).unwrap().manifests[0].step,
        9
    );
}

#[test]
fn events_of_an_ended_job_that_adopts_a_checkpoint_end_with_finished() {
    let mut harness = Harness::new();
    harness.request(1, submit());
    let job = JobName::new(JOB).unwrap();
    let reason = StopReason::Cancelled;
    harness.request(2, Command::Stop { job, reason });
    let Report::NewerCheckpoints(found) = lost_checkpoint(&harness, 9) else {
        unreachable!()
    };
    let job = JobName::new(JOB).unwrap();
    let found = Box::new(found.into());
    let adopt = RecoveryCommand::AdoptCheckpoints { job, found };
    harness.request(3, Command::Recovery(adopt));
    assert_eq!(
        harness.event_kinds(),
        ["submitted", "finished", "checkpoint", "finished"]
    );
}

#[test]
fn job_restarts_if_a_rank_is_in_a_later_world_or_starts_twice() {
    for (later_worlds, other_pid) in [(2, 0), (0, 1)] {
        let (mut harness, ranks) = start_running_job();
        harness.checkpoint(&ranks, 1);
        let (session, key) = ranks[0].clone();
        let started = v1::RankStarted {
            pid: fake_pid(&key) + 500 * other_pid,
            key: Some(v1::RankKey {
                generation: key.generation + later_worlds,
                ..key
            }),
        };
        harness.send(session, FromWorker::Started(started));
        let assignment = next_assignment(&mut harness, &ranks);
        assert_eq!((assignment.first_step, assignment.history), (1, 2));
        assert!(
            assignment.process > 1000,
            "a lost process may have had this id"
        );
    }
}

#[test]
fn first_worker_is_welcomed_only_with_the_committed_cluster_id() {
    let mut harness = Harness::without_cluster_id();
    let first = harness.hello("a", 1, Vec::new());
    let second = harness.hello("b", 1, Vec::new());
    for session in [first, second] {
        let sent = harness.take_sent(session);
        let [v1::to_worker::Message::Welcome(welcome)] = &sent[..] else {
            panic!("{sent:?}");
        };
        assert_eq!(welcome.cluster_id, super::harness::options().store_id);
    }
}
