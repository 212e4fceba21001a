//! The two kinds of job file: that of a built-in model and that of a user's program. Each has its own
//! schema.

use std::path::Path;
use std::sync::Arc;

use muster_cluster::command::{ResolveJob, Submission};
use muster_cluster::job::keys::train::SKIP_STEPS;
use muster_cluster::job::{self, JobDraft, JobSpec, Override, Schema, Table};
use muster_program::jobs as programs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Model,
    Program,
}

impl Kind {
    /// Returns the kind of a job file with these top-level keys and sections.
    pub(crate) fn from_keys(top_level_keys: &[&str]) -> Self {
        if top_level_keys.contains(&"program") {
            Self::Program
        } else {
            Self::Model
        }
    }

    pub(crate) fn schema(self) -> &'static Schema {
        match self {
            Self::Model => muster_models::schema(),
            Self::Program => programs::schema(),
        }
    }

    /// Validates a parsed job file and fills in its defaults. `digest` is the hex digest of the
    /// data file, or empty if it is not known yet.
    pub(crate) fn resolve(
        self,
        draft: &JobDraft,
        base_dir: &Path,
        digest: &str,
    ) -> Result<JobSpec, job::Error> {
        match self {
            Self::Model => muster_models::check(draft, base_dir, digest),
            Self::Program => programs::check(draft, base_dir),
        }
    }
}

/// Returns the function that a coordinator calls to validate a submitted job of either kind and
/// fill in its defaults.
#[must_use]
pub fn resolver() -> ResolveJob {
    Arc::new(|submission, existing| {
        let spec = resolve(submission, existing)?;
        match with_earlier_skips(submission, &spec, existing)? {
            Some(submission) => resolve(&submission, existing),
            None => Ok(spec),
        }
    })
}

fn resolve(submission: &Submission, existing: Option<&JobSpec>) -> Result<JobSpec, job::Error> {
    let mut kind = Kind::Model;
    let schema_for = |keys: &[&str]| {
        kind = Kind::from_keys(keys);
        kind.schema()
    };
    let draft = JobDraft::parse_with(schema_for, &submission.draft, "the submitted job", "", &[])?;
    let spec = match kind {
        Kind::Model => muster_models::resolve_draft(&draft, submission, existing)?,
        Kind::Program => JobSpec {
            owner: submission.owner.clone(),
            ..programs::check(&draft, &submission.base_dir)?
        },
    };
    let spec = spec.with_inputs(&submission.inputs)?;
    let spec = spec.with_source(&submission.source)?;
    let spec = match earlier_table(submission, &spec, existing) {
        Some(earlier) => spec.continuing_kind(&earlier.source()),
        None => spec,
    };
    let spec = programs::with_default_shards(spec, &draft, existing);
    Ok(with_program_settings(spec, submission, existing))
}

/// Returns the settings of the job or the checkpoints that a submission resumes, if any.
fn earlier_table<'a>(
    submission: &'a Submission,
    spec: &JobSpec,
    existing: Option<&'a JobSpec>,
) -> Option<&'a Table> {
    if submission.fresh || submission.branch.is_some() {
        return None;
    }
    let found = submission.found.as_ref();
    let found = found.filter(|it| it.provenance.is_available_to(spec, &spec.owner));
    existing
        .map(JobSpec::table)
        .or(found.map(|it| &it.settings))
}

/// Gives a resumed program the number of shards, the seed and the precision that its job has
/// recorded. Imported checkpoints bring their own.
fn with_program_settings(
    spec: JobSpec,
    submission: &Submission,
    existing: Option<&JobSpec>,
) -> JobSpec {
    if !spec.is_program() {
        return spec;
    }
    if submission.branch.is_some() {
        // A rewind or a fork keeps the seed of its origin, even if that is the default.
        let seed = spec.program_seed().to_owned();
        return spec.with_program_seed(&seed);
    }
    let spec = match existing {
        Some(existing) => spec.continuing(existing.table()),
        // Replica groups start their programs too late to have a number recorded.
        None if spec.groups().is_some() => {
            spec.with_program_seed(job::program_settings::SEED_OF_SCRIPT)
        }
        None => spec,
    };
    if existing.is_none() || submission.fresh {
        let spec = programs::with_process_view_of_new_job(spec);
        return programs::with_precision_of_new_job(spec);
    }
    spec
}

/// Adds the skipped steps that a resumed job had, if any. Its original command does not name those
/// of a rewind.
fn with_earlier_skips(
    submission: &Submission,
    spec: &JobSpec,
    existing: Option<&JobSpec>,
) -> Result<Option<Submission>, job::Error> {
    let earlier = earlier_table(submission, spec, existing).filter(|_| !spec.is_script());
    let Some(Ok(mut ranges)) = earlier.map(|it| it.strings(SKIP_STEPS)) else {
        return Ok(None);
    };
    let mut added = spec.table().strings(SKIP_STEPS).unwrap_or_default();
    added.retain(|range| !ranges.contains(range));
    ranges.extend(added);
    let schema = if spec.is_program() {
        Kind::Program.schema()
    } else {
        Kind::Model.schema()
    };
    let overrides = [Override::parse(&format!("{SKIP_STEPS}={ranges:?}"))?];
    let draft = JobDraft::parse(
        schema,
        &submission.draft,
        "the submitted job",
        "",
        &overrides,
    )?;
    Ok(Some(Submission {
        draft: draft.to_toml(schema),
        ..submission.clone()
    }))
}
