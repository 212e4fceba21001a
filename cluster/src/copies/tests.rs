//! Tests of the placement of checkpoint files.

use std::sync::Arc;

use super::*;
use crate::command::{OutcomeKind, StampedCommand};
use crate::ids::{Generation, History};
use crate::state::ClusterState;
use crate::testing;

const FILE: &str = "step-00000100-params";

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
        is_leaving: false,
    }
}

/// Returns the destination of the file's next copy, and the holders to record.
fn summary(job: &Job, holders: &[Holder]) -> (String, String) {
    let mut holders = holders.to_vec();
    holders.sort_by(|a, b| a.name.cmp(&b.name));
    let mut plan = plan(job, &holders);
    let destination = plan.copies.pop().unwrap_or_default().1;
    let recorded = plan.holders.remove(FILE).unwrap_or_default();
    (destination, recorded.join(" "))
}

#[test]
fn lost_copy_is_replaced_before_its_holder_is_forgotten() {
    let job = job(&["a", "b"]);
    let (a, b) = (holder("a", "a/", &[FILE]), holder("b", "b/", &[FILE]));
    let (empty, full) = (holder("c", "c/", &[]), holder("c", "c/", &[FILE]));
    assert_eq!(plan(&job, &[a.clone(), b, full.clone()]), Plan::default());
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
    assert_eq!(plan(&job, &holders).removals, [(FILE.into(), "a".into())]);
    assert_eq!(plan(&job, &holders[..2]).removals, []);
}

#[test]
fn only_files_that_cannot_be_committed_anymore_are_retired() {
    let mut job = job(&["a"]);
    let files = ["step-00000050-params", FILE, "step-00000150-params"];
    assert_eq!(files.map(|it| is_retired(&job, it)), [true, false, false]);
    job.end(testing::outcome(OutcomeKind::Cancelled, 100));
    assert_eq!(files.map(|it| is_retired(&job, it)), [true, false, true]);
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
