//! Tests of submissions: changed settings, fresh starts, checkpoints left by another cluster, and
//! jobs without a live process.
//!
//! Changed settings are checked in the job's ledger, which has one entry for each start of its
//! ranks.

use super::*;
use crate::command::Submission;
use crate::state::FoundCheckpoints;

const LOWER_RATE: &str = "optimizer.learning_rate=0.01";

/// Returns a state whose job "a" has a checkpoint at step 40 and ended with outcome `kind`.
fn stopped_job(overrides: &[&str], kind: OutcomeKind) -> ClusterState {
    let mut state = ClusterState::default();
    submit_as(&mut state, overrides, |_| {}).unwrap();
    start(&mut state, "a", true).unwrap();
    commit(&mut state, 40);
    apply(&mut state, finish("a", 1, kind)).unwrap();
    state
}

fn submit_as(
    state: &mut ClusterState,
    overrides: &[&str],
    change: impl FnOnce(&mut Submission),
) -> CommandResult {
    apply(state, submit_with("a", overrides, change))
}

fn commit(state: &mut ClusterState, step: u64) {
    let job_state = &state.jobs[&job("a")];
    let manifest = manifest(job_state.history, job_state.generation, step);
    let job = job("a");
    apply(
        state,
        Command::CommitManifest {
            job,
            manifest,
            keeps_previous: false,
        },
    )
    .unwrap();
}

fn queued(from: u64) -> CommandResult {
    Ok(Effect::Queued {
        job: job("a"),
        from: Step(from),
    })
}

/// Returns checkpoints as they would be found in the folder of a job with these settings.
fn found_checkpoints(overrides: &[&str], steps: &[u64]) -> Option<Box<FoundCheckpoints>> {
    let work = spec("a", overrides).work;
    let manifests = steps.iter().map(|step| Manifest {
        identity: work.identity.clone(),
        ..manifest(History(7), Generation(9), *step)
    });
    Some(Box::new(FoundCheckpoints {
        settings: work.table.settings(),
        manifests: manifests.collect(),
        provenance: crate::state::Provenance::default(),
    }))
}

#[test]
fn job_resumes_with_new_settings_and_the_ledger_lists_them() {
    let mut state = stopped_job(&[], OutcomeKind::Failed);
    let skip = [LOWER_RATE, "train.not_finite=skip", "train.clip_norm=1.0"];
    assert_eq!(submit_as(&mut state, &skip, |_| {}), queued(40));
    // Earlier checkpoints record the identity (fingerprint) of the settings that produced them.
    let old = spec("a", &[]).work.identity;
    assert_eq!(state.jobs[&job("a")].manifests[0].identity, old);
    start(&mut state, "a", true).unwrap();
    let job_state = &state.jobs[&job("a")];
    let last = job_state.ledger.last().unwrap();
    assert_eq!(
        last.reason,
        "a test; optimizer.learning_rate was 0.1 and is 0.01 now, train.clip_norm was not set and is \
         1.0 now, train.not_finite was not set and is skip now"
    );
    assert_eq!(last.hash, last.chained_hash(&job_state.ledger[0].hash));
    commit(&mut state, 60);
    let identities = state.jobs[&job("a")].manifests.iter();
    let identities: Vec<&str> = identities
        .map(|manifest| manifest.identity.as_str())
        .collect();
    assert_eq!(identities, [&old, ""]);

    // The changes are listed only once, and changes that are incompatible with the state are
    // refused.
    apply(&mut state, finish("a", 2, OutcomeKind::Interrupted)).unwrap();
    assert_eq!(submit_as(&mut state, &skip, |_| {}), queued(60));
    start(&mut state, "a", true).unwrap();
    let job_state = &state.jobs[&job("a")];
    assert_eq!(job_state.ledger.last().unwrap().reason, "a test");
    apply(&mut state, finish("a", 3, OutcomeKind::Interrupted)).unwrap();
    for incompatible in ["train.seed=9", "model.width=9"] {
        let refusal = submit_as(&mut state, &[LOWER_RATE, incompatible], |_| {}).unwrap_err();
        let refusal = refusal.to_string();
        let key = incompatible.split('=').next().unwrap();
        assert!(
            refusal.contains(&format!("different settings: {key} changed from")),
            "{refusal}"
        );
        assert!(!refusal.contains("learning_rate"), "{refusal}");
    }
}

