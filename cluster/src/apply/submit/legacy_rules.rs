//! The submission rules of the first released build, for log entries proposed under them. The log
//! contains refused submissions as well as accepted ones, and is replayed from the last snapshot.
//! Applying an old entry with a different result would invalidate the entries after it.

use std::sync::Arc;

use super::{CommandResult, Effect, Refusal, new_job};
use crate::ids::Step;
use crate::job::JobSpec;
use crate::job::spec::WorkersSpec;
use crate::state::{ClusterState, OutcomeKind, Phase};

impl ClusterState {
    /// Handles a submission. Refuses any change to the job's identity (the fingerprint of the
    /// settings that affect results).
    pub(super) fn submit_by_legacy_rules(
        &mut self,
        is_fresh: bool,
        spec: JobSpec,
    ) -> CommandResult {
        let name = spec.name.clone();
        let Some(job) = self.jobs.get_mut(&name).map(Arc::make_mut) else {
            self.insert_job(name.clone(), new_job(spec, self.stamp_ms));
            return Ok(Effect::Queued {
                job: name,
                from: Step(0),
            });
        };
        if is_fresh && !job.has_ended() {
            return Err(Refusal::StillRunning(name));
        }
        if is_fresh {
            job.manifests.clear();
        } else {
            if job.spec.work.identity != spec.work.identity {
                let changes = job.spec.table().changed(spec.table());
                return Err(Refusal::IdentityMismatch { job: name, changes });
            }
            if !job.has_ended() {
                let WorkersSpec {
                    redundancy,
                    partition,
                    device,
                    ..
                } = job.spec.workers;
                job.spec.workers = WorkersSpec {
                    redundancy,
                    partition,
                    device,
                    ..spec.workers
                };
                return Ok(Effect::AlreadyRunning { job: name });
            }
            if let Phase::Ended(outcome) = &job.phase
                && outcome.kind == OutcomeKind::Completed
                && job.spec.stop == spec.stop
                && !job.manifests.is_empty()
            {
                return Ok(Effect::AlreadyFinished {
                    job: name,
                    step: outcome.step,
                });
            }
        }
        job.queue(spec, self.stamp_ms);
        let from = job.committed_step();
        self.open.insert(name.clone());
        Ok(Effect::Queued { job: name, from })
    }
}
