//! Resolves a submission into a job spec. The coordinator has no knowledge of models, so it calls
//! the function in its options.

use muster_cluster::command::Submission;
use muster_cluster::job::{Error, JobSpec};

use super::Coordinator;

impl Coordinator {
    /// Resolves a submission, or reuses `spec` if it is already resolved. If a different job exists
    /// under the same name, the submission is resolved against that job, so that the same job file
    /// keeps the meaning it had when that job started. A fresh start ignores the existing job.
    ///
    /// # Errors
    /// Returns a user-facing error if the submission is invalid.
    pub(super) fn resolve_submission(
        &self,
        submission: &Submission,
        spec: Option<Box<JobSpec>>,
    ) -> Result<Box<JobSpec>, Error> {
        let resolve_job = &self.options.resolve_job;
        let spec = match spec {
            Some(spec) => spec,
            None => Box::new(resolve_job(submission, None)?),
        };
        let existing = (!submission.fresh).then(|| self.job(&spec.name));
        let conflicting = existing
            .flatten()
            .filter(|existing| existing.spec.work.table != spec.work.table);
        match conflicting {
            Some(existing) => resolve_job(submission, Some(&existing.spec)).map(Box::new),
            None => Ok(spec),
        }
    }
}