#[test]
fn running_job_accepts_new_settings_only_if_no_process_is_alive() {
    let mut state = ClusterState::default();
    submit_as(&mut state, &[], |_| {}).unwrap();
    start(&mut state, "a", true).unwrap();
    commit(&mut state, 40);
    let refusal = submit_as(&mut state, &[LOWER_RATE], |_| {}).unwrap_err();
    let message = "learning_rate changed from 0.1 to 0.01; run `muster cancel a`";
    assert!(refusal.to_string().contains(message), "{refusal}");
    let unchanged = submit_as(&mut state, &[], |submission| {
        submission.has_no_processes = true;
    });
    assert_eq!(unchanged, Ok(Effect::AlreadyRunning { job: job("a") }));
    let changed = submit_as(&mut state, &[LOWER_RATE], |submission| {
        submission.has_no_processes = true;
    });
    assert_eq!(changed, queued(40));
    let job_state = &state.jobs[&job("a")];
    assert_eq!(
        (job_state.phase.clone(), job_state.has_world()),
        (Phase::Queued, false)
    );

    // The same applies to directory settings, which do not affect the results. The number of ranks
    // can change while a job runs.
    start(&mut state, "a", true).unwrap();
    let mark_no_processes = |submission: &mut Submission| submission.has_no_processes = true;
    let scaled = submit_as(
        &mut state,
        &[LOWER_RATE, "workers.max=3"],
        mark_no_processes,
    );
    assert_eq!(scaled, Ok(Effect::AlreadyRunning { job: job("a") }));
    let new_folder = [LOWER_RATE, "workers.max=3", "checkpoint.folder=/big"];
    assert_eq!(
        submit_as(&mut state, &new_folder, mark_no_processes),
        queued(40)
    );
    let folder = &state.jobs[&job("a")].spec.checkpoint.folder;
    assert_eq!(folder.as_deref(), Some(std::path::Path::new("/big")));

    start(&mut state, "a", true).unwrap();
    let fresh_start = |submission: &mut Submission| submission.fresh = true;
    submit_as(&mut state, &[], fresh_start).unwrap_err();
    let response = submit_as(&mut state, &[], |submission| {
        submission.fresh = true;
        submission.has_no_processes = true;
    });
    assert_eq!(response, queued(0));
}

#[test]
fn job_that_reached_its_step_target_is_finished_regardless_of_other_settings() {
    let mut state = stopped_job(&["train.steps=40"], OutcomeKind::Completed);
    let Phase::Ended(outcome) = &mut Arc::make_mut(state.jobs.get_mut(&job("a")).unwrap()).phase
    else {
        unreachable!("the job has ended");
    };
    outcome.step = Step(40);
    let finished = Ok(Effect::AlreadyFinished {
        job: job("a"),
        step: Step(40),
    });
    for overrides in [
        &["train.steps=40"][..],
        &["train.steps=30"],
        &["train.steps=40", LOWER_RATE],
    ] {
        assert_eq!(
            submit_as(&mut state, overrides, |_| {}),
            finished,
            "{overrides:?}"
        );
    }
    let longer = submit_as(&mut state, &["train.steps=50", LOWER_RATE], |_| {});
    assert_eq!(longer, queued(40));
}

#[test]
fn fresh_start_keeps_old_checkpoints_until_it_commits_a_new_one() {
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let seed = ["train.seed=9"];
    let fresh =
        |state: &mut ClusterState| submit_as(state, &seed, |submission| submission.fresh = true);
    assert_eq!(fresh(&mut state), queued(0));
    start(&mut state, "a", false).unwrap();
    apply(&mut state, finish("a", 2, OutcomeKind::Failed)).unwrap();
    assert_eq!(
        submit_as(&mut state, &seed, |_| {}),
        queued(0),
        "the new job"
    );
    let stop = Command::Stop {
        job: job("a"),
        reason: StopReason::Cancelled,
    };
    apply(&mut state, stop).unwrap();
    assert_eq!(
        submit_as(&mut state, &[], |_| {}),
        queued(40),
        "the old job"
    );
    start(&mut state, "a", true).unwrap();
    apply(&mut state, finish("a", 3, OutcomeKind::Interrupted)).unwrap();

    assert_eq!(fresh(&mut state), queued(0));
    start(&mut state, "a", true).unwrap();
    commit(&mut state, 5);
    apply(&mut state, finish("a", 4, OutcomeKind::Interrupted)).unwrap();
    let refusal = submit_as(&mut state, &[], |_| {}).unwrap_err();
    assert!(
        matches!(refusal, Refusal::IdentityMismatch { .. }),
        "{refusal}"
    );
    assert_eq!(submit_as(&mut state, &seed, |_| {}), queued(5));
}

