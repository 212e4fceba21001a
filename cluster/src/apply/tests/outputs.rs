//! Tests of jobs that end only once their outputs are stored.

use super::*;
use crate::ids::{FolderId, WorkerName};
use crate::state::{FileRef, OutputsRecord, StoredOutputs, WorkFolderState, WorkerOutputs};

const PROGRAM: [&str; 2] = ["program.command=sh", "input.program.folder=0"];
const FOLDER: FolderId = FolderId(0x0a);

fn submit_program(name: &str, settings: &[&str]) -> Command {
    crate::testing::submit(name, &[&PROGRAM, settings].concat())
}

/// Returns a state in which the program of job `a` has ended, and job `b` waits for that job.
fn after_program(submission: Command, kind: OutcomeKind) -> ClusterState {
    let mut state = ClusterState::default();
    apply(&mut state, submission).unwrap();
    apply(&mut state, crate::testing::submit("b", &["after_any=a"])).unwrap();
    start(&mut state, "a", false).unwrap();
    apply(&mut state, finish("a", 1, kind)).unwrap();
    state
}

fn record(generation: u64, stored: Vec<StoredOutputs>) -> Command {
    let generation = Generation(generation);
    Command::RecordOutputs {
        job: job("a"),
        record: OutputsRecord { generation, stored },
    }
}

fn archive(worker: &str, generation: u64, problem: &str) -> StoredOutputs {
    StoredOutputs {
        worker: worker.to_owned(),
        folder: format!("/checkpoints/a-{FOLDER}"),
        file: Some(FileRef {
            name: format!("outputs-g{generation}-0.tar"),
            ..FileRef::default()
        }),
        problem: problem.to_owned(),
        ..StoredOutputs::default()
    }
}

fn cancel() -> Command {
    Command::Stop {
        job: job("a"),
        reason: StopReason::Cancelled,
    }
}

/// Returns the state of job `a`, and whether `b` still waits for it.
fn summary(state: &ClusterState) -> (&'static str, bool) {
    let is_awaited = !state.jobs[&job("b")].queue.pending.is_empty();
    (state.jobs[&job("a")].phase.as_str(), is_awaited)
}

#[test]
fn state_and_dependents_wait_for_the_record() {
    for (kind, meanwhile) in [
        (OutcomeKind::Completed, "running"),
        (OutcomeKind::Failed, "running"),
        (OutcomeKind::Cancelled, "stopping"),
        (OutcomeKind::Interrupted, "stopping"),
    ] {
        let mut state = after_program(submit_program("a", &[]), kind);
        assert_eq!(summary(&state), (meanwhile, true));
        assert!(state.busy_slots().is_empty());
        apply(&mut state, record(0, Vec::new())).unwrap();
        assert_eq!(summary(&state), (meanwhile, true));
        let failure = record(1, vec![archive("w1", 1, "no space")]);
        let effect = apply(&mut state, failure.clone());
        assert_eq!(effect, Ok(Effect::Finished { job: job("a") }));
        assert_eq!(summary(&state), (kind.as_str(), false));
        assert_eq!(apply(&mut state, failure), Ok(Effect::Registered));
    }
}

#[test]
fn earlier_rules_local_runs_and_built_in_models_do_not_wait() {
    for submission in [
        submit_with("a", &PROGRAM, |it| it.rules_version = 4),
        submit_with("a", &PROGRAM, |it| it.has_no_processes = true),
        crate::testing::submit("a", &["input.data.source=0"]),
    ] {
        let mut state = after_program(submission, OutcomeKind::Completed);
        assert_eq!(summary(&state), ("completed", false));
        let effect = apply(&mut state, record(1, Vec::new()));
        assert_eq!(effect, Ok(Effect::Registered));
    }
}

