//! Applies the commands that reconcile a restored or rolled-back log with the work that was done
//! after it; see ADR 42.

use std::ops::RangeInclusive;

use super::stored_text::{LOST_RECORDS, OTHER_SETTINGS, RESTORED, adopted, joined};
use super::{CommandResult, Effect, Refusal};
use crate::command::RecoveryCommand;
use crate::ids::{FolderId, Generation, JobName, Step};
use crate::state::{
    ClusterState, Eviction, FoundCheckpoints, Job, Manifest, OutcomeKind, Phase, World,
};

/// The number of process ids that a restarted job skips. The lost log entries may have used them,
/// and those processes may still be exiting.
const LOST_PROCESS_IDS: u64 = 1000;

impl ClusterState {
    /// Prepares the state of a backup for a new Raft group. The cluster keeps its id, so its jobs
    /// keep their folders. `group_id` is the id of the group that wrote the backup.
    pub fn mark_restored(&mut self, group_id: [u8; 16]) {
        self.cluster_id.get_or_insert(group_id);
        for name in self.open.clone() {
            if let Ok(job) = self.job_mut(&name) {
                job.is_restored = true;
            }
        }
    }

    pub(super) fn apply_recovery_command(&mut self, command: RecoveryCommand) -> CommandResult {
        match command {
            RecoveryCommand::IdentifyCluster(id) => {
                self.cluster_id.get_or_insert(id);
                Ok(Effect::Registered)
            }
            RecoveryCommand::AdoptCheckpoints { job, found } => self.adopt(job, *found),
            RecoveryCommand::Restart { job, generation } => {
                let state = self.job_mut(&job)?;
                if generation != state.generation || !state.has_world() {
                    return Err(Refusal::Stale {
                        job,
                        command: "a restart",
                        actual: generation,
                        current: state.generation,
                    });
                }
                self.restart(job, LOST_RECORDS.to_owned())
            }
        }
    }

    fn adopt(&mut self, name: JobName, mut found: FoundCheckpoints) -> CommandResult {
        let job = self.job_mut(&name)?;
        if !job.is_behind(&found) {
            return Err(Refusal::Stale {
                job: name,
                command: "a checkpoint to adopt",
                actual: job.generation,
                current: job.generation,
            });
        }
        found.settings.restore_variables(job.spec.table());
        if job.is_written_by_current_world(&found) {
            // Its ranks may still be training, and are then ahead of these checkpoints.
            job.adopt_checkpoints(found);
            return Ok(Effect::Registered);
        }
        let spec = job.spec.clone().continuing(&found.settings);
        let has_other_settings = !found.settings.changed(spec.table()).is_empty();
        job.adopt_checkpoints(found);
        let reason = adopted(job.committed_step().0);
        if job.outcome().is_some() {
            // The job ends again, because clients wait until its last event is `finished`.
            return self.end_at_checkpoint(&name, OutcomeKind::Interrupted, reason);
        }
        if has_other_settings {
            // Training on with the older settings would retire the newer work.
            let reason = joined(&reason, OTHER_SETTINGS);
            return self.end_at_checkpoint(&name, OutcomeKind::Interrupted, reason);
        }
        self.restart(name, reason)
    }

    /// Drops a job's world, if any, and queues the job again. A job that was asked to stop ends.
    fn restart(&mut self, name: JobName, reason: String) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(&name)?;
        job.newest_process.0 += LOST_PROCESS_IDS;
        let is_suspending = job.queue.eviction.as_ref().is_some_and(|it| it.requeues);
        if let Phase::Stopping(stop) = job.phase
            && !is_suspending
        {
            return self.end_at_checkpoint(&name, stop.into(), reason);
        }
        job.requeue(stamp_ms);
        job.queue.eviction = Some(Eviction {
            requeues: true,
            reason,
        });
        Ok(Effect::Suspended { job: name })
    }

    fn end_at_checkpoint(
        &mut self,
        name: &JobName,
        kind: OutcomeKind,
        reason: String,
    ) -> CommandResult {
        let job = self.job_mut(name)?;
        let outcome = job.outcome_at_checkpoint(kind, reason);
        self.conclude(name, outcome)
    }
}