#[test]
fn job_without_known_checkpoints_resumes_from_checkpoints_on_disk() {
    let submit_found = |overrides: &[&str], found: Option<Box<FoundCheckpoints>>, fresh| {
        let mut state = ClusterState::default();
        let response = submit_as(&mut state, overrides, |submission| {
            submission.found = found;
            submission.fresh = fresh;
        });
        (state, response)
    };
    let (mut state, response) =
        submit_found(&[LOWER_RATE], found_checkpoints(&[], &[10, 20, 30]), false);
    assert_eq!(response, queued(30));
    let job_state = &state.jobs[&job("a")];
    // Only the newest `checkpoint.keep` checkpoints are imported. They get history id 0, which is
    // below that of any run of the job.
    let steps: Vec<_> = job_state
        .manifests
        .iter()
        .map(|manifest| (manifest.history.0, manifest.step.0))
        .collect();
    assert_eq!(steps, [(0, 20), (0, 30)]);
    start(&mut state, "a", true).unwrap();
    let job_state = &state.jobs[&job("a")];
    assert_eq!(job_state.ledger[0].first_step, Step(30));
    assert!(job_state.ledger[0].reason.contains("learning_rate was 0.1"));
    commit(&mut state, 31);

    let (_, response) = submit_found(&[], found_checkpoints(&["train.seed=9"], &[30]), false);
    assert_eq!(response, queued(0), "the checkpoints belong to another job");
    let (_, response) = submit_found(&[], found_checkpoints(&[], &[30]), true);
    assert_eq!(response, queued(0), "a fresh start ignores the checkpoints");
    // Checkpoints set aside by a fresh start belong to another job and do not hide the checkpoints
    // discovered on disk.
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let seed = ["train.seed=9"];
    assert_eq!(
        submit_as(&mut state, &seed, |submission| submission.fresh = true),
        queued(0)
    );
    start(&mut state, "a", false).unwrap();
    apply(&mut state, finish("a", 2, OutcomeKind::Failed)).unwrap();
    let response = submit_as(&mut state, &seed, |submission| {
        submission.found = found_checkpoints(&seed, &[90]);
    });
    assert_eq!(response, queued(90));
    // Checkpoints in the replicated state take precedence.
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let response = submit_as(&mut state, &[], |submission| {
        submission.found = found_checkpoints(&[], &[90]);
    });
    assert_eq!(response, queued(40));
}

/// Marks a submission as a log entry of the first released build.
fn use_legacy_rules(submission: &mut Submission) {
    submission.rules_version = 0;
}

#[test]
fn log_written_under_legacy_rules_replays_to_the_same_state() {
    // The log contains a refused submission, followed by the fresh start that the refusal
    // suggested.
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let refusal = submit_as(&mut state, &[LOWER_RATE], use_legacy_rules).unwrap_err();
    let changed = matches!(refusal, Refusal::IdentityMismatch { .. });
    assert!(changed, "{refusal}");
    let fresh = submit_as(&mut state, &[LOWER_RATE], |submission| {
        submission.fresh = true;
        submission.rules_version = 0;
    });
    assert_eq!(fresh, queued(0));
    start(&mut state, "a", true).unwrap();
    commit(&mut state, 20);
    apply(&mut state, finish("a", 2, OutcomeKind::Completed)).unwrap();
    let job_state = &state.jobs[&job("a")];
    let manifests = job_state.manifests.iter();
    let steps: Vec<_> = manifests
        .map(|manifest| (manifest.history, manifest.step))
        .collect();
    assert_eq!(steps, [(History(2), Step(20))]);
    assert_eq!(
        (
            &job_state.previous_checkpoints,
            &job_state.previous_settings
        ),
        (&None, &None)
    );

    // Under the legacy rules, a lower step target is a different stop condition, so the job runs
    // again.
    let shorter = submit_as(
        &mut state,
        &[LOWER_RATE, "train.steps=10"],
        use_legacy_rules,
    );
    assert_eq!(shorter, queued(20));
    let job_state = &state.jobs[&job("a")];
    assert_eq!(
        (job_state.history, job_state.num_submissions),
        (History(3), 3)
    );
}

