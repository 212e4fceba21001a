//! Tests of damaged, unreadable and unwritable checkpoints.

use super::*;

/// Makes every rank in `world` report that the checkpoint it should load is damaged.
fn report_damaged(harness: &mut Harness, world: &[(Session, v1::Assignment)]) {
    for (session, assignment) in world {
        let source = assignment.source.as_ref().unwrap();
        let damaged = v1::CheckpointDamaged {
            history: source.history,
            step: source.step,
            reason: format!("{}.params is damaged", source.step),
        };
        let report = Report::CheckpointDamaged(damaged);
        harness.report(*session, &assignment.key(), report);
    }
}

fn count_events(harness: &Harness, kind: &str) -> usize {
    let kinds = harness.event_kinds();
    kinds.iter().filter(|other| *other == kind).count()
}

#[test]
fn damaged_checkpoint_is_rejected_and_the_previous_one_is_used() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 1);
    harness.checkpoint(&ranks, 2);
    let second = kill_all_ranks(&mut harness, &ranks);
    assert_eq!(second[0].1.first_step, 2);
    report_damaged(&mut harness, &second);
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(harness.take_assignment(ranks[0].0).unwrap().first_step, 1);
    assert_eq!(count_events(&harness, "damaged"), 1);
}

#[test]
fn one_report_of_a_damaged_checkpoint_closes_the_world() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 1);
    harness.checkpoint(&ranks, 2);
    let second = kill_all_ranks(&mut harness, &ranks);
    report_damaged(&mut harness, &second[..1]);
    harness.advance(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(harness.take_assignment(ranks[0].0).unwrap().first_step, 1);
}

#[test]
fn job_with_its_only_checkpoint_damaged_fails_and_resumes_after_repair() {
    let (mut harness, ranks) = start_running_job();
    harness.checkpoint(&ranks, 1);
    harness.checkpoint(&ranks, 2);
    let second = kill_all_ranks(&mut harness, &ranks);
    report_damaged(&mut harness, &second);
    let sessions = [ranks[0].0, ranks[1].0];
    harness.advance(3_000, &sessions);
    let third = sessions.map(|session| (session, harness.take_assignment(session).unwrap()));
    report_damaged(&mut harness, &third);
    harness.advance(3_000, &sessions);
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!((view.state.as_str(), view.step), ("failed", 1));
    for word in [
        "only checkpoint (step 1)",
        "1.params is damaged (worker a)",
        "--fresh",
    ] {
        assert!(view.reason.contains(word), "{}", view.reason);
    }
    assert_eq!(
        count_events(&harness, "damaged"),
        1,
        "the last checkpoint is not rejected"
    );
    harness.request(4, submit());
    harness.advance(3_000, &sessions);
    assert_eq!(harness.take_assignment(sessions[0]).unwrap().first_step, 1);
}

#[test]
fn unreadable_checkpoint_eventually_fails_the_job_but_is_kept() {
    let (mut harness, ranks) = start_running_job();
    harness.step(&ranks[0].1, 1);
    harness.checkpoint(&ranks, 1);
    harness.step(&ranks[0].1, 2);
    let mut ranks = ranks.to_vec();
    for world in 2..=6 {
        let next = kill_all_ranks(&mut harness, &ranks);
        assert_eq!(next[0].1.first_step, 1, "world {world}");
        ranks = next
            .into_iter()
            .map(|(session, assignment)| (session, assignment.key()))
            .collect();
    }
    for (session, key) in &ranks {
        let exited = v1::RankExited {
            key: Some(key.clone()),
            reason: "exit code 1".to_owned(),
            log_tail: "error: could not read checkpoint file 1.params\n".to_owned(),
            ..v1::RankExited::default()
        };
        harness.send(*session, FromWorker::Exited(exited));
    }
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!((view.state.as_str(), view.step), ("failed", 1));
    for word in [
        "consecutive attempts",
        "could not read checkpoint file 1.params",
    ] {
        assert!(view.reason.contains(word), "{}", view.reason);
    }
    assert_eq!(count_events(&harness, "damaged"), 0);
    assert_eq!(view.manifests.len(), 1);
}

#[test]
fn unwritable_checkpoint_is_reported_and_the_job_continues() {
    let (mut harness, ranks) = start_running_job();
    let (session, key) = &ranks[1];
    let write_failure = v1::CheckpointWriteFailed {
        step: 1,
        reason: "disk full".to_owned(),
        out_of_space: true,
    };
    harness.report(*session, key, Report::CheckpointWriteFailed(write_failure));
    let event = harness.events.last().map(|event| event.what.clone());
    let expected = EventKind::Unwritten {
        step: 1,
        rank: 1,
        worker: "b".to_owned(),
        reason: "disk full".to_owned(),
        out_of_space: true,
    };
    assert_eq!(event, Some(expected));
    harness.checkpoint(&ranks, 2);
    let view = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!((view.state.as_str(), view.manifests.len()), ("running", 1));
}

#[test]
fn two_files_with_the_same_content_count_as_one() {
    let (mut harness, ranks) = start_running_job();
    let (session, key) = ranks[0].clone();
    for (file, expected) in [("params-0a", 0), ("params-0b", 0), ("optimizer-0c", 1)] {
        let part = checkpoint_part(1, &format!("{file}.safetensors"), "arena");
        harness.report(session, &key, Report::CheckpointPart(part));
        assert_eq!(count_events(&harness, "checkpoint"), expected, "{file}");
    }
}

#[test]
fn sliced_and_whole_checkpoints_of_one_step_are_not_mixed() {
    let (mut harness, ranks) = start_running_job();
    let (session, key) = ranks[0].clone();
    for (file, num_files, hash, expected) in [
        ("params-0a", 2, "whole", 0),
        ("head-0b", 33, "sample", 0),
        ("optimizer-0c", 2, "whole", 1),
    ] {
        let mut part = checkpoint_part(1, &format!("{file}.safetensors"), hash);
        part.num_files = num_files;
        harness.report(session, &key, Report::CheckpointPart(part));
        assert_eq!(count_events(&harness, "checkpoint"), expected, "{file}");
    }
}