#[test]
fn no_command_replaces_the_outcome_of_a_job_that_is_storing() {
    let mut state = after_program(submit_program("a", &[]), OutcomeKind::Completed);
    apply(&mut state, cancel()).unwrap();
    let again = apply(&mut state, submit_program("a", &[]));
    assert_eq!(again, Ok(Effect::AlreadyRunning { job: job("a") }));
    apply(&mut state, submit_with("a", &PROGRAM, |it| it.fresh = true)).unwrap_err();
    apply(&mut state, finish("a", 1, OutcomeKind::Failed)).unwrap_err();
    start(&mut state, "a", false).unwrap_err();
    apply(&mut state, record(1, Vec::new())).unwrap();
    assert_eq!(summary(&state), ("completed", false));
}

#[test]
fn job_on_a_single_machine_ends_once_and_stores_afterwards() {
    let mut state = after_program(submit_program("a", &[]), OutcomeKind::Completed);
    let end = |generation| Command::EndBeforeStoring {
        job: job("a"),
        generation: Generation(generation),
    };
    assert_eq!(apply(&mut state, end(0)), Ok(Effect::Registered));
    let effect = apply(&mut state, end(1));
    assert_eq!(effect, Ok(Effect::Finished { job: job("a") }));
    assert_eq!(summary(&state), ("completed", false));
    assert!(state.jobs[&job("a")].is_storing_outputs());
    for command in [end(1), record(1, Vec::new())] {
        assert_eq!(apply(&mut state, command), Ok(Effect::Registered));
    }
    assert!(!state.jobs[&job("a")].is_storing_outputs());
}

#[test]
fn suspended_job_stores_its_outputs_when_it_is_cancelled() {
    let mut state = ClusterState::default();
    apply(&mut state, submit_program("a", &[])).unwrap();
    apply(&mut state, crate::testing::submit("b", &["after_any=a"])).unwrap();
    start(&mut state, "a", false).unwrap();
    state.job_mut(&job("a")).unwrap().requeue(0);
    apply(&mut state, cancel()).unwrap();
    assert_eq!(summary(&state), ("stopping", true));
    apply(&mut state, record(1, Vec::new())).unwrap();
    assert_eq!(summary(&state), ("cancelled", false));
}

#[test]
fn work_folder_is_safe_only_with_a_complete_archive_of_its_last_world() {
    let mut state = ClusterState::default();
    apply(&mut state, submit_program("a", &[])).unwrap();
    let start_on = |state: &mut ClusterState, name: &str| {
        let mut world = world(find_job(state, "a"), 0, 0, 0);
        world.ranks[0].location = location(name);
        apply(state, start_world("a", world, true)).unwrap();
    };
    let check = |state: &ClusterState, expected: WorkFolderState<'_>| {
        let job = &state.jobs[&job("a")];
        assert_eq!(job.work_folder_state(FOLDER, &worker("w1")), expected);
    };
    check(&state, WorkFolderState::Safe);
    start_on(&mut state, "w1");
    check(&state, WorkFolderState::InUse);
    start_on(&mut state, "w2");
    check(&state, WorkFolderState::Due);
    apply(&mut state, record(1, vec![archive("w1", 1, "")])).unwrap();
    check(&state, WorkFolderState::Safe);

    start_on(&mut state, "w1");
    start_on(&mut state, "w2");
    apply(&mut state, record(3, Vec::new())).unwrap();
    check(&state, WorkFolderState::Unrecorded);
    let partial = archive("w1", 5, "too large");
    start_on(&mut state, "w1");
    start_on(&mut state, "w2");
    apply(&mut state, record(5, vec![partial.clone()])).unwrap();
    check(&state, WorkFolderState::Unstored(&partial));
}

/// A script that runs on the workers that a test names, and whose workers store their files.
struct Script(ClusterState);

impl Script {
    fn new() -> Self {
        let mut state = ClusterState::default();
        apply(&mut state, submit_program("a", &["program.restarts=9"])).unwrap();
        Self(state)
    }

    fn job(&self) -> &Job {
        &self.0.jobs[&job("a")]
    }

