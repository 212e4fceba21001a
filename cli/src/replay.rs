//! Recomputes a job's steps from its nearest checkpoint, and compares each with the job's record.
//! `muster replay`, `diff` and `fork` use this. Nothing of the job is changed.
//!
//! 1. `inputs` checks the request, and finds the checkpoint and the devices.
//! 2. `child` is the process that computes the steps. A program runs in a `crate::sandbox`.
//! 3. `session` follows that process, and hands the terminal to its debugger.
//! 4. `comparison` compares the steps.

pub(crate) mod child;
mod comparison;
pub(crate) mod inputs;
mod request;
mod session;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use muster_proto::{convert, frame, v1};
use muster_rank::replay::Plan;

use crate::failure::Failure;
use crate::job_record::JobRecord;
pub(crate) use comparison::Replayed;
pub(crate) use request::{Breakpoint, Request};
pub(crate) use session::End;

/// Recomputes the requested steps. A step that differs from its record is not an error.
pub(crate) async fn replay(job: &JobRecord, request: &Request) -> Result<Replayed, Failure> {
    match attempt(job, request).await? {
        (replayed, End::Done) => Ok(replayed),
        (_, End::Failed(failure)) => Err(failure),
        (_, End::Interrupted | End::Quit) => Err(Failure::failed("the replay was interrupted")),
    }
}

/// Like [`replay`], but also returns the results of a replay that ends early.
pub(crate) async fn attempt(
    job: &JobRecord,
    request: &Request,
) -> Result<(Replayed, End), Failure> {
    Box::pin(inputs::check_job(job)).await?;
    let records = Box::pin(job.steps()).await?;
    let mut source = inputs::choose_checkpoint(job, &records, request)?;
    // The initial state serves as the first of the periodic checkpoints.
    let is_in_first_period = Some(request.step) <= job.spec.checkpoint.keep_every;
    if request.needs_checkpoint && source.is_none() && !is_in_first_period {
        inputs::check_start(job, &records, request.step - 1, 1)?;
    }
    let history = records.get(&request.step).map_or(u64::MAX, |it| it.history);
    let code = Box::pin(job.code(history)).await?;
    if let Some(code) = code.as_ref().filter(|_| !request.allows_changed_code) {
        inputs::check_code(job, code)?;
    }
    let scratch = tempfile::Builder::new()
        .prefix("muster-replay-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()?;
    let folder = scratch.path().canonicalize()?;
    if let Some(source) = &mut source {
        Box::pin(inputs::download(job, source, &folder)).await?;
    }
    let devices = inputs::Devices::choose(job, request.step)?;
    let mut replayed = Replayed {
        first_step: source.as_ref().map_or(0, |source| source.step),
        inexact_reason: devices.inexact_reason(job, request.step),
        ..Replayed::default()
    };
    let assignment = v1::Assignment {
        job_spec: Some(convert::job_to_proto(&job.spec)),
        source,
        cuda: (!devices.class.gpu.is_empty()).then_some(0),
        class: Some(devices.class),
        ..v1::Assignment::default()
    };
    let plan = Plan {
        assignment: frame::encode(&assignment),
        step: request.step,
        code: code.as_ref().map(|code| code.snapshot.root.clone()),
        variables: [devices.variables, request.variables.clone()].concat(),
        checkpoint_folder: (request.output_folder.clone()).filter(|_| request.saves_checkpoint),
    };
    let session = session::Session::start(job, request, plan, &folder)?;
    let end = Box::pin(session.follow(&records, &mut replayed)).await?;
    Ok((replayed, end))
}
