//! Decides which submissions have their outputs stored, and records the result.

use super::{CommandResult, Effect};
use crate::access::JobSecrets;
use crate::command::Submission;
use crate::ids::{Generation, JobName};
use crate::job::JobSpec;
use crate::state::{ClusterState, JobOutputs, OutputsRecord, Phase, WorkerOutputs};

/// The first version of the submission rules under which outputs are stored.
const FIRST_RULES_VERSION: u32 = 4;

/// The first version under which a job ends only after that.
const FIRST_AWAITING_RULES_VERSION: u32 = 5;

/// The treatment of a submission's outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    None,
    AfterEnd,
    BeforeEnd,
}

impl Storage {
    /// A program without a snapshot runs in the submitter's folder, and the launcher of a local run
    /// collects the outputs itself.
    pub(super) fn of(submission: &Submission, spec: &JobSpec) -> Self {
        let version = submission.rules_version;
        if version < FIRST_RULES_VERSION
            || submission.has_no_processes
            || !spec.may_have_work_folders()
        {
            Self::None
        } else if version < FIRST_AWAITING_RULES_VERSION {
            Self::AfterEnd
        } else {
            Self::BeforeEnd
        }
    }

    pub(super) fn apply_to(self, outputs: &mut JobOutputs) {
        outputs.is_enabled = self != Self::None;
        outputs.is_awaited = self == Self::BeforeEnd;
    }
}

impl ClusterState {
    pub(super) fn record_outputs(
        &mut self,
        name: &JobName,
        record: OutputsRecord,
    ) -> CommandResult {
        let job = self.job_mut(name)?;
        if record.generation <= job.generation {
            job.outputs.record(record, job.generation);
        }
        self.end_if_stored(name)
    }

    pub(super) fn record_worker_outputs(
        &mut self,
        name: &JobName,
        record: WorkerOutputs,
    ) -> CommandResult {
        let job = self.job_mut(name)?;
        if let Some(stored) = &record.stored {
            if job.accepts_outputs(&stored.worker, record.generation) {
                let kept = job.outputs_of_other_ranks(stored);
                job.outputs.add(record, &kept);
            } else {
                job.outputs.retire(record.stored.unwrap_or_default());
            }
        }
        if job.workers_with_due_outputs().is_empty() {
            job.outputs
                .advance(job.last_ended_generation(), job.generation);
        }
        self.end_if_stored(name)
    }

    fn end_if_stored(&mut self, name: &JobName) -> CommandResult {
        let job = self.job_mut(name)?;
        match job.phase.clone() {
            _ if job.is_storing_outputs() => {}
            Phase::Storing(outcome) => return self.conclude(name, outcome),
            Phase::Ended(_) => job.secrets = JobSecrets::default(),
            Phase::Queued | Phase::Running | Phase::Stopping(_) => {}
        }
        Ok(Effect::Registered)
    }

    pub(super) fn end_before_storing(
        &mut self,
        name: &JobName,
        generation: Generation,
    ) -> CommandResult {
        let job = self.job_mut(name)?;
        match job.phase.clone() {
            Phase::Storing(outcome) if generation == job.generation => {
                job.outputs.is_awaited = false;
                self.conclude(name, outcome)
            }
            _ => Ok(Effect::Registered),
        }
    }
}
