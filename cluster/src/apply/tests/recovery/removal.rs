//! Tests of which folders go with a job, and of the removals that are refused.

use std::collections::BTreeSet;

use super::*;
use crate::command::{QueueCommand, RemovalCommand};
use crate::state::JobFiles;

impl Cluster {
    fn files(&self) -> JobFiles {
        let job = self.job();
        let ids = self.job().ids.unwrap();
        JobFiles {
            job: job.spec.name.clone(),
            id: ids.job,
            owner: job.spec.owner.clone(),
            submitted_ms: job.submitted_ms,
            folders: job.own_folders(ids.folder),
            inputs: BTreeSet::new(),
            inputs_used_ms: 0,
            newest_process: job.newest_process.0,
            machines: ["w".to_owned()].into(),
            progress: None,
        }
    }

    /// Returns the reason why the removal is refused, or an empty text.
    fn remove(&mut self, files: JobFiles, is_retention: bool) -> String {
        let jobs = vec![files];
        let command = QueueCommand::Remove(RemovalCommand::Jobs { jobs, is_retention });
        let refusal = self.apply(Command::Queue(command)).err();
        refusal.map(|it| it.to_string()).unwrap_or_default()
    }
}

#[test]
fn job_owns_its_earlier_folders_but_not_those_of_other_jobs() {
    let both = ["a-01010101", "a-02020202"];
    for (settings, expected) in [(ALICE, &both[..]), (&["user=bob"], &both[1..])] {
        let mut cluster = Cluster::with_checkpoint();
        cluster.start_over(settings);
        cluster.commit(10);
        assert_eq!(Vec::from_iter(cluster.files().folder_names()), expected);
    }
    let mut cluster = Cluster::default();
    cluster.submit(ALICE, SECOND, Some(found(ALICE, FIRST, 900)));
    assert_eq!(Vec::from_iter(cluster.files().folder_names()), both[1..]);
}

#[test]
fn removal_is_checked_again_when_it_is_applied() {
    let mut cluster = Cluster::with_checkpoint();
    let files = cluster.files();
    assert!(
        cluster
            .remove(files.clone(), false)
            .contains("has not ended")
    );
    cluster.cancel();
    assert!(cluster.remove(files.clone(), true).contains("retention"));
    for (id, submitted_ms) in [(SECOND, files.submitted_ms), (FIRST, 1)] {
        let other = JobFiles {
            id,
            submitted_ms,
            ..files.clone()
        };
        assert!(cluster.remove(other, false).contains("submitted again"));
    }
    let takeover = submit_with("b", ALICE, |it| {
        it.found = Some(Box::new(found(ALICE, FIRST, 100)));
    });
    cluster.apply(takeover).unwrap();
    assert!(cluster.remove(files, false).contains("another job needs"));
    assert!(cluster.0.deletions.is_empty() && cluster.job().has_ended());
}

#[test]
fn new_job_does_not_resume_from_checkpoints_that_await_deletion() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.cancel();
    let files = cluster.files();
    assert_eq!(cluster.remove(files.clone(), false), "");
    assert_eq!(
        cluster.submit(ALICE, SECOND, Some(found(ALICE, FIRST, 100))),
        0
    );
    let machine = "w".to_owned();
    let keys = vec![files.key()];
    let deleted = QueueCommand::Remove(RemovalCommand::Deleted { machine, keys });
    cluster.apply(Command::Queue(deleted)).unwrap();
    assert!(cluster.0.deletions.is_empty());
}
