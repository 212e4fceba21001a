//! Tests of submissions: changed settings, fresh starts, checkpoints left by another log, and jobs
//! without a live process.

use super::*;
use crate::command::Submission;
use crate::state::Found;

const LOWER: &str = "optimizer.learning_rate=0.01";

/// Returns a state whose job "a" has a checkpoint at step 40 and ended with outcome `kind`.
fn stopped_job(set: &[&str], kind: OutcomeKind) -> ClusterState {
    let mut state = ClusterState::default();
    submit_as(&mut state, set, |_| {}).unwrap();
    start(&mut state, "a", true).unwrap();
    commit(&mut state, 40);
    apply(&mut state, finish("a", 1, kind)).unwrap();
    state
}

fn submit_as(
    state: &mut ClusterState,
    set: &[&str],
    change: impl FnOnce(&mut Submission),
) -> Answer {
    apply(state, submit_with("a", set, change))
}

fn commit(state: &mut ClusterState, step: u64) {
    let known = &state.jobs[&job("a")];
    let manifest = manifest(known.history, known.generation, step);
    let job = job("a");
    apply(state, Command::CommitManifest { job, manifest }).unwrap();
}

fn queued(from: u64) -> Answer {
    Ok(Effect::Queued {
        job: job("a"),
        from: Step(from),
    })
}

/// Returns self-describing checkpoints of a job with these settings.
fn found(set: &[&str], steps: &[u64]) -> Option<Box<Found>> {
    let work = spec("a", set).work;
    let manifests = steps.iter().map(|step| Manifest {
        identity: work.identity.clone(),
        ..manifest(History(7), Generation(9), *step)
    });
    Some(Box::new(Found {
        settings: work.table.settings(),
        manifests: manifests.collect(),
    }))
}

#[test]
fn job_resumes_with_new_settings_and_the_ledger_lists_them() {
    let mut state = stopped_job(&[], OutcomeKind::Failed);
    let skip = [LOWER, "train.not_finite=skip", "train.clip_norm=1.0"];
    assert_eq!(submit_as(&mut state, &skip, |_| {}), queued(40));
    // Earlier checkpoints record the identity of the settings that produced them.
    let old = spec("a", &[]).work.identity;
    assert_eq!(state.jobs[&job("a")].manifests[0].identity, old);
    start(&mut state, "a", true).unwrap();
    let known = &state.jobs[&job("a")];
    let last = known.ledger.last().unwrap();
    assert_eq!(
        last.reason,
        "a test; optimizer.learning_rate was 0.1 and is 0.01 now, train.clip_norm was not set and is \
         1.0 now, train.not_finite was not set and is skip now"
    );
    assert_eq!(last.hash, last.chained_hash(&known.ledger[0].hash));
    commit(&mut state, 60);
    let names = state.jobs[&job("a")].manifests.iter();
    let names: Vec<&str> = names.map(|known| known.identity.as_str()).collect();
    assert_eq!(names, [&old, ""]);

    // The changes are listed only once, and changes that are incompatible with the state are
    // refused.
    apply(&mut state, finish("a", 2, OutcomeKind::Interrupted)).unwrap();
    assert_eq!(submit_as(&mut state, &skip, |_| {}), queued(60));
    start(&mut state, "a", true).unwrap();
    let known = &state.jobs[&job("a")];
    assert_eq!(known.ledger.last().unwrap().reason, "a test");
    apply(&mut state, finish("a", 3, OutcomeKind::Interrupted)).unwrap();
    for incompatible in ["train.seed=9", "model.width=9"] {
        let refusal = submit_as(&mut state, &[LOWER, incompatible], |_| {}).unwrap_err();
        let (refusal, key) = (refusal.to_string(), incompatible.split('=').next().unwrap());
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
    let refusal = submit_as(&mut state, &[LOWER], |_| {}).unwrap_err();
    let message = "learning_rate changed from 0.1 to 0.01; run `muster cancel a`";
    assert!(refusal.to_string().contains(message), "{refusal}");
    let same = submit_as(&mut state, &[], |one| one.alone = true);
    assert_eq!(same, Ok(Effect::AlreadyRunning { job: job("a") }));
    let other = submit_as(&mut state, &[LOWER], |one| one.alone = true);
    assert_eq!(other, queued(40));
    let known = &state.jobs[&job("a")];
    assert_eq!(
        (known.phase.clone(), known.has_world()),
        (Phase::Queued, false)
    );

    // The same holds for folders, which do not affect the results. The number of ranks can change
    // while a job runs.
    start(&mut state, "a", true).unwrap();
    let alone = |one: &mut Submission| one.alone = true;
    let more = submit_as(&mut state, &[LOWER, "workers.max=3"], alone);
    assert_eq!(more, Ok(Effect::AlreadyRunning { job: job("a") }));
    let elsewhere = [LOWER, "workers.max=3", "checkpoint.folder=/big"];
    assert_eq!(submit_as(&mut state, &elsewhere, alone), queued(40));
    let folder = &state.jobs[&job("a")].spec.checkpoint.folder;
    assert_eq!(folder.as_deref(), Some(std::path::Path::new("/big")));

    start(&mut state, "a", true).unwrap();
    let over = |one: &mut Submission| one.fresh = true;
    submit_as(&mut state, &[], over).unwrap_err();
    let over = submit_as(&mut state, &[], |one| (one.fresh, one.alone) = (true, true));
    assert_eq!(over, queued(0));
}

#[test]
fn job_with_enough_steps_is_finished_regardless_of_other_settings() {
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
    for set in [
        &["train.steps=40"][..],
        &["train.steps=30"],
        &["train.steps=40", LOWER],
    ] {
        assert_eq!(submit_as(&mut state, set, |_| {}), finished, "{set:?}");
    }
    let longer = submit_as(&mut state, &["train.steps=50", LOWER], |_| {});
    assert_eq!(longer, queued(40));
}

#[test]
fn fresh_start_keeps_old_checkpoints_until_it_commits_a_new_one() {
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let seed = ["train.seed=9"];
    let fresh = |state: &mut ClusterState| submit_as(state, &seed, |one| one.fresh = true);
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
        why: StopWhy::Cancelled,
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
        matches!(refusal, Refusal::OtherIdentity { .. }),
        "{refusal}"
    );
    assert_eq!(submit_as(&mut state, &seed, |_| {}), queued(5));
}

