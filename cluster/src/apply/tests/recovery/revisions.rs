//! Tests of the record of which revision trained which steps.

use super::*;
use crate::job::source::{CODE, Source};

impl Cluster {
    /// Submits the job with the code `digest`, after it has stopped.
    fn edit(&mut self, digest: &str, is_fresh: bool) {
        self.cancel();
        let mut command = submit_with("a", ALICE, |it| {
            it.new_id = Some(SECOND);
            it.fresh = is_fresh;
        });
        if let Command::Submit {
            spec: Some(spec), ..
        } = &mut command
        {
            **spec = spec.clone().with_source(&code(digest)).unwrap();
        }
        self.apply(command).unwrap();
    }

    /// Returns the number of steps before each revision, and its code.
    fn revisions(&self) -> Vec<(u64, &str)> {
        let revisions = self.job().revisions.iter();
        revisions
            .map(|it| (it.from_step.0, it.spec.code_id().unwrap_or("none")))
            .collect()
    }
}

fn code(digest: &str) -> Source {
    Source::from([(CODE.to_owned(), digest.to_owned())])
}

#[test]
fn revision_is_recorded_only_when_it_trains_a_step() {
    let mut cluster = Cluster::with_checkpoint();
    cluster.edit("idle", false);
    assert_eq!(cluster.revisions(), [(0, "none")]);
    assert_eq!(
        cluster.job().settings_with_source().source_value(CODE),
        None
    );
    for step in [200, 300] {
        cluster.edit("second", false);
        cluster.commit(step);
    }
    cluster.edit("third", true);
    assert_eq!(cluster.revisions(), [(0, "none"), (100, "second")]);
    cluster.commit(50);
    assert_eq!(cluster.revisions(), [(0, "third")]);
}

#[test]
fn adopted_checkpoint_brings_the_revision_that_the_log_has_lost() {
    for (folder, expected) in [
        (FIRST, &[(0, "none"), (100, "lost")][..]),
        (SECOND, &[(0, "lost")]),
    ] {
        let mut cluster = Cluster::with_checkpoint();
        let mut lost = found(ALICE, folder, 900);
        lost.settings = lost.settings.with_source(&code("lost"));
        cluster.adopt(lost).unwrap();
        assert_eq!(cluster.revisions(), expected);
    }
}
