//! Tests of the placement of checkpoint files.

use std::sync::Arc;

use super::*;
use crate::command::{OutcomeKind, StampedCommand};
use crate::ids::{Generation, History, Step};
use crate::retirement::Commits;
use crate::state::{Branch, BranchRecord, ClusterState};
use crate::testing;

const FILE: &str = "step-00000100-params";
const FOLDER: FolderId = FolderId(0x0a);

/// Returns a job whose checkpoint of step 100 has one file, with these recorded holders.
fn job(holders: &[&str]) -> Job {
    let mut state = ClusterState::default();
    let submitted = state.apply(StampedCommand {
        stamp_ms: 0,
        request: None,
        actor: None,
        command: testing::submit("j", &[]),
    });
    submitted.unwrap();
    let mut job = Arc::unwrap_or_clone(state.jobs.pop_first().unwrap().1);
    let mut manifest = testing::manifest(History(1), Generation(1), 100);
    manifest.folder = format!("/checkpoints/j-{FOLDER}");
    manifest.files.push(FileRef {
        name: FILE.to_owned(),
        holders: holders.iter().map(ToString::to_string).collect(),
        ..FileRef::default()
    });
    job.manifests.push(manifest);
    job
}

fn holder(name: &str, machine: &str, files: &[&str]) -> Holder {
    Holder {
        name: name.to_owned(),
        machine: machine.to_owned(),
        files: files.iter().map(ToString::to_string).collect(),
        accepts_copies: true,
        ..Holder::default()
    }
}

fn temporary(name: &str, files: &[&str]) -> Holder {
    Holder {
        is_temporary: true,
        ..holder(name, name, files)
    }
}

/// Returns the destination of the file's next copy, and the holders to record.
fn summary(job: &Job, holders: &[Holder]) -> (String, String) {
    let mut holders = holders.to_vec();
    holders.sort_by(|a, b| a.name.cmp(&b.name));
    let mut plan = plan(job, FOLDER, &holders);
    let destination = plan.copies.pop().unwrap_or_default().1;
    let recorded = plan.holders.remove(FILE).unwrap_or_default();
    (destination, recorded.join(" "))
}

#[test]
fn lost_copy_is_replaced_before_its_holder_is_forgotten() {
    let job = job(&["a", "b"]);
    let a = holder("a", "a/", &[FILE]);
    let b = holder("b", "b/", &[FILE]);
    let empty = holder("c", "c/", &[]);
    let full = holder("c", "c/", &[FILE]);
    assert_eq!(
        plan(&job, FOLDER, &[a.clone(), b, full.clone()]),
        Plan::default()
    );
    assert_eq!(summary(&job, &[a.clone(), empty]), ("c".into(), "".into()));
    assert_eq!(summary(&job, &[a.clone(), full]), ("".into(), "a c".into()));
    let replaced = holder("b", "b/", &[]);
    assert_eq!(summary(&job, &[a, replaced]), ("b".into(), "a".into()));
}

#[test]
fn copy_goes_to_another_host_and_to_the_coordinators_only_if_necessary() {
    let job = job(&["a"]);
    let mut holders = vec![
        holder("a", "one/1", &[FILE]),
        holder("same-machine", "one/1", &[FILE]),
        holder("same-host", "one/2", &[]),
        holder(COORDINATORS, "two/1", &[]),
        holder("other-host", "three/1", &[]),
    ];
    for expected in ["other-host", COORDINATORS, "same-host", ""] {
        assert_eq!(summary(&job, &holders).0, expected);
        holders.pop();
    }
}

#[test]
fn files_of_leaving_workers_are_copied_elsewhere() {
    let leaving = |name| Holder {
        is_leaving: true,
        ..holder(name, name, &[FILE])
    };
    let holders = [leaving("a"), leaving("b"), holder(COORDINATORS, "c", &[])];
    let expected = (COORDINATORS.to_owned(), String::new());
    assert_eq!(summary(&job(&["a", "b"]), &holders), expected);
}

#[test]
fn third_copy_is_removed_once_the_job_has_ended() {
    let mut job = job(&["b", "c"]);
    job.end(testing::outcome(OutcomeKind::Completed, 100));
    let holders = ["a", "b", "c"].map(|name| holder(name, name, &[FILE]));
    assert_eq!(
        plan(&job, FOLDER, &holders).removals,
        [(FILE.into(), "a".into())]
    );
    assert_eq!(plan(&job, FOLDER, &holders[..2]).removals, []);
}

