//! Programs that choose their job's number of shards and its seed, or report its kind.

use muster_cluster::job::KindGuess;
use muster_cluster::job::source::{DEFAULT_SHARDS, Source};

use super::*;

/// Starts a program on two workers. Neither rank is ready yet.
fn start_program() -> (Harness, [(Session, v1::RankKey); 2]) {
    start_program_with(Source::new())
}

fn start_program_with(source: Source) -> (Harness, [(Session, v1::RankKey); 2]) {
    let mut harness = Harness::new();
    let sessions = ["a", "b"].map(|name| harness.hello(name, 1, Vec::new()));
    let mut submission = submission();
    submission.draft += "[train]\nauto_shards = true\n[program]\ncommand = train\n";
    submission.source = source;
    submission
        .source
        .insert(DEFAULT_SHARDS.to_owned(), 2.to_string());
    harness.request(1, Command::submit(submission));
    harness.advance(3_000, &sessions);
    let ranks = sessions.map(|session| {
        let assignment = harness.take_assignment(session).unwrap();
        assert!(assignment.is_configurable);
        (session, assignment.key())
    });
    (harness, ranks)
}

fn request(num_shards: u32, seed: u32) -> Report {
    let settings = Some(v1::ProgramSettings { num_shards, seed });
    Report::SettingsRequest(v1::SettingsRequest { settings })
}

#[test]
fn same_processes_get_the_first_ranks_settings_and_the_log_keeps_them() {
    let (mut harness, [(a, first), (b, second)]) = start_program();
    harness.report(a, &first, request(6, 42));
    assert_eq!(harness.take_assignment(a), None);
    harness.report(b, &second, request(6, 43));
    for (session, key) in [(a, &first), (b, &second)] {
        let assignment = harness.take_assignment(session).unwrap();
        assert_eq!(
            assignment.key(),
            v1::RankKey {
                generation: 2,
                ..key.clone()
            }
        );
        let spec = convert::job_from_proto(assignment.job_spec.unwrap()).unwrap();
        assert_eq!((spec.num_shards, spec.program_seed()), (6, "42"));
    }
    let jobs = |harness: &Harness| {
        let jobs = harness.coordinator.state().jobs.values();
        Vec::from_iter(jobs.map(|job| (job.spec.clone(), job.generation)))
    };
    let before = jobs(&harness);
    assert_eq!(jobs(&harness.restart()), before);
}

#[test]
fn rank_without_a_shard_leaves_the_job() {
    let (mut harness, ranks) = start_program();
    for (session, key) in &ranks {
        harness.report(*session, key, request(1, 0));
    }
    assert_eq!(harness.take_assignment(ranks[0].0).unwrap().num_ranks(), 1);
    let sent = harness.take_sent(ranks[1].0);
    assert!(
        sent.iter()
            .any(|message| matches!(message, ToWorker::End(_))),
        "{sent:?}"
    );
}

#[test]
fn job_completes_only_if_every_program_exits_without_training() {
    let exited = || Report::SettingsRequest(v1::SettingsRequest::default());
    for (other, expected) in [(exited(), "completed"), (request(4, 0), "failed")] {
        let (mut harness, [(a, first), (b, second)]) = start_program();
        harness.report(a, &first, exited());
        assert_eq!(
            harness.coordinator.view().job_view(JOB).unwrap().outcome,
            None
        );
        harness.report(b, &second, other);
        assert_eq!(
            harness.coordinator.view().job_view(JOB).unwrap().state,
            expected
        );
    }
}

fn wrong_kind() -> Report {
    let reason = "the program needs RANK".to_owned();
    Report::WrongKind(v1::WrongKind { reason })
}

#[test]
fn report_of_the_wrong_kind_does_not_change_a_chosen_kind() {
    let (mut harness, [(a, first), _]) = start_program();
    harness.report(a, &first, wrong_kind());
    let job = harness.coordinator.state().jobs.values().next().unwrap();
    assert!(job.has_world() && !job.spec.is_script());
}

#[test]
fn one_report_of_the_wrong_kind_restarts_the_job_once_and_the_log_keeps_its_kind() {
    let (mut harness, [(a, first), (b, _)]) = start_program_with(KindGuess::default().to_source());
    harness.report(a, &first, wrong_kind());
    let spec = |harness: &Harness| {
        let job = harness.coordinator.state().jobs.values().next().unwrap();
        job.spec.clone()
    };
    let corrected = spec(&harness);
    assert!(corrected.is_script());

    harness.advance(3_000, &[a, b]);
    let assignment = harness.take_assignment(a).unwrap();
    assert_ne!(assignment.process, first.process);
    assert!(!assignment.can_correct_kind);
    harness.report(a, &assignment.key(), wrong_kind());
    assert_eq!(spec(&harness), corrected);
    assert_eq!(spec(&harness.restart()), corrected);
}
