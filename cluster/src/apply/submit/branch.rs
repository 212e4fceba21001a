//! Handles the submission of a rewind or a fork. See ADR 49.

use super::new_job;
use crate::apply::{CommandResult, Effect, Refusal};
use crate::command::Submission;
use crate::ids::{FolderId, Generation, Step};
use crate::job::JobSpec;
use crate::state::{Branch, BranchRecord, ClusterState, Manifest, OutcomeKind};

impl ClusterState {
    /// Refuses a branch that the state does not allow. The client has checked the same, but the
    /// state may have changed since.
    pub(super) fn check_branch(
        &self,
        branch: &Branch,
        submission: &Submission,
        spec: &JobSpec,
    ) -> Result<(), Refusal> {
        let name = &spec.name;
        let is_local = submission.has_no_processes;
        let refuse = |problem: &str| Err(Refusal::BadJob(format!("job {name} {problem}")));
        if submission.fresh || branch.from_step > branch.step {
            return refuse("cannot start from the requested checkpoint");
        }
        let source_name = branch.parent.as_ref().unwrap_or(name);
        let source = self.jobs.get(source_name);
        let source = source.ok_or_else(|| Refusal::UnknownJob(source_name.to_string()));
        // Each local run has its own log, and only one user.
        if !is_local {
            let owner = &source.clone()?.spec.owner;
            if !owner.is_empty() && *owner != spec.owner {
                return Err(Refusal::ForeignJob(source_name.to_string()));
            }
        }
        let (settings, start) = if branch.parent.is_some() {
            if self.jobs.contains_key(name) {
                return refuse("already exists; give the fork another name");
            }
            match &submission.found {
                Some(found) => (&found.settings, found.manifests.last()),
                None => (spec.table(), None),
            }
        } else {
            let job = source?;
            if !job.has_ended() && !is_local {
                return refuse("has not ended; cancel it, and rewind it once it has stopped");
            }
            if job.history != branch.history {
                return refuse("has run again in the meantime; check it, and repeat the command");
            }
            let start = job.manifests.iter().rfind(|it| it.step <= branch.step);
            let recomputed = submission.found.as_ref().and_then(|it| it.manifests.last());
            (job.spec.table(), recomputed.or(start))
        };
        if start.map_or(Step(0), |it| it.step) != branch.from_step {
            return refuse("no longer has the same checkpoints; repeat the command");
        }
        if !settings.can_resume_with(spec.table()) {
            return refuse("has settings with which it cannot continue from that state");
        }
        Ok(())
    }

    /// Creates a job that starts from a copy of another job's checkpoint.
    pub(super) fn fork(&mut self, branch: Branch, submission: Submission, spec: JobSpec) -> Effect {
        let name = spec.name.clone();
        let from = branch.from_step;
        let mut job = new_job(spec, self.stamp_ms);
        job.ids = submission.new_id.map(Into::into);
        if let Some(found) = submission.found {
            job.import_checkpoints(*found, Step(0));
        }
        job.branches.push(BranchRecord {
            branch,
            history: job.history,
            left_folder: None,
            abandoned: Vec::new(),
        });
        self.insert_job(name.clone(), job);
        Effect::Queued { job: name, from }
    }

    /// Queues a job without its later checkpoints. It moves to a new folder, where no commit can
    /// retire them and no rank can find them. The submission may bring a recomputed checkpoint.
    pub(super) fn rewind(
        &mut self,
        branch: Branch,
        submission: Submission,
        spec: JobSpec,
    ) -> CommandResult {
        let name = spec.name.clone();
        let from = branch.from_step;
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(&name)?;
        let Some((ids, new_id)) = job.ids.as_mut().zip(submission.new_id) else {
            return Err(Refusal::BadJob(format!(
                "job {name} has no id for a new folder"
            )));
        };
        let left_folder = Some(std::mem::replace(&mut ids.folder, FolderId::from(new_id)));
        if !job.spec.table().changed(spec.table()).is_empty() {
            job.prepare_settings_change();
        }
        job.record_identity_in_checkpoints();
        if !job.has_ended() {
            job.end(job.outcome_at_checkpoint(OutcomeKind::Interrupted, String::new()));
        }
        job.queue(spec, stamp_ms);
        let num_retained = job.manifests.partition_point(|it| it.step <= from);
        let abandoned = job.manifests.split_off(num_retained);
        let recomputed = submission.found.and_then(|mut it| it.manifests.pop());
        if let Some(manifest) = recomputed.filter(|it| it.step > job.committed_step()) {
            // The folder must stay the job's own after a later rewind.
            job.earlier_folders.folders.insert(manifest.folder.clone());
            job.manifests.push(Manifest {
                history: Manifest::IMPORTED,
                generation: Generation(0),
                ..manifest
            });
        }
        job.branches.push(BranchRecord {
            branch,
            history: job.history,
            left_folder,
            abandoned,
        });
        self.open.insert(name.clone());
        Ok(Effect::Queued { job: name, from })
    }
}