#[test]
fn unparsed_submission_is_refused() {
    let mut state = ClusterState::default();
    let refusal = apply(&mut state, Command::submit(Submission::default())).unwrap_err();
    assert!(refusal.to_string().contains("submit it again"), "{refusal}");
    assert!(state.jobs.is_empty());
}

#[test]
fn resubmission_changes_the_owner_only_if_the_job_is_queued_again() {
    let submit_by = |owner: &str| {
        let mut spec = spec("a", &[]);
        owner.clone_into(&mut spec.owner);
        let submission = Submission {
            has_no_processes: true,
            rules_version: crate::command::SUBMISSION_RULES_VERSION,
            ..Submission::default()
        };
        let spec = Some(Box::new(spec));
        Command::Submit { submission, spec }
    };
    let mut state = ClusterState::default();
    apply(&mut state, submit_by("ann")).unwrap();
    start(&mut state, "a", true).unwrap();
    let running = Ok(Effect::AlreadyRunning { job: job("a") });
    assert_eq!(apply(&mut state, submit_by("ben")), running);
    assert_eq!(state.jobs[&job("a")].spec.owner, "ann");
    apply(&mut state, finish("a", 1, OutcomeKind::Interrupted)).unwrap();
    assert_eq!(apply(&mut state, submit_by("ben")), queued(0));
    assert_eq!(state.jobs[&job("a")].spec.owner, "ben");
}

#[test]
fn ledger_records_digests_of_variables_unless_the_entry_is_old() {
    let reason = |digests: bool| {
        let mut state = stopped_job(&[r#"program.variables=["KEY=old"]"#], OutcomeKind::Failed);
        let result = submit_as(&mut state, &[r#"program.variables=["KEY=new"]"#], |_| {});
        assert_eq!(result, queued(40));
        let mut command = start_world("a", world(find_job(&state, "a"), 0, 0, 0), true);
        if let Command::StartWorld {
            digests_variables, ..
        } = &mut command
        {
            *digests_variables = digests;
        }
        apply(&mut state, command).unwrap();
        state.jobs[&job("a")].ledger[1].reason.clone()
    };
    let old = r#"a test; program.variables was ["KEY=old"] and is ["KEY=new"] now"#;
    assert_eq!(reason(false), old);
    assert_eq!(reason(true), crate::job::variables::mask_reason(old));
    assert!(!reason(true).contains("old") && !reason(true).contains("new"));
}

#[test]
fn running_job_keeps_its_encryption_and_a_stopped_job_may_change_it() {
    let encrypt = ["workers.encrypt=true"];
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    assert_eq!(submit_as(&mut state, &encrypt, |_| {}), queued(40));
    start(&mut state, "a", true).unwrap();
    let running = Ok(Effect::AlreadyRunning { job: job("a") });
    assert_eq!(submit_as(&mut state, &[], |_| {}), running);
    assert!(state.jobs[&job("a")].spec.is_encrypted());

    let mut state = stopped_job(&encrypt, OutcomeKind::Interrupted);
    assert_eq!(submit_as(&mut state, &[], |_| {}), queued(40));
    start(&mut state, "a", true).unwrap();
    let refusal = submit_as(&mut state, &encrypt, |_| {}).unwrap_err();
    let message = "workers.encrypt changed from unset to true; run `muster cancel a`";
    assert!(refusal.to_string().contains(message), "{refusal}");
}

#[test]
fn resumed_job_keeps_its_checkpoint_interval_unless_another_is_set() {
    let mut state = ClusterState::default();
    for (interval, is_fresh, expected) in [
        ("100", false, "100"),
        ("", false, "100"),
        ("1h", false, "1h"),
        ("", true, "5m"),
    ] {
        let setting = format!("checkpoint.every={interval}");
        submit_as(&mut state, &[&setting], |submission| {
            submission.fresh = is_fresh;
            submission.has_no_processes = true;
        })
        .unwrap();
        let checkpoint = &state.jobs[&job("a")].spec.checkpoint;
        assert_eq!(Ok(checkpoint.interval()), expected.parse());
    }
}
