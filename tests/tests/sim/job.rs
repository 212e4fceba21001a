//! The jobs of both simulations: what the control plane has to know of them, and nothing that any rank would
//! learn. A submission is their text, and [`understand`] is what a coordinator is given to read it.

use std::sync::{Arc, LazyLock};

use muster_cluster::command::{RULES, Submission, Understand};
use muster_cluster::job::spec::{StopSpec, sections, top};
use muster_cluster::job::{Decides, Error, JobDraft, JobSpec, Key, Schema, Section};

/// So many bytes in the table of a job make it as long in the log and in snapshots as one of commit 1d10ca6 was,
/// for which most of the seeds were found: coordinators take snapshots by the length of their logs.
const NUM_BYTES: usize = 340;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let train = Section {
        name: "train",
        keys: vec![
            Key::whole("logical_shards", 1, 64, "8"),
            Key::whole("steps", 1, 1000, "70").decides(Decides::Course),
            Key::whole("patience", 1, 1000, "1").or_nothing(),
        ],
        choice: None,
    };
    Schema {
        sections: [top(), train].into_iter().chain(sections()).collect(),
    }
});

/// A job as a client submits it.
pub(crate) fn submission(text: &str) -> Submission {
    Submission {
        draft: text.to_owned(),
        base_dir: "/jobs".into(),
        rules: RULES,
        ..Submission::default()
    }
}

/// The function that understands such a submission.
pub(crate) fn understand() -> Understand {
    Arc::new(spec_of)
}

fn spec_of(submission: &Submission, _known: Option<&JobSpec>) -> Result<JobSpec, Error> {
    let draft = JobDraft::parse(&SCHEMA, &submission.draft, "the job", "", &[])?;
    let mut resolved = draft.resolve(&SCHEMA, &submission.base_dir);
    let table = &mut resolved.table;
    let read = |error| Error::new("the job", error);
    let (num_shards, stop) = (
        table.value("train.logical_shards").map_err(read)?,
        StopSpec::of(table).map_err(read)?,
    );
    table.set("work", "x".repeat(NUM_BYTES), Decides::Nothing);
    JobSpec::new(resolved, num_shards, stop, "simulated".to_owned())
}