impl Job {
    /// Whether `found` is this job's own work, and is newer than its record. That happens only if
    /// the log has lost entries, or if the job has rejected the checkpoint, which the caller must
    /// rule out.
    #[must_use]
    pub fn is_behind(&self, found: &FoundCheckpoints) -> bool {
        let (Some(ids), Some(newest)) = (self.ids, found.manifests.last()) else {
            return false;
        };
        let job_id = found.provenance.job_id;
        if FolderId::of_folder(&newest.folder) == Some(ids.folder) {
            let latest = self.latest_manifest();
            return job_id.is_none_or(|id| id == ids.job)
                && newest.step > self.committed_step()
                && latest.is_none_or(|latest| newest.history >= latest.history);
        }
        // The job has started over or was rewound, and this log has lost that submission.
        job_id == Some(ids.job)
            && !self.has_left(&newest.folder)
            && self.previous_checkpoints.is_none()
            && found.provenance.stamp_ms > self.checkpoint_stamp_ms()
    }

    /// Returns the [`stamp_ms`](crate::state::Provenance::stamp_ms) of the job's newest checkpoint,
    /// or the time of its submission if it has none.
    #[must_use]
    pub fn checkpoint_stamp_ms(&self) -> u64 {
        (self.latest_manifest()).map_or(self.submitted_ms, |it| self.stamp_ms_of(it.generation))
    }

    /// Returns the stamp of a world's checkpoints. Imported ones have generation 0.
    fn stamp_ms_of(&self, generation: Generation) -> u64 {
        let worlds = self
            .ledger
            .iter()
            .take_while(|it| it.generation <= generation);
        worlds.fold(self.imported_stamp_ms, |previous_ms, world| {
            world.stamp_ms.max(previous_ms.saturating_add(1))
        })
    }

    /// Returns the addition to the reason of the job's next world if that world may repeat work, or
    /// continue a job that had ended in the lost part of the log.
    pub(super) fn take_recovery_notice(&mut self, next: &World) -> Option<String> {
        if next.recovery.is_some() {
            return None;
        }
        if std::mem::take(&mut self.is_restored) {
            return Some(RESTORED.to_owned());
        }
        // Only an adoption imports a checkpoint while a world is running.
        let (world, latest) = self.world.as_ref().zip(self.latest_manifest())?;
        let is_adopted = self.imported_stamp_ms > 0
            && latest.history == Manifest::IMPORTED
            && latest.step > world.first_step;
        is_adopted.then(|| adopted(latest.step.0))
    }

    /// Returns the command that adopts checkpoints which the job [is behind](Self::is_behind).
    #[must_use]
    pub fn adoption_of(&self, mut found: FoundCheckpoints) -> RecoveryCommand {
        found.settings.restore_arguments(self.spec.table());
        // Each adoption advances the stamp of the current world. Its earlier records are still its
        // own, and must not restart it.
        if let Some(stamps) = self.stamps_of_current_world(&found)
            && stamps.contains(&found.provenance.stamp_ms)
        {
            found.provenance.stamp_ms = *stamps.end();
        }
        RecoveryCommand::AdoptCheckpoints {
            job: self.spec.name.clone(),
            found: Box::new(found),
        }
    }

    fn is_written_by_current_world(&self, found: &FoundCheckpoints) -> bool {
        let stamps = self.stamps_of_current_world(found);
        stamps.is_some_and(|stamps| *stamps.end() == found.provenance.stamp_ms)
    }

    /// Returns the stamps that the current world has had, if `found` names its generation.
    fn stamps_of_current_world(&self, found: &FoundCheckpoints) -> Option<RangeInclusive<u64>> {
        let (world, newest) = self.ledger.last().zip(found.manifests.last())?;
        let is_named = (world.history, world.generation) == (newest.history, newest.generation);
        (self.has_world() && is_named).then(|| world.stamp_ms..=self.stamp_ms_of(world.generation))
    }

    /// Continues from checkpoints that the job [is behind](Self::is_behind), in their folder.
    pub(super) fn adopt_checkpoints(&mut self, found: FoundCheckpoints) {
        let mut from_step = Step(0);
        if let Some(newest) = found.manifests.last() {
            if FolderId::of_folder(&newest.folder) == self.ids.map(|ids| ids.folder) {
                from_step = self.committed_step();
            }
            // Later checkpoints must sort after these.
            self.history = self.history.max(newest.history);
            self.return_to_folder(&newest.folder);
        }
        self.previous_checkpoints = None;
        self.is_restored = false;
        self.import_checkpoints(found, from_step);
    }

    /// Makes one of the job's earlier folders its current one, unless a rewind has left it.
    pub(super) fn return_to_folder(&mut self, folder: &str) {
        self.remember_folders();
        if !self.has_left(folder)
            && let Some((ids, id)) = self.ids.as_mut().zip(FolderId::of_folder(folder))
        {
            ids.folder = id;
        }
    }
}