#[test]
fn copy_on_the_coordinators_returns_to_a_worker() {
    let mut job = job(&[COORDINATORS, "a"]);
    job.end(testing::outcome(OutcomeKind::Completed, 100));
    let with = |b: Holder| {
        let coordinators = holder(COORDINATORS, "c/", &[FILE]);
        summary(&job, &[coordinators, holder("a", "a/1", &[FILE]), b])
    };
    assert_eq!(with(holder("b", "b/", &[])), ("b".into(), "".into()));
    assert_eq!(with(holder("b", "b/", &[FILE])), ("".into(), "a b".into()));
    // A container on the same host is no better than the coordinators.
    assert_eq!(with(holder("b", "a/2", &[FILE])), ("".into(), "".into()));
    assert!(needs_coordinators(&job.manifests[0].files[0]));
    assert!(!needs_coordinators(
        &self::job(&["a", "b"]).manifests[0].files[0]
    ));
}

/// Returns the name of the record of one checkpoint.
fn record(history: u64, step: u64) -> String {
    let manifest = testing::manifest(History(history), Generation(1), step);
    format!("{}-content", RecordName::of(&[manifest]).unwrap())
}

/// Cleans up a folder of a job that has committed the steps 50 and 100. The leader has observed the
/// arrival of the files of step 70 and later.
fn clean_up(job: &Job, id: FolderId, files: &[&str]) -> Cleanup {
    let commit = |step| {
        let manifest = testing::manifest(History(1), Generation(1), step);
        (History(1), Step(step), manifest.hash())
    };
    let commits: Commits = [50, 100].map(commit).into_iter().collect();
    let folder = StoreFolder {
        job,
        id,
        is_current: id == FOLDER,
        commits: &commits,
    };
    let files: BTreeSet<String> = files.iter().map(ToString::to_string).collect();
    let arrivals = files.iter().filter(|it| step_of(it) >= Some(Step(70)));
    folder.clean_up(&files, &arrivals.cloned().collect())
}

#[test]
fn holder_gets_the_new_record_and_loses_only_retired_files() {
    let old = "step-00000050-params";
    let failed = "step-00000070-params";
    let stray = "step-00000020-x";
    let files = [
        FILE,
        old,
        failed,
        stray,
        "step-00000150-params",
        &record(1, 50),
    ];
    let expected = Cleanup {
        needs_record: true,
        removals: vec![old.into(), failed.into(), record(1, 50)],
        unknown: vec![stray.into()],
    };
    assert_eq!(clean_up(&job(&["a"]), FOLDER, &files), expected);
    let settled = clean_up(&job(&["a"]), FOLDER, &[FILE, &record(1, 100)]);
    assert_eq!(settled, Cleanup::default());
}

#[test]
fn file_that_predates_the_leader_may_be_a_lost_commit_without_a_record() {
    let lost = "step-00000060-params";
    let cleanup = clean_up(&job(&["a"]), FOLDER, &[FILE, lost, &record(1, 50)]);
    assert_eq!(cleanup.removals, [record(1, 50)]);
    assert_eq!(cleanup.unknown, [lost]);
}

#[test]
fn record_of_one_checkpoint_stays_until_that_of_all_is_stored() {
    let mut job = job(&["a"]);
    let manifests = [50, 100].map(|step| testing::manifest(History(1), Generation(1), step));
    job.manifests.insert(0, manifests[0].clone());
    let complete = RecordName::of(&manifests).unwrap();
    assert!(Some(&complete) > RecordName::parse(&record(1, 100)).as_ref());
    let before = clean_up(&job, FOLDER, &[FILE, &record(1, 100)]);
    assert_eq!((before.needs_record, before.removals), (true, vec![]));
    let complete = format!("{complete}-content");
    let after = clean_up(&job, FOLDER, &[FILE, &record(1, 100), &complete]);
    assert_eq!(
        (after.needs_record, after.removals),
        (false, vec![record(1, 100)])
    );
}

