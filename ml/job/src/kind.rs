//! The two kinds of job: a built-in model or a user's program. Each has its own schema.

use std::path::Path;
use std::sync::Arc;

use muster_cluster::command::ResolveJob;
use muster_cluster::job::{self, JobDraft, JobSpec, Schema};
use muster_program::jobs as programs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Model,
    Program,
}

impl Kind {
    /// Returns the kind of a job file with these top-level keys and sections.
    pub(crate) fn from_keys(top_level_keys: &[&str]) -> Self {
        match top_level_keys.contains(&"program") {
            true => Self::Program,
            false => Self::Model,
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
        let spec = match programs::is_program(&submission.draft) {
            true => programs::resolve_job(submission),
            false => muster_models::resolve_job(submission, existing),
        };
        spec?.with_inputs(&submission.inputs)
    })
}
