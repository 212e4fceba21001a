//! Conversions of the small values that commands and snapshots share: names, request ids, stop
//! reasons and job outcomes.
//!
//! `arena_hash` is the hash of all parameters.

use muster_cluster::ids::{Generation, JobName, RankId, Step, WorkerName};
use muster_cluster::state::{
    EndCause, Outcome, OutcomeKind, ProgramFailure, StopReason, StopSignal,
};

use super::error::{BadMessage, invalid};
use crate::v1;

/// Parses a job name from a message.
///
/// # Errors
/// Returns an error if the name is invalid.
pub fn job_name(text: &str) -> Result<JobName, BadMessage> {
    JobName::new(text).map_err(|error| invalid("job", error.to_string()))
}

/// Parses a worker name from a message.
///
/// # Errors
/// Returns an error if the name is invalid.
pub fn worker_name(text: &str) -> Result<WorkerName, BadMessage> {
    WorkerName::new(text).map_err(|error| invalid("worker", error.to_string()))
}

/// Parses a client's request id, which is either 16 bytes or empty.
///
/// # Errors
/// Returns an error if it has any other length.
pub fn request_id(bytes: &[u8]) -> Result<Option<[u8; 16]>, BadMessage> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let id = bytes.try_into().map_err(|_| BadMessage::Invalid {
        field: "request id",
        reason: format!("expected 16 bytes, found {}", bytes.len()),
    })?;
    Ok(Some(id))
}

/// Parses a stop reason from a message.
///
/// # Errors
/// Returns an error if the number is unknown.
pub fn stop_reason(number: i32) -> Result<StopReason, BadMessage> {
    match v1::StopReason::try_from(number) {
        Ok(v1::StopReason::Interrupted) => Ok(StopReason::Interrupted),
        Ok(v1::StopReason::Cancelled) => Ok(StopReason::Cancelled),
        Ok(v1::StopReason::Sigint) => Ok(StopReason::Signal(StopSignal::Int)),
        Ok(v1::StopReason::Sigterm) => Ok(StopReason::Signal(StopSignal::Term)),
        Ok(v1::StopReason::Sighup) => Ok(StopReason::Signal(StopSignal::Hup)),
        Ok(v1::StopReason::Sigusr1) => Ok(StopReason::Signal(StopSignal::Usr1)),
        Ok(v1::StopReason::Sigusr2) => Ok(StopReason::Signal(StopSignal::Usr2)),
        _ => Err(BadMessage::Invalid {
            field: "stop reason",
            reason: format!("unknown value {number}"),
        }),
    }
}

impl From<StopReason> for v1::StopReason {
    fn from(reason: StopReason) -> Self {
        match reason {
            StopReason::Interrupted => Self::Interrupted,
            StopReason::Cancelled => Self::Cancelled,
            StopReason::Signal(StopSignal::Int) => Self::Sigint,
            StopReason::Signal(StopSignal::Term) => Self::Sigterm,
            StopReason::Signal(StopSignal::Hup) => Self::Sighup,
            StopReason::Signal(StopSignal::Usr1) => Self::Sigusr1,
            StopReason::Signal(StopSignal::Usr2) => Self::Sigusr2,
        }
    }
}

/// Converts a job's outcome to a message.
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
        cause: v1::EndCause::from(outcome.cause).into(),
        step: outcome.step.0,
        arena_hash: outcome.arena_hash.clone(),
        optimizer_hash: outcome.optimizer_hash.clone(),
        trace: outcome.trace.clone(),
        metrics: outcome.metrics.clone(),
        peak_memory_bytes: outcome.peak_memory_bytes.clone(),
        program_failure: outcome.program_failure.map(|failure| v1::ProgramFailure {
            rank: failure.rank.0,
            exit_code: failure.exit_code.into(),
            step: failure.step.map(|step| step.0),
        }),
    }
}

impl From<Option<EndCause>> for v1::EndCause {
    fn from(cause: Option<EndCause>) -> Self {
        match cause {
            None => Self::Unspecified,
            Some(EndCause::NoTraining) => Self::NoTraining,
            Some(EndCause::LeftLoop) => Self::LeftLoop,
        }
    }
}

/// Reads the cause of a job's end from a message that also has its `reason`.
#[must_use]
pub fn end_cause(cause: v1::EndCause, reason: &str) -> Option<EndCause> {
    match cause {
        v1::EndCause::Unspecified => EndCause::of_stored_reason(reason),
        v1::EndCause::NoTraining => Some(EndCause::NoTraining),
        v1::EndCause::LeftLoop => Some(EndCause::LeftLoop),
    }
}

impl v1::JobView {
    /// Returns the way in which the job's program has completed early, if it has.
    #[must_use]
    pub fn end_cause(&self) -> Option<EndCause> {
        let cause = self.outcome.as_ref().map(v1::Finish::cause);
        end_cause(cause.unwrap_or_default(), &self.reason)
    }
}

/// Converts a message to a job's outcome.
///
/// # Errors
/// Returns an error if the outcome kind is unknown.
pub fn outcome(message: v1::Finish) -> Result<Outcome, BadMessage> {
    let kind = match v1::OutcomeKind::try_from(message.kind) {
        Ok(v1::OutcomeKind::Completed) => OutcomeKind::Completed,
        Ok(v1::OutcomeKind::Interrupted) => OutcomeKind::Interrupted,
        Ok(v1::OutcomeKind::Cancelled) => OutcomeKind::Cancelled,
        Ok(v1::OutcomeKind::Failed) => OutcomeKind::Failed,
        _ => {
            return Err(BadMessage::Invalid {
                field: "outcome",
                reason: format!("unknown value {}", message.kind),
            });
        }
    };
    Ok(Outcome {
        kind,
        cause: end_cause(message.cause(), &message.reason),
        reason: message.reason,
        step: Step(message.step),
        arena_hash: message.arena_hash,
        optimizer_hash: message.optimizer_hash,
        trace: message.trace,
        metrics: message.metrics,
        peak_memory_bytes: message.peak_memory_bytes,
        program_failure: message.program_failure.and_then(|message| {
            let failure = ProgramFailure::new(RankId(message.rank), message.exit_code)?;
            Some(failure.in_step(message.step.map(Step)))
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_cause_is_stored_as_a_value_and_read_from_the_text_of_older_outcomes() {
        let message = |cause: v1::EndCause, reason: &str| v1::Finish {
            job: "job".to_owned(),
            kind: v1::OutcomeKind::Completed.into(),
            cause: cause.into(),
            reason: reason.to_owned(),
            ..v1::Finish::default()
        };
        let reworded = message(v1::EndCause::LeftLoop, "any text");
        let read = outcome(reworded.clone()).unwrap();
        assert_eq!(
            finish(&job_name("job").unwrap(), Generation(0), &read),
            reworded
        );
        for (reason, cause) in [
            (
                "the program left its training loop after step 7",
                Some(EndCause::LeftLoop),
            ),
            (
                "the program exited without training",
                Some(EndCause::NoTraining),
            ),
            ("the program called run.stop() after step 7", None),
        ] {
            let stored = message(v1::EndCause::Unspecified, reason);
            assert_eq!(outcome(stored).unwrap().cause, cause, "{reason}");
        }
    }
}
