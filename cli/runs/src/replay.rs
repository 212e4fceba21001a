//! Recomputes a job's steps from its nearest checkpoint, and compares each with the job's record.
//! Each step runs with the revision that trained it. Nothing of the job is changed.
//!
//! 1. `inputs` checks the request, and finds the checkpoint and the devices.
//! 2. `child` is the process that computes the steps. A program runs in a `crate::sandbox`.
//! 3. `session` follows that process, and hands the terminal to its debugger.
//! 4. `comparison` compares the steps.

pub mod child;
mod comparison;
pub mod inputs;
mod request;
mod session;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use muster_proto::{convert, frame, v1};
use muster_rank::replay::Plan;
use muster_storage::TemporaryFolder;

use crate::failure::Failure;
use crate::job_record::{JobRecord, Span, StepRecord};
use crate::notice;

pub use comparison::Replayed;
pub use request::{Breakpoint, CurrentCode, Request};
pub use session::End;

/// Recomputes the requested steps. A step that differs from its record is not an error.
///
/// # Errors
/// Returns an error if the replay cannot start, or ends early.
pub async fn replay(job: &JobRecord, request: &Request) -> Result<Replayed, Failure> {
    match attempt(job, request).await? {
        (replayed, End::Done) => Ok(replayed),
        (_, End::Failed(failure)) => Err(failure),
        (_, End::Interrupted | End::Quit) => Err(Failure::failed("the replay was interrupted")),
    }
}

/// Like [`replay()`], but also returns the results of a replay that ends early.
///
/// # Errors
/// Returns an error if the replay cannot start.
pub async fn attempt(job: &JobRecord, request: &Request) -> Result<(Replayed, End), Failure> {
    // The user's own command runs none of the job's code.
    if !request.has_new_command() {
        Box::pin(inputs::check_job(job)).await?;
    }
    let records = Box::pin(job.steps()).await?;
    let mut source = inputs::choose_checkpoint(job, &records, request)?;
    // The initial state serves as the first of the periodic checkpoints.
    let is_in_first_period = Some(request.step) <= job.spec.checkpoint.keep_every;
    if request.needs_checkpoint && source.is_none() && !is_in_first_period {
        inputs::check_start(job, &records, request.step - 1, 1)?;
    }
    let scratch = TemporaryFolder::new("muster-replay-")?;
    let folder = scratch.path().canonicalize()?;
    if let Some(source) = &mut source {
        // No identity means that of the job's latest command, which the replay may not be running.
        if source.identity.is_empty() {
            source.identity.clone_from(&job.spec.work.identity);
        }
        Box::pin(inputs::download(job, source, &folder)).await?;
    }
    let mut replayed = Replayed {
        first_step: source.as_ref().map_or(0, |source| source.step),
        ..Replayed::default()
    };
    if !request.is_quiet {
        let start = match replayed.first_step {
            0 => "its initial state".to_owned(),
            step => format!("the checkpoint of step {step}"),
        };
        let name = &job.name;
        let step = request.step;
        notice::status(&format!("replaying {name} from {start} to step {step}"));
    }
    for span in spans(job, &records, replayed.first_step, request) {
        let span_folder = folder.join(span.last_step.to_string());
        fs::create_dir(&span_folder)?;
        let part = request.up_to(span.last_step, &span_folder);
        let run = run_span(
            job,
            &span,
            &part,
            source,
            &span_folder,
            &records,
            &mut replayed,
        );
        let end = Box::pin(run).await?;
        let has_stopped = request.stops_at_difference && replayed.difference.is_some();
        if !matches!(end, End::Done) || has_stopped || span.last_step == request.step {
            return Ok((replayed, end));
        }
        source = replayed.checkpoint.take();
        replayed.samples.clear();
    }
    Ok((replayed, End::Done))
}

/// Whether this machine would round as the job did in a step.
pub(crate) fn is_exact(job: &JobRecord, step: u64) -> bool {
    let devices = inputs::Devices::choose(job, step);
    devices.is_ok_and(|devices| devices.inexact_reason(job, step).is_none())
}

/// Returns the spans of steps that each need a process of their own.
fn spans(
    job: &JobRecord,
    records: &BTreeMap<u64, StepRecord>,
    from_step: u64,
    request: &Request,
) -> Vec<Span> {
    let Some(current) = &request.current_code else {
        return job.spans(records, from_step, request.step);
    };
    let last_saved = from_step.max(current.first_step - 1);
    let mut spans = job.spans(records, from_step, last_saved);
    spans.retain(|span| span.from_step < span.last_step);
    let spec = current.spec.as_deref().cloned();
    spans.push(Span {
        from_step: last_saved,
        last_step: request.step,
        spec: spec.unwrap_or_else(|| job.spec_at(request.step)),
        history: u64::MAX,
    });
    spans
}

/// Computes a span of steps from the checkpoint `source`, with `folder` for its temporary files.
async fn run_span(
    job: &JobRecord,
    span: &Span,
    request: &Request,
    source: Option<v1::Manifest>,
    folder: &Path,
    records: &BTreeMap<u64, StepRecord>,
    replayed: &mut Replayed,
) -> Result<End, Failure> {
    let is_current = |it: &CurrentCode| it.first_step <= span.last_step;
    let code = if request.current_code.as_ref().is_some_and(is_current) {
        None
    } else {
        Box::pin(job.code(&span.spec, span.history)).await?
    };
    let devices = inputs::Devices::choose(job, span.last_step)?;
    let inexact_reason = devices.inexact_reason(job, span.last_step);
    replayed.inexact_reason = replayed.inexact_reason.take().or(inexact_reason);
    let assignment = v1::Assignment {
        job_spec: Some(convert::job_to_proto(&span.spec)),
        source,
        cuda: (!devices.class.gpu.is_empty()).then_some(0),
        class: Some(devices.class),
        ..v1::Assignment::default()
    };
    let plan = Plan {
        assignment: frame::encode(&assignment),
        step: span.last_step,
        code: code.as_ref().map(|code| code.snapshot.root.clone()),
        variables: [devices.variables, request.variables.clone()].concat(),
        checkpoint_folder: (request.output_folder.clone()).filter(|_| request.saves_checkpoint),
    };
    let session = session::Session::start(job, &span.spec, request, plan, folder)?;
    Ok(Box::pin(session.follow(records, replayed)).await?)
}
