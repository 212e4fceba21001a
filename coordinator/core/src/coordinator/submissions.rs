//! Converts a submitted job file into a `JobSpec`: the job's validated settings, with defaults
//! filled in. This step is called resolving. It depends on the model, which the coordinator knows
//! nothing about, so the `Options::resolve_job` callback does the work.
//!
//! The leader also counts the submissions in flight, which the limit on a user's jobs includes.

use muster_cluster::command::{Command, Submission};
use muster_cluster::job::{Error, JobSpec};

use super::Coordinator;

impl Coordinator {
    /// Remembers a proposal that adds a job to the queue, until it is applied or dropped.
    pub(super) fn track_submission(&mut self, proposal: u64, command: &Command) {
        if let Command::Submit {
            spec: Some(spec), ..
        } = command
            && self
                .state
                .jobs
                .get(&spec.name)
                .is_none_or(|job| job.has_ended())
        {
            let job = (proposal, spec.owner.clone());
            self.leader.proposed_jobs.insert(spec.name.clone(), job);
        }
    }

    /// Returns the `JobSpec` for a submission. Pass `spec` if the submission is already resolved.
    ///
    /// A job with the same name but different settings may already exist. In that case, the
    /// callback runs again and also receives the existing job's spec. The callback can then reuse
    /// settings that were inferred earlier, such as how to parse the data file. This lets an
    /// unchanged job file resume even if a newer build would infer different settings.
    ///
    /// The existing job is ignored if the user passed `--fresh`.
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
            .filter(|existing| existing.spec.table() != spec.table());
        match conflicting {
            Some(existing) => {
                let mut resolved = resolve_job(submission, Some(&existing.spec))?;
                // The service has replaced the names in the job file with stored ones.
                resolved.name = spec.name;
                resolved.queue.after = spec.queue.after;
                Ok(Box::new(resolved))
            }
            None => Ok(spec),
        }
    }
}
