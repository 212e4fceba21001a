//! Measures whether a change affects training, by recomputing a few steps of a finished job with it.

use std::ops::RangeInclusive;

use muster_cluster::job::JobSpec;
use muster_cluster::job::spec::MAX_STEPS;

use crate::failure::Failure;
use crate::job_record::JobRecord;
use crate::notice;
use crate::replay::{self, CurrentCode, End, Replayed, Request};

/// The number of steps that are recomputed. A changed update shows only in the next gradient, and
/// a warm-up may start with a learning rate of zero.
const NUM_TESTED_STEPS: u64 = 3;

/// The result of recomputing some steps of a finished job with the changed program.
#[derive(Debug)]
pub(super) enum Finding {
    /// The program has more steps than the job has made.
    HasStepsLeft,
    /// This step has another gradient, so the training has changed.
    Differs(u64),
    /// The steps have their recorded gradients, or could not be compared. Neither proves anything.
    Inconclusive,
}

/// Runs the changed program on steps that the job's last revision has trained.
pub(super) async fn recompute(job: &JobRecord, spec: &JobSpec) -> Result<Finding, Failure> {
    let last_step = job.checkpoint_step();
    let records = Box::pin(job.steps()).await?;
    let from_step = job.start_of_revision(&records, last_step);
    let saved = job.ledger.manifests.iter().map(|manifest| manifest.step);
    let starts = saved
        .chain([0])
        .filter(|step| (from_step..last_step).contains(step));
    // An earlier start is better than one that leaves too few steps.
    let Some(start) = starts.max_by_key(|step| ((last_step - step).min(NUM_TESTED_STEPS), *step))
    else {
        return Ok(Finding::Inconclusive);
    };
    let has_digest = records
        .get(&(start + 1))
        .is_some_and(|it| it.gradient.is_some());
    if !has_digest || !replay::is_exact(job, start + 1) {
        return Ok(Finding::Inconclusive);
    }
    // A script that decides its own length may be extended unnoticed, which changes its schedule.
    let length = known_length(job.view.total_steps);
    let num_steps = if length == Some(last_step) {
        NUM_TESTED_STEPS
    } else {
        1
    };
    let steps = start + 1..=last_step.min(start + num_steps);
    let recomputed = if steps.start() == steps.end() {
        format!("step {}", steps.start())
    } else {
        format!("steps {} to {}", steps.start(), steps.end())
    };
    notice::status(&format!(
        "job {} has finished; recomputing {recomputed} to see whether your changes affect training",
        job.name
    ));
    let (replayed, failure) = Box::pin(try_steps(job, spec, steps)).await?;
    let new_length = replayed.last.and_then(|it| known_length(it.total_steps));
    let is_extended = match length.zip(new_length) {
        Some((length, new_length)) => new_length > length,
        None if replayed.differing_step.is_some() => {
            let next_step = last_step + 1;
            let (next, _) = Box::pin(try_steps(job, spec, next_step..=next_step)).await?;
            next.last.is_some()
        }
        None => false,
    };
    if is_extended {
        return Ok(Finding::HasStepsLeft);
    }
    if let Some(step) = replayed.differing_step {
        return Ok(Finding::Differs(step));
    }
    if let Some(failure) = failure {
        notice::note(&format!("nothing was compared: {}", failure.text));
    }
    Ok(Finding::Inconclusive)
}

/// Computes steps with the changed program until one differs. Also returns the failure that has
/// ended the program early, if any.
async fn try_steps(
    job: &JobRecord,
    spec: &JobSpec,
    steps: RangeInclusive<u64>,
) -> Result<(Replayed, Option<Failure>), Failure> {
    let mut spec = spec.clone();
    job.copy_skips(&mut spec);
    let request = Request {
        step: *steps.end(),
        latest_start: Some(steps.start() - 1),
        current_code: Some(CurrentCode {
            first_step: *steps.start(),
            spec: Some(Box::new(spec)),
        }),
        stops_at_difference: true,
        is_quiet: true,
        ..Request::default()
    };
    match Box::pin(replay::attempt(job, &request)).await {
        Ok((replayed, End::Done)) => Ok((replayed, None)),
        Ok((replayed, End::Failed(failure))) => Ok((replayed, Some(failure))),
        Ok((_, End::Interrupted | End::Quit)) => Err(Failure::interrupted(
            "stopped before the job started; nothing was changed",
        )),
        Err(failure) => Ok((Replayed::default(), Some(failure))),
    }
}

/// Returns a reported number of steps, unless it means that the script decides when to stop.
pub(super) fn known_length(total_steps: u64) -> Option<u64> {
    (1..MAX_STEPS).contains(&total_steps).then_some(total_steps)
}
