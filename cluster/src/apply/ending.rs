//! Stops and ends jobs. A job whose outputs are awaited passes through [`Phase::Storing`], and stays
//! open until they are recorded.

use super::stored_text::{STOPPED_WHILE_QUEUED, joined};
use super::{CommandResult, Effect, Refusal};
use crate::ids::{Generation, JobName};
use crate::state::{ClusterState, Outcome, OutcomeKind, Phase, StopReason};

impl ClusterState {
    pub(super) fn stop(&mut self, name: &JobName, reason: StopReason) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(name)?;
        let is_stopped = match &job.phase {
            Phase::Ended(outcome) => {
                return Err(Refusal::AlreadyEnded {
                    job: name.clone(),
                    outcome_name: outcome.kind.as_str(),
                });
            }
            Phase::Queued => {
                let outcome =
                    job.outcome_at_checkpoint(reason.into(), STOPPED_WHILE_QUEUED.to_owned());
                matches!(self.conclude(name, outcome)?, Effect::Finished { .. })
            }
            Phase::Running | Phase::Stopping(_) => {
                job.phase = Phase::Stopping(reason);
                job.queue.eviction = None;
                job.queue.stopping_since_ms.get_or_insert(stamp_ms);
                false
            }
            // The program has ended, so the job keeps its outcome and its outputs.
            Phase::Storing(_) => false,
        };
        Ok(Effect::Stopping {
            job: name.clone(),
            is_stopped,
        })
    }

    pub(super) fn finish(
        &mut self,
        name: &JobName,
        generation: Generation,
        mut outcome: Outcome,
    ) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(name)?;
        // Only a running world can end a job. A resubmitted job keeps its generation until it gets
        // a new world, and a duplicate outcome from the previous world must not end it.
        if generation != job.generation || !job.has_world() {
            return Err(Refusal::Stale {
                job: name.clone(),
                command: "an outcome",
                actual: generation,
                current: job.generation,
            });
        }
        if let Some(eviction) = &mut job.queue.eviction
            && outcome.kind != OutcomeKind::Completed
            && outcome.program_failure.is_none()
        {
            outcome.reason = joined(&eviction.reason, &outcome.reason);
            // Even if its checkpoint failed, a suspended job resumes, from the previous one.
            if eviction.requeues {
                eviction.reason = outcome.reason;
                job.requeue(stamp_ms);
                return Ok(Effect::Suspended { job: name.clone() });
            }
        }
        self.conclude(name, outcome)
    }

    /// Ends a job, or has it store its outputs first. Either way, it releases its devices.
    pub(super) fn conclude(&mut self, name: &JobName, outcome: Outcome) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(name)?;
        if job.outputs.is_awaited && job.outputs.generation < job.generation && !job.has_ended() {
            job.release_devices(stamp_ms);
            job.queue.eviction = None;
            job.phase = Phase::Storing(outcome);
            return Ok(Effect::Stopping {
                job: name.clone(),
                is_stopped: false,
            });
        }
        job.end(outcome);
        self.open.remove(name);
        Ok(Effect::Finished { job: name.clone() })
    }
}