#[test]
fn files_of_lost_commits_and_of_other_jobs_stay() {
    let mut job = job(&["a"]);
    job.end(testing::outcome(OutcomeKind::Cancelled, 100));
    let earlier = "step-00000080-params";
    let later = "step-00000900-params";
    for id in [FOLDER, FolderId(0x0b)] {
        let cleanup = clean_up(&job, id, &[earlier, later, &record(2, 80)]);
        assert_eq!(cleanup.removals, [""; 0]);
        assert_eq!(cleanup.unknown, [earlier, later]);
    }
}

#[test]
fn fresh_start_retires_the_files_that_the_replaced_checkpoints_list() {
    let mut job = job(&["a"]);
    let old = FolderId(0x0b);
    job.replaced_checkpoints = std::mem::take(&mut job.manifests);
    job.replaced_checkpoints[0].folder = format!("/checkpoints/j-{old}");
    let cleanup = clean_up(&job, old, &[FILE, "step-00000900-params", &record(1, 100)]);
    assert_eq!(cleanup.removals, [FILE, &record(1, 100)]);
    assert_eq!(cleanup.unknown, ["step-00000900-params"]);
}

#[test]
fn folder_is_shared_only_if_it_outlives_a_machine() {
    let view = |machine, id, is_on_network| FolderView {
        machine,
        id,
        is_on_network,
    };
    for (views, expected) in [
        (
            vec![view("a", "1", false), view("b", "1", false)],
            Sharing::Shared,
        ),
        (vec![view("a", "1", true)], Sharing::Shared),
        (
            vec![view("a", "1", false), view("a", "1", false)],
            Sharing::OneMachine,
        ),
        (
            vec![view("a", "1", true), view("b", "2", true)],
            Sharing::Private,
        ),
        (vec![view("a", "", false)], Sharing::Private),
    ] {
        assert_eq!(sharing(&views), Some(expected), "{views:?}");
    }
}

#[test]
fn abandoned_checkpoint_is_copied_only_off_its_last_holders() {
    let mut job = job(&["a", "b"]);
    job.branches.push(BranchRecord {
        branch: Branch {
            parent: None,
            step: Step(0),
            from_step: Step(0),
            history: History(1),
        },
        history: History(2),
        left_folder: Some(FOLDER),
        abandoned: std::mem::take(&mut job.manifests),
    });
    let mut holders = [holder("a", "a/", &[FILE]), holder("c", "c/", &[])];
    assert_eq!(plan(&job, FOLDER, &holders), Plan::default());
    holders[0].is_leaving = true;
    assert_eq!(summary(&job, &holders), ("c".into(), String::new()));
}

#[test]
fn copy_on_the_coordinators_is_never_traded_for_temporary_ones() {
    let mut job = job(&[COORDINATORS]);
    job.end(testing::outcome(OutcomeKind::Completed, 100));
    let coordinators = holder(COORDINATORS, "c/", &[FILE]);
    let empty = [
        coordinators.clone(),
        temporary("a", &[]),
        temporary("b", &[]),
    ];
    assert_eq!(summary(&job, &empty), ("".into(), "".into()));
    let full = [
        coordinators,
        temporary("a", &[FILE]),
        temporary("b", &[FILE]),
    ];
    assert_eq!(summary(&job, &full), ("".into(), "(coordinators) a".into()));
}

#[test]
fn file_on_two_temporary_machines_gets_a_lasting_copy() {
    let job = job(&["a", "b"]);
    let mut holders = vec![
        temporary("a", &[FILE]),
        temporary("b", &[FILE]),
        temporary("c", &[]),
        holder(COORDINATORS, "a", &[]),
        holder("lasting", "lasting", &[]),
    ];
    for expected in ["lasting", COORDINATORS, ""] {
        assert_eq!(summary(&job, &holders).0, expected);
        holders.pop();
    }
}

#[test]
fn temporary_machine_takes_the_second_copy_while_the_lasting_one_fails() {
    let coordinators = Holder {
        is_failing: true,
        ..holder(COORDINATORS, "c/", &[])
    };
    let holders = [coordinators, temporary("a", &[FILE]), temporary("b", &[])];
    let copies = plan(&job(&["a"]), FOLDER, &holders).copies;
    let destinations = Vec::from_iter(copies.iter().map(|(_, holder)| holder));
    assert_eq!(destinations, [COORDINATORS, "b"]);
}

#[test]
fn file_that_returns_is_no_longer_lost() {
    let holders = [holder("a", "a/", &[FILE])];
    assert_eq!(summary(&job(&[LOST]), &holders), ("".into(), "a".into()));
}
