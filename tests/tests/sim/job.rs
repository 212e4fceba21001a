//! Simulated jobs. They contain only what the control plane needs, and nothing for a rank to train.
//! A submission carries the job text, which coordinators parse with [`resolver`].

use std::sync::{Arc, LazyLock};

use muster_cluster::command::{ResolveJob, SUBMISSION_RULES_VERSION, Submission};
use muster_cluster::job::spec::{StopSpec, sections, top_level};
use muster_cluster::job::{Affects, Error, JobDraft, JobSpec, Key, Kind, Schema, Section, keys};

/// Padding for the job's resolved settings. It determines a job's size in the log and in snapshots.
/// Log length triggers snapshots, so the regression seeds reproduce their scenarios only at this
/// size.
const PADDING_BYTES: usize = 340;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let train = Section {
        name: "train",
        keys: vec![
            Key::integer("logical_shards", 1, 64, "8"),
            Key::integer("steps", 1, 1000, "70").affects(Affects::StopOrReports),
            Key::integer("patience", 1, 1000, "1").optional(),
        ],
        choice: None,
    };
    let program = Section {
        name: "program",
        keys: vec![
            Key::integer("group_size", 1, 64, "2").optional(),
            Key::of("shadows", Kind::Flag, "true").optional(),
            Key::of("elastic_group", Kind::Flag, "false").optional(),
        ],
        choice: None,
    };
    Schema {
        sections: [top_level(), train, program]
            .into_iter()
            .chain(sections())
            .collect(),
    }
});

/// Builds the submission that a client sends for a job text.
pub(crate) fn submission(text: &str) -> Submission {
    Submission {
        draft: text.to_owned(),
        base_dir: "/jobs".into(),
        rules_version: SUBMISSION_RULES_VERSION,
        ..Submission::default()
    }
}

/// Returns the function that resolves a submission into a job spec.
pub(crate) fn resolver() -> ResolveJob {
    Arc::new(resolve_spec)
}

fn resolve_spec(submission: &Submission, _known: Option<&JobSpec>) -> Result<JobSpec, Error> {
    let draft = JobDraft::parse(&SCHEMA, &submission.draft, "the job", "", &[])?;
    let mut resolved = draft.resolve(&SCHEMA, &submission.base_dir);
    let table = &mut resolved.table;
    let to_job_error = |error| Error::new("the job", error);
    let num_shards = table
        .value(keys::train::LOGICAL_SHARDS)
        .map_err(to_job_error)?;
    let stop = StopSpec::from_table(table).map_err(to_job_error)?;
    table.set("work", "x".repeat(PADDING_BYTES), Affects::Nothing);
    Ok(JobSpec {
        owner: submission.owner.clone(),
        ..JobSpec::new(resolved, num_shards, stop, "simulated".to_owned())?
    })
}
