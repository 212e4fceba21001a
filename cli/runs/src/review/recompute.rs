//! Measures whether a change affects training, by recomputing a few steps of a finished job.

use std::ops::RangeInclusive;

use muster_cluster::job::JobSpec;
use muster_cluster::job::spec::MAX_STEPS;

use crate::failure::Failure;
use crate::job_record::JobRecord;
use crate::replay::{self, CurrentCode, End, Replayed, Request};
use crate::sandbox;

/// The number of steps that are recomputed. A changed update shows only in the next gradient, and
/// a warm-up may start with a learning rate of zero.
const NUM_TESTED_STEPS: u64 = 3;

/// The result of running a finished job's present program in a sandbox.
#[derive(Debug)]
pub(super) enum Finding {
    /// The program has more steps than the job.
    HasStepsLeft,
    /// This step has other samples or another gradient.
    Differs(u64),
    /// The steps have their recorded gradients, which proves nothing about the other steps.
    Same {
        /// Whether the program has also accepted a checkpoint, and so the samples that it describes.
        has_loaded: bool,
    },
    /// The gradients cannot be compared, for this reason.
    NotComparable(&'static str),
    /// The program could not run, for this reason.
    Failed(String),
}

/// Runs the present program on steps that the job's last revision has trained.
pub(super) async fn recompute(job: &JobRecord, spec: &JobSpec) -> Result<Finding, Failure> {
    if !sandbox::is_safe(spec) {
        let reason = "this kernel has no Landlock (Linux 5.19), so a trial could change real files";
        return Ok(Finding::Failed(reason.to_owned()));
    }
    let last_step = job.checkpoint_step();
    let records = Box::pin(job.steps()).await?;
    let from_step = job.start_of_revision(&records, last_step);
    let saved = job.ledger.manifests.iter().map(|manifest| manifest.step);
    let has_digest = |step: &u64| {
        records
            .get(&(step + 1))
            .is_some_and(|it| it.gradient.is_some())
    };
    let starts = saved
        .chain([0])
        .filter(|step| (from_step..last_step).contains(step))
        .filter(has_digest);
    // An earlier start is better than one that leaves too few steps.
    let Some(start) = starts.max_by_key(|step| ((last_step - step).min(NUM_TESTED_STEPS), *step))
    else {
        return Ok(Finding::NotComparable(
            "no checkpoint precedes its recorded steps",
        ));
    };
    if !replay::is_exact(job, start + 1) {
        return Ok(Finding::NotComparable(
            "this machine would round them differently",
        ));
    }
    // A script that decides its own length may be extended unnoticed, which changes its schedule.
    let length = known_length(job.view.total_steps);
    let num_steps = if length == Some(last_step) {
        NUM_TESTED_STEPS
    } else {
        1
    };
    let steps = start + 1..=last_step.min(start + num_steps);
    let (replayed, failure) = Box::pin(try_steps(job, spec, start, steps)).await?;
    let new_length = replayed
        .last
        .as_ref()
        .and_then(|it| known_length(it.total_steps));
    let is_extended = match length.zip(new_length) {
        Some((length, new_length)) => new_length > length,
        None if replayed.differing_step.is_some() => {
            let next_step = last_step + 1;
            let (next, _) =
                Box::pin(try_steps(job, spec, last_step, next_step..=next_step)).await?;
            next.last.is_some()
        }
        None => false,
    };
    Ok(match (replayed.differing_step, failure) {
        _ if is_extended => Finding::HasStepsLeft,
        (Some(step), _) => Finding::Differs(step),
        (None, Some(failure)) => Finding::Failed(failure.text),
        (None, None) => Finding::Same {
            has_loaded: start > 0,
        },
    })
}

/// Like [`recompute`], for a program in which no change is known. It also compares the samples of
/// the last checkpoint, and tells a change from gradients that differ in every run.
pub(super) async fn verify(job: &JobRecord, spec: &JobSpec) -> Result<Finding, Failure> {
    let mut finding = Box::pin(recompute(job, spec)).await?;
    if let Finding::Differs(step) = finding {
        let saved = job.ledger.manifests.iter().map(|manifest| manifest.step);
        let start = saved.filter(|saved| *saved < step).max().unwrap_or(0);
        let mut gradients = Vec::new();
        for _ in 0..2 {
            let (replayed, _) = Box::pin(try_steps(job, spec, start, start + 1..=step)).await?;
            gradients.push(replayed.last.map(|it| it.grad_digest));
        }
        if gradients[0] != gradients[1] {
            finding = Finding::NotComparable("they differ in every run");
        }
    }
    if matches!(
        finding,
        Finding::Same { has_loaded: false } | Finding::NotComparable(_)
    ) {
        let step = job.checkpoint_step();
        if let (_, Some(failure)) = Box::pin(try_steps(job, spec, step, step..=step)).await? {
            return Ok(Finding::Failed(failure.text));
        }
    }
    Ok(finding)
}

/// Loads the checkpoint of `start`, and computes the later ones of `steps` until one differs. Also
/// returns the failure that has ended the program early, if any.
async fn try_steps(
    job: &JobRecord,
    spec: &JobSpec,
    start: u64,
    steps: RangeInclusive<u64>,
) -> Result<(Replayed, Option<Failure>), Failure> {
    let mut spec = spec.clone();
    job.copy_skips(&mut spec);
    let request = Request {
        step: *steps.end(),
        latest_start: Some(start),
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
