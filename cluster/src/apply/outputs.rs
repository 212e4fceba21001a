//! Decides which submissions have their outputs stored, and records the result.

use super::{CommandResult, Effect};
use crate::access::JobSecrets;
use crate::command::Submission;
use crate::ids::JobName;
use crate::job::JobSpec;
use crate::state::{ClusterState, OutputsRecord};

/// The first version of the submission rules under which outputs are stored.
const FIRST_RULES_VERSION: u32 = 4;

/// Whether the outputs of a submission are stored. A program without a snapshot runs in the
/// submitter's folder, and the launcher of a local run collects the outputs itself.
pub(super) fn are_stored(submission: &Submission, spec: &JobSpec) -> bool {
    submission.rules_version >= FIRST_RULES_VERSION
        && !submission.has_no_processes
        && spec.is_program()
        && spec.inputs().next().is_some()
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
        if job.has_ended() && !job.is_storing_outputs() {
            job.secrets = JobSecrets::default();
        }
        Ok(Effect::Registered)
    }
}
