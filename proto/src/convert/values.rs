//! Conversions of the small values that commands and snapshots share: names, request ids, stop
//! reasons and job outcomes.

use muster_cluster::ids::{Generation, JobName, RankId, Step, WorkerName};
use muster_cluster::state::{Outcome, OutcomeKind, ProgramFailure, StopWhy};

use super::error::{BadMessage, nonsense};
use crate::v1;

/// A job's name from the wire.
///
/// # Errors
/// Where the text is no name.
pub fn job_name(text: &str) -> Result<JobName, BadMessage> {
    JobName::new(text).map_err(|error| nonsense("job", error.to_string()))
}

/// A worker's name from the wire.
///
/// # Errors
/// Where the text is no name.
pub fn worker_name(text: &str) -> Result<WorkerName, BadMessage> {
    WorkerName::new(text).map_err(|error| nonsense("worker", error.to_string()))
}

/// A client's request id: 16 bytes, or none at all.
///
/// # Errors
/// Where it has another length.
pub fn request_id(bytes: &[u8]) -> Result<Option<[u8; 16]>, BadMessage> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = bytes.try_into().map_err(|_| BadMessage::Senseless {
        what: "request id",
        why: format!("expected 16 bytes, found {}", bytes.len()),
    })?;
    Ok(Some(id))
}

/// Why a job is told to stop, from the wire.
///
/// # Errors
/// Where the number is none of ours.
pub fn stop_why(number: i32) -> Result<StopWhy, BadMessage> {
    match v1::StopWhy::try_from(number) {
        Ok(v1::StopWhy::Interrupted) => Ok(StopWhy::Interrupted),
        Ok(v1::StopWhy::Cancelled) => Ok(StopWhy::Cancelled),
        _ => Err(BadMessage::Senseless {
            what: "reason to stop",
            why: format!("{number} is none"),
        }),
    }
}

/// A job's end for the wire.
#[must_use]
pub fn finish(job: &JobName, generation: Generation, outcome: &Outcome) -> v1::Finish {
    let kind = match outcome.kind {
        OutcomeKind::Completed => v1::OutcomeKind::Completed,
        OutcomeKind::Interrupted => v1::OutcomeKind::Interrupted,
        OutcomeKind::Cancelled => v1::OutcomeKind::Cancelled,
        OutcomeKind::Failed => v1::OutcomeKind::Failed,
    };
    v1::Finish {
        job: job.to_string(),
        generation: generation.0,
        kind: kind.into(),
        reason: outcome.reason.clone(),
        step: outcome.step.0,
        arena_hash: outcome.arena_hash.clone(),
        optimizer_hash: outcome.optimizer_hash.clone(),
        trace: outcome.trace.clone(),
        metrics: outcome.metrics.clone(),
        peak_memory_bytes: outcome.peak_memory_bytes.clone(),
        program_failure: outcome.program_failure.map(|failure| v1::ProgramFailure {
            rank: failure.rank.0,
            exit_code: failure.exit_code.into(),
        }),
    }
}

/// A job's end from the wire.
///
/// # Errors
/// Where the kind is none of ours.
pub fn outcome(message: v1::Finish) -> Result<Outcome, BadMessage> {
    let kind = match v1::OutcomeKind::try_from(message.kind) {
        Ok(v1::OutcomeKind::Completed) => OutcomeKind::Completed,
        Ok(v1::OutcomeKind::Interrupted) => OutcomeKind::Interrupted,
        Ok(v1::OutcomeKind::Cancelled) => OutcomeKind::Cancelled,
        Ok(v1::OutcomeKind::Failed) => OutcomeKind::Failed,
        _ => {
            return Err(BadMessage::Senseless {
                what: "outcome",
                why: format!("{} is none", message.kind),
            });
        }
    };
    Ok(Outcome {
        kind,
        reason: message.reason,
        step: Step(message.step),
        arena_hash: message.arena_hash,
        optimizer_hash: message.optimizer_hash,
        trace: message.trace,
        metrics: message.metrics,
        peak_memory_bytes: message.peak_memory_bytes,
        program_failure: message
            .program_failure
            .and_then(|failure| ProgramFailure::new(RankId(failure.rank), failure.exit_code)),
    })
}