#[test]
fn job_without_known_checkpoints_resumes_from_found_ones() {
    let with = |set: &[&str], found: Option<Box<Found>>, fresh| {
        let mut state = ClusterState::default();
        let answer = submit_as(&mut state, set, |one| {
            (one.found, one.fresh) = (found, fresh);
        });
        (state, answer)
    };
    let (mut state, answer) = with(&[LOWER], found(&[], &[10, 20, 30]), false);
    assert_eq!(answer, queued(30));
    let known = &state.jobs[&job("a")];
    // Only `checkpoint.keep` are adopted, in a history that precedes all others.
    let kept: Vec<_> = known
        .manifests
        .iter()
        .map(|known| (known.history.0, known.step.0))
        .collect();
    assert_eq!(kept, [(0, 20), (0, 30)]);
    start(&mut state, "a", true).unwrap();
    let known = &state.jobs[&job("a")];
    assert_eq!(known.ledger[0].first_step, Step(30));
    assert!(known.ledger[0].reason.contains("learning_rate was 0.1"));
    commit(&mut state, 31);

    let (_, answer) = with(&[], found(&["train.seed=9"], &[30]), false);
    assert_eq!(answer, queued(0), "the checkpoints belong to another job");
    let (_, answer) = with(&[], found(&[], &[30]), true);
    assert_eq!(answer, queued(0), "a fresh start ignores the checkpoints");
    // Checkpoints set aside by a fresh start belong to another job and do not hide the found ones.
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let seed = ["train.seed=9"];
    assert_eq!(
        submit_as(&mut state, &seed, |one| one.fresh = true),
        queued(0)
    );
    start(&mut state, "a", false).unwrap();
    apply(&mut state, finish("a", 2, OutcomeKind::Failed)).unwrap();
    let answer = submit_as(&mut state, &seed, |one| one.found = found(&seed, &[90]));
    assert_eq!(answer, queued(90));
    // Checkpoints in the replicated state take precedence.
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let answer = submit_as(&mut state, &[], |one| one.found = found(&[], &[90]));
    assert_eq!(answer, queued(40));
}

/// Marks a submission as a log entry of the first released build.
fn first_rules(one: &mut Submission) {
    one.rules = 0;
}

#[test]
fn log_written_under_the_first_rules_replays_to_the_same_state() {
    // The log contains a refused submission, followed by the fresh start that the refusal
    // suggested.
    let mut state = stopped_job(&[], OutcomeKind::Interrupted);
    let refusal = submit_as(&mut state, &[LOWER], first_rules).unwrap_err();
    let other = matches!(refusal, Refusal::OtherIdentity { .. });
    assert!(other, "{refusal}");
    let fresh = submit_as(&mut state, &[LOWER], |one| {
        (one.fresh, one.rules) = (true, 0);
    });
    assert_eq!(fresh, queued(0));
    start(&mut state, "a", true).unwrap();
    commit(&mut state, 20);
    apply(&mut state, finish("a", 2, OutcomeKind::Completed)).unwrap();
    let known = &state.jobs[&job("a")];
    let manifests = known.manifests.iter();
    let steps: Vec<_> = manifests.map(|one| (one.history, one.step)).collect();
    assert_eq!(steps, [(History(2), Step(20))]);
    assert_eq!((&known.aside, &known.ran_with), (&None, &None));

    // Under those rules, fewer steps are a different stop condition and start another run.
    let shorter = submit_as(&mut state, &[LOWER, "train.steps=10"], first_rules);
    assert_eq!(shorter, queued(20));
    let known = &state.jobs[&job("a")];
    assert_eq!((known.history, known.num_submissions), (History(3), 3));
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
    let by = |owner: &str| {
        let mut spec = spec("a", &[]);
        owner.clone_into(&mut spec.owner);
        let submission = Submission {
            alone: true,
            rules: crate::command::RULES,
            ..Submission::default()
        };
        let spec = Some(Box::new(spec));
        Command::Submit { submission, spec }
    };
    let mut state = ClusterState::default();
    apply(&mut state, by("ann")).unwrap();
    start(&mut state, "a", true).unwrap();
    let running = Ok(Effect::AlreadyRunning { job: job("a") });
    assert_eq!(apply(&mut state, by("ben")), running);
    assert_eq!(state.jobs[&job("a")].spec.owner, "ann");
    apply(&mut state, finish("a", 1, OutcomeKind::Interrupted)).unwrap();
    assert_eq!(apply(&mut state, by("ben")), queued(0));
    assert_eq!(state.jobs[&job("a")].spec.owner, "ben");
}
