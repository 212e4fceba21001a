//! Tests of the report that a job's checkpoints are failing.

use super::*;
use crate::job_progress::JobProgress;

fn fail(harness: &mut Harness, (session, key): &(Session, v1::RankKey), step: u64) {
    let write_failure = v1::CheckpointWriteFailed {
        step,
        reason: format!("disk full at {step}"),
        out_of_space: true,
    };
    harness.report(*session, key, Report::CheckpointWriteFailed(write_failure));
}

fn message(harness: &Harness) -> Option<String> {
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    let listed = harness.coordinator.view().checkpoint_failures().pop();
    assert_eq!(listed.map(|(_, failure)| failure), view.checkpoint_failure);
    view.checkpoint_failure.map(|failure| failure.message)
}

#[test]
fn failure_has_its_cause_and_the_age_of_the_last_checkpoint_until_a_commit() {
    let (mut harness, ranks) = start_running_job();
    fail(&mut harness, &ranks[0], 1);
    assert_eq!(
        message(&harness).unwrap(),
        "checkpoints have failed since step 1, and the job has no good one; on worker a: disk \
         full at 1"
    );
    harness.checkpoint(&ranks, 2);
    assert_eq!(message(&harness), None);
    fail(&mut harness, &ranks[0], 3);
    harness.advance(2_000, &[ranks[0].0, ranks[1].0]);
    fail(&mut harness, &ranks[1], 4);
    assert_eq!(
        message(&harness).unwrap(),
        "checkpoints have failed since step 3, and the last good one (step 2) is 2s old; on \
         worker b: disk full at 4"
    );
}

#[test]
fn later_step_decides_if_a_commit_and_a_failure_arrive_out_of_order() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 2);
    fail(&mut harness, &ranks[0], 1);
    assert_eq!(message(&harness), None);
    fail(&mut harness, &ranks[0], 4);
    harness.checkpoint(&ranks, 3);
    assert!(message(&harness).unwrap().contains("(step 3)"));
}

#[test]
fn failure_survives_a_rollback_and_clears_at_a_commit_of_an_earlier_step() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 1);
    fail(&mut harness, &ranks[0], 5);
    let next = kill_all_ranks(&mut harness, &ranks);
    assert!(message(&harness).is_some());
    let next = next.iter().map(|(session, order)| (*session, order.key()));
    harness.checkpoint(&next.collect::<Vec<_>>(), 2);
    assert_eq!(message(&harness), None);
}

#[test]
fn failure_survives_a_restart_and_a_snapshot() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 1);
    fail(&mut harness, &ranks[0], 2);
    let progress = |harness: &Harness| {
        let name = JobName::new(JOB).unwrap();
        harness
            .coordinator
            .replicated
            .job_progress(&name)
            .unwrap()
            .to_proto()
    };
    let before = progress(&harness);
    assert!(before.checkpoint_failure.is_some() && before.commit_times.len() == 1);
    assert_eq!(JobProgress::from_proto(before.clone()).to_proto(), before);
    let harness = harness.restart();
    assert_eq!(progress(&harness), before);
    assert!(message(&harness).is_some());
}
