//! Tests of resolving (parsing and validating) submitted job files. A file is resolved once for all
//! replicas, and can inherit inferred settings from an existing job with the same name.

use muster_cluster::command::Submission;

use super::*;

fn name() -> JobName {
    JobName::new(JOB).unwrap()
}

/// Returns the job's `data.reading` setting, which describes how to parse the data file.
fn stored_parse_settings(harness: &Harness) -> Option<String> {
    let job = harness.coordinator.job(&name()).unwrap();
    let parse_settings = job.spec.table().get("data.reading");
    parse_settings.map(str::to_owned)
}

#[test]
fn resubmitted_job_keeps_its_inferred_settings_unless_fresh() {
    let mut harness = Harness::new();
    let base = submission();
    let with_parse_settings = Submission {
        draft: format!("{}[data]\nreading = \"old\"\n", base.draft),
        ..base.clone()
    };
    let fresh = Submission {
        fresh: true,
        ..base.clone()
    };
    let submissions = [
        (with_parse_settings, Some("old")),
        (base, Some("old")),
        (fresh, None),
    ];
    for (request, (submission, expected)) in (1..).step_by(2).zip(submissions) {
        // The IO layer has already resolved the submission, without knowledge of existing jobs.
        let spec = Some(Box::new(harness::resolve_job(&submission, None).unwrap()));
        harness.request(request, Command::Submit { submission, spec });
        assert_eq!(stored_parse_settings(&harness).as_deref(), expected);
        harness.request(request + 1, cancel());
    }
}

#[test]
fn invalid_submission_is_refused_with_a_reason() {
    let mut harness = Harness::new();
    let command = Command::submit(Submission::default());
    let Reply::Applied {
        response: Err(refusal),
        ..
    } = harness.request(1, command)
    else {
        panic!("a job without a name must be refused");
    };
    assert!(
        refusal.to_string().contains("the submitted job"),
        "{refusal}"
    );
    assert!(harness.coordinator.replicated().job_names().is_empty());
}

#[test]
fn job_file_text_is_not_stored_in_the_log() {
    let mut harness = Harness::new();
    harness.request(1, submit());
    let section = b"[workers]";
    let has_text = |entry: &muster_consensus::Entry| {
        let mut parts = entry.data.windows(section.len());
        parts.any(|part| part == section)
    };
    assert!(!harness.log.iter().any(has_text));
}

#[test]
fn entry_without_a_spec_produces_the_same_state() {
    let submission = submission();
    let spec = Some(Box::new(harness::resolve_job(&submission, None).unwrap()));
    let resolved = Command::Submit { submission, spec };
    let state_after = |submission: Command, last: Command| {
        let command = |command| {
            LogEntry::Command(StampedCommand {
                actor: None,
                stamp_ms: 5,
                request: None,
                command,
            })
        };
        let harness = Harness::with_log(vec![command(submission), command(last)]);
        assert!(harness.coordinator.job(&name()).is_some());
        harness.coordinator.replicated().snapshot().encode()
    };
    let unknown = Command::Stop {
        job: JobName::new("unknown").unwrap(),
        reason: StopReason::Cancelled,
    };
    for last in [unknown, cancel()] {
        let before = state_after(submit(), last.clone());
        assert_eq!(before, state_after(resolved.clone(), last));
    }
}
