//! Converts a submitted job file into a `JobSpec`: the job's validated settings, with defaults
//! filled in. This step is called resolving. It depends on the model, which the coordinator knows
//! nothing about, so the `Options::resolve_job` callback does the work.

use muster_cluster::command::Submission;
use muster_cluster::job::{Error, JobKind, JobSpec};
use muster_cluster::state::Job;

use super::Replicated;

/// Like [`resolve_submission`], for a submission that is not in the log yet. It becomes a
/// fresh start if it asks for other shards than a job that has nothing to resume.
pub(crate) fn resolve_proposal(
    replicated: &Replicated,
    submission: &mut Submission,
    spec: Option<Box<JobSpec>>,
) -> Result<Box<JobSpec>, Error> {
    let spec = match spec {
        Some(spec) => spec,
        None => Box::new((replicated.resolve_job)(submission, None)?),
    };
    if submission.branch.is_none() && submission.found.is_none() {
        let existing = replicated.job(&spec.name).filter(|_| !submission.fresh);
        if existing.is_none_or(|job| can_replace_shards(&job, &spec)) {
            require_default_shards(&spec)?;
            submission.fresh |= replicated.job(&spec.name).is_some();
        }
    }
    let spec = resolve_submission(replicated, submission, Some(spec))?;
    // A job must not adopt a checkpoint that it has rejected.
    let job = replicated.job(&spec.name);
    if job.is_some_and(|job| !job.manifests.is_empty()) {
        (submission.found).take_if(|it| replicated.has_committed(&spec.name, it));
    }
    Ok(spec)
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
pub(crate) fn resolve_submission(
    replicated: &Replicated,
    submission: &Submission,
    spec: Option<Box<JobSpec>>,
) -> Result<Box<JobSpec>, Error> {
    let resolve_job = &replicated.resolve_job;
    let spec = match spec {
        Some(spec) => spec,
        None => Box::new(resolve_job(submission, None)?),
    };
    let existing = (!submission.fresh).then(|| replicated.job(&spec.name));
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

/// Whether `spec` asks for other shards than a program's job that has ended without any state, as
/// one does that runs out of memory in its first step. See ADR 77.
fn can_replace_shards(job: &Job, spec: &JobSpec) -> bool {
    let has_shards = |spec: &JobSpec| matches!(spec.kind(), JobKind::Run | JobKind::Groups);
    let has_state =
        !job.manifests.is_empty() || job.previous_checkpoints.is_some() || !job.branches.is_empty();
    let is_different = if spec.has_auto_shards() {
        let recorded = job.spec.default_shards();
        spec.default_shards()
            .is_some_and(|requested| recorded != Some(requested))
    } else {
        spec.num_shards != job.spec.num_shards
    };
    let is_replaceable = job.has_ended() && !has_state && job.spec.owner == spec.owner;
    is_replaceable && has_shards(&job.spec) && has_shards(spec) && is_different
}

/// Refuses a new job whose number of shards would follow a number of ranks that it does not state.
fn require_default_shards(spec: &JobSpec) -> Result<(), Error> {
    if spec.has_auto_shards() && spec.default_shards().is_none() {
        let message = "a new job with train.auto_shards gets one shard for each rank; set \
             workers.max to the number of ranks, or if it is set, upgrade the muster command";
        return Err(Error::new("the submitted job", message));
    }
    Ok(())
}