    fn start(&mut self, workers: &str) {
        let mut world = world(Some(self.job()), 0, 0, 0);
        let names = Vec::from_iter(workers.split(' '));
        let shards = crate::tree::split_evenly(8, names.len() as u32).unwrap();
        let ranks = names
            .into_iter()
            .zip(shards)
            .zip(world.ranks[0].process.0..);
        let ranks = ranks.map(|((name, shards), id)| placement(ProcessId(id), name, shards));
        world.ranks = ranks.collect();
        apply(&mut self.0, start_world("a", world, true)).unwrap();
    }

    /// Returns the record of a directory that has run in `last_world`, with a copy on `holder`.
    fn record(&self, name: &str, last_world: u64, holder: &str) -> WorkerOutputs {
        let generation = self
            .job()
            .last_ended_generation()
            .max(Generation(last_world));
        let mut stored = archive(name, generation.0, "");
        let file = stored.file.as_mut().unwrap();
        file.name += name;
        file.holders = vec![holder.to_owned()];
        stored.last_world = Some(Generation(last_world));
        WorkerOutputs {
            generation,
            stored: Some(stored),
            ..WorkerOutputs::default()
        }
    }

    fn commit(&mut self, record: WorkerOutputs) {
        let record = Box::new(record);
        let job = job("a");
        apply(&mut self.0, Command::RecordWorkerOutputs { job, record }).unwrap();
    }

    fn store(&mut self, name: &str, last_world: u64) {
        self.commit(self.record(name, last_world, "other"));
    }

    fn due(&self) -> String {
        let due = self.job().workers_with_due_outputs().into_iter();
        Vec::from_iter(due.map(WorkerName::as_str)).join(" ")
    }

    /// Describes the archives for a worker, with the highest precedence first, and its losses.
    fn files_for(&self, name: &str) -> String {
        let found = self.job().current_move(FOLDER, |_| true).unwrap();
        let outputs = found.outputs_for(&worker(name));
        let archives = outputs.archives.iter().rev();
        let archives = archives.map(|it| format!("{}{}", it.worker, it.last_world.unwrap().0));
        let losses = outputs.problems.iter();
        let losses = losses.map(|it| format!("lost {}", it.split(',').next().unwrap()));
        Vec::from_iter(archives.chain(losses)).join(" ")
    }
}

#[test]
fn each_rank_gets_its_own_files_first_whatever_its_peers_do() {
    let mut script = Script::new();
    script.start("a b");
    script.store("b", 1);
    script.start("c d");
    assert_eq!(script.due(), "a");
    script.store("a", 1);
    assert_eq!(
        [script.files_for("c"), script.files_for("d")],
        ["a1 b1", "b1 a1"]
    );

    // The survivor gives up its number, and its peer is lost.
    script.start("d");
    assert_eq!(script.due(), "c d");
    script.store("d", 2);
    assert_eq!(script.files_for("d"), "a1 d2 lost on c");
}

#[test]
fn world_that_never_started_hides_neither_files_nor_a_loss() {
    let mut script = Script::new();
    script.start("a");
    script.start("b");
    script.store("a", 1);
    script.start("a");
    script.start("c");
    script.store("a", 1);
    assert_eq!(script.files_for("c"), "a1 lost on b");
}

#[test]
fn archive_is_superseded_only_by_one_that_outlives_its_worker() {
    for (holder, num_archives) in [("b", 2), ("other", 1)] {
        let mut script = Script::new();
        script.start("a");
        script.start("b");
        script.store("a", 1);
        let mut record = script.record("b", 2, holder);
        let absorbed = [(0, Generation(1))].into();
        record.superseded =
            (script.job()).superseded_outputs(record.stored.as_ref().unwrap(), &absorbed);
        script.commit(record);
        assert_eq!(script.job().outputs.files().count(), num_archives);
        let state = script.job().work_folder_state(FOLDER, &worker("a"));
        assert_eq!(state, WorkFolderState::Safe);
    }
}

#[test]
fn archive_that_needs_a_retired_part_is_stored_again() {
    let mut script = Script::new();
    script.start("a");
    script.start("b");
    let mut record = script.record("a", 1, "other");
    record.reused.push("retired".to_owned());
    script.commit(record);
    assert_eq!(script.due(), "a");
}
