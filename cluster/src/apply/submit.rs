//! Handles a submission: creates a job, resumes it (possibly with different settings), restarts it
//! from scratch, or does nothing because the job is running or complete.
//!
//! Jobs are compared by their tables of resolved settings, without interpreting the keys.

mod branch;
mod checkpoints;
mod legacy_rules;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CommandResult, Effect, Refusal};
use crate::access::{Actor, JobSecrets};
use crate::command::{JobUpdate, Submission};
use crate::ids::{Generation, History, ProcessId, Step};
use crate::job::JobSpec;
use crate::job::keys;
use crate::job::spec::{CheckpointInterval, StopSpec, WorkersSpec};
use crate::job::table::{Change, Table};
use crate::state::{
    ClusterState, EarlierFolders, FoundCheckpoints, Job, JobOutputs, OutcomeKind, Phase, QueueState,
};

impl ClusterState {
    pub(super) fn submit(
        &mut self,
        actor: Option<&Actor>,
        mut submission: Submission,
        spec: Option<Box<JobSpec>>,
    ) -> CommandResult {
        let Some(mut spec) = spec.map(|spec| *spec) else {
            let message = "no coordinator has parsed the submitted job; submit it again";
            return Err(Refusal::BadJob(message.to_owned()));
        };
        if let Some(branch) = &submission.branch {
            self.check_branch(branch, &submission, &spec)?;
        }
        let stays_open = !submission.fresh && !submission.has_no_processes;
        let open = self
            .jobs
            .get(&spec.name)
            .filter(|job| stays_open && !job.has_ended());
        let (queue, update) = match open {
            Some(job) => (QueueState::default(), self.readmit(actor, job, &spec)?),
            None => match self.admit(actor, &spec) {
                Ok(queue) => (queue, JobUpdate::default()),
                Err(refusal) => return self.already_finished(submission, spec).ok_or(refusal),
            },
        };
        self.policy.add_default_requests(&mut spec);
        let storage = super::outputs::Storage::of(&submission, &spec);
        let secrets = std::mem::take(&mut submission.secrets);
        let effect = match submission.branch.take() {
            Some(branch) if branch.parent.is_some() => self.fork(*branch, submission, spec),
            Some(branch) => self.rewind(*branch, submission, spec)?,
            None => self.submit_spec(submission, spec)?,
        };
        match &effect {
            Effect::Queued { job, from } => {
                if !queue.pending.is_empty() {
                    self.dependents.insert(job.clone());
                }
                let default_limit_ms = self.policy.default_time_limit_ms;
                let job = self.job_mut(job)?;
                job.secrets = secrets;
                let previous = std::mem::replace(&mut job.queue, queue);
                if from.0 > 0 {
                    let run_ms = (previous.ended_ms).map_or(previous.earlier_run_ms, |ended_ms| {
                        previous.run_ms(ended_ms)
                    });
                    job.queue.resumed_run_ms = previous.resumed_run_ms.saturating_add(run_ms);
                }
                storage.apply_to(&mut job.outputs);
                job.spec.queue.time_limit_ms = job.spec.queue.time_limit_ms.or(default_limit_ms);
            }
            Effect::AlreadyRunning { job } => {
                let job = self.job_mut(job)?;
                job.update(update);
                let queue = &mut job.queue;
                queue.submitted_priority = update.priority.unwrap_or(queue.submitted_priority);
                queue.submitted_time_limit_ms =
                    update.time_limit_ms.or(queue.submitted_time_limit_ms);
                // The running ranks keep their key. Processes that start later get the new values.
                if !secrets.sealed.is_empty() {
                    job.secrets.sealed = secrets.sealed;
                }
            }
            _ => {}
        }
        Ok(effect)
    }

    /// Returns the response to a submission that has nothing left to run, which the queue's rules
    /// need not allow.
    fn already_finished(&self, submission: Submission, spec: JobSpec) -> Option<Effect> {
        let job = self
            .jobs
            .get(&spec.name)
            .filter(|job| job.has_completed() && submission.branch.is_none())?;
        let mut copy = ClusterState::default();
        copy.jobs.insert(spec.name.clone(), Arc::clone(job));
        let effect = copy.submit_spec(submission, spec).ok();
        effect.filter(|effect| matches!(effect, Effect::AlreadyFinished { .. }))
    }

    fn submit_spec(&mut self, submission: Submission, mut spec: JobSpec) -> CommandResult {
        let is_fresh = submission.fresh;
        if submission.rules_version == 0 {
            let default = CheckpointInterval::Steps(CheckpointInterval::LEGACY_STEPS);
            spec.checkpoint.every.get_or_insert(default);
            return self.submit_by_legacy_rules(is_fresh, spec);
        }
        let name = spec.name.clone();
        let is_available = |found: &FoundCheckpoints| {
            !is_fresh
                && found.provenance.is_available_to(&spec, &spec.owner)
                && !self.is_being_deleted(found)
        };
        let found = submission.found.map(|found| *found).filter(is_available);
        let has_no_processes = submission.has_no_processes;
        let Some(job) = self.jobs.get_mut(&name).map(Arc::make_mut) else {
            let mut job = new_job(spec, self.stamp_ms);
            job.ids = submission.new_id.map(Into::into);
            if let Some(found) = found
                && found.is_resumable_by(&job.spec)
            {
                job.import_checkpoints(found, Step(0));
            }
            let from = job.committed_step();
            self.insert_job(name.clone(), job);
            return Ok(Effect::Queued { job: name, from });
        };
        if !is_fresh {
            spec.checkpoint.every = spec.checkpoint.every.or(job.spec.checkpoint.every);
            // Omitting the key must not delete the checkpoints that it has kept.
            spec.checkpoint.keep_every = spec
                .checkpoint
                .keep_every
                .or(job.spec.checkpoint.keep_every);
        }
        let changes = job.spec.table().changed(spec.table());
        let checkpoints = if !is_fresh && (job.has_ended() || has_no_processes) {
            job.checkpoints_to_import(&spec, found)
        } else {
            None
        };
        let mut discarded = Vec::new();
        if is_fresh {
            if !job.has_ended() && !has_no_processes {
                return Err(Refusal::StillRunning(name));
            }
            discarded = job.take_checkpoints_of_short_start();
            job.start_over(&spec.owner, submission.new_id);
        } else if checkpoints.is_none() {
            if changes.iter().any(|change| !change.is_resumable()) {
                let incompatible = changes.into_iter();
                let incompatible = incompatible.filter(|change| !change.is_resumable());
                let changes = incompatible.collect();
                return Err(Refusal::IdentityMismatch { job: name, changes });
            }
            // No process is left that could continue with the old settings.
            // A time limit starts again too, because the time between runs must not count.
            let replaces_job = has_no_processes
                && (is_changed(&job.spec, &spec) || spec.queue.time_limit_ms.is_some());
            if !job.has_ended() && !replaces_job {
                return resubmit_running(job, &spec, changes);
            }
            if let Phase::Ended(outcome) = &job.phase
                && outcome.kind == OutcomeKind::Completed
                && match outcome.reason.as_str() {
                    "" => has_enough_steps(job.spec.stop, spec.stop, outcome.step),
                    // The ranks stopped early, and only they can tell whether training would
                    // continue with different settings. A user program may have changed its
                    // settings in its own code.
                    _ => changes.is_empty() && spec.table().get(keys::program::COMMAND).is_none(),
                }
                && !job.manifests.is_empty()
            {
                return Ok(Effect::AlreadyFinished {
                    job: name,
                    step: outcome.step,
                });
            }
        }
        if !is_fresh && !changes.is_empty() {
            job.prepare_settings_change();
        }
        if !job.has_ended() {
            // The previous run did not end the job, but none of its processes is alive.
            job.end(job.outcome_at_checkpoint(OutcomeKind::Interrupted, String::new()));
        }
        let has_same_owner = job.spec.owner == spec.owner;
        job.queue(spec, self.stamp_ms);
        if has_same_owner {
            job.replaced_checkpoints = discarded;
        }
        if let Some(checkpoints) = checkpoints {
            job.import(checkpoints);
        }
        let from = job.committed_step();
        self.open.insert(name.clone());
        Ok(Effect::Queued { job: name, from })
    }
}

/// Applies the worker settings of a new submission to a job that is still running.
fn resubmit_running(job: &mut Job, spec: &JobSpec, changes: Vec<Change>) -> CommandResult {
    let name = spec.name.clone();
    if job.spec.work.identity != spec.work.identity {
        return Err(Refusal::SettingsMismatch { job: name, changes });
    }
    // Running ranks cannot start to encrypt, and the submitter must not assume they do.
    if spec.is_encrypted() && !job.spec.is_encrypted() {
        let changes = vec![encryption_change(spec.table())];
        return Err(Refusal::SettingsMismatch { job: name, changes });
    }
    // Running ranks keep the state layout and the device kind that they started with.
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
    Ok(Effect::AlreadyRunning { job: name })
}

/// Returns the change from an unencrypted job to one with the table `new`.
fn encryption_change(new: &Table) -> Change {
    let entry = new
        .iter()
        .find(|(key, _)| *key == keys::workers::ENCRYPT.path());
    Change {
        key: keys::workers::ENCRYPT.to_string(),
        old: None,
        new: entry.map(|(_, entry)| entry.clone()),
    }
}

fn new_job(spec: JobSpec, submitted_ms: u64) -> Job {
    Job {
        spec,
        ids: None,
        earlier_folders: EarlierFolders::default(),
        phase: Phase::Queued,
        history: History(1),
        generation: Generation(0),
        world: None,
        standbys: BTreeMap::new(),
        newest_process: ProcessId(0),
        excluded_workers: BTreeMap::new(),
        suspect_shards: None,
        abandoned: None,
        manifests: Vec::new(),
        branches: Vec::new(),
        revisions: Vec::new(),
        outputs: JobOutputs::default(),
        previous_checkpoints: None,
        replaced_checkpoints: Vec::new(),
        imported_stamp_ms: 0,
        is_restored: false,
        previous_settings: None,
        ledger: Vec::new(),
        num_worlds_without_progress: 0,
        num_submissions: 1,
        submitted_ms,
        secrets: JobSecrets::default(),
        queue: QueueState::default(),
    }
}

/// Returns whether any part of the spec changes, even a folder. Ignores the submitter and the
/// number of ranks, which may change while the job runs.
fn is_changed(old: &JobSpec, new: &JobSpec) -> bool {
    let WorkersSpec {
        redundancy,
        partition,
        device,
        ..
    } = new.workers;
    let workers = WorkersSpec {
        redundancy,
        partition,
        device,
        ..old.workers
    };
    let new = JobSpec {
        workers,
        owner: old.owner.clone(),
        ..new.clone()
    };
    *old != new
}

/// Returns whether a job that stopped at `step` under the stop condition `old` also satisfies the
/// stop condition `new`.
fn has_enough_steps(old: StopSpec, new: StopSpec, step: Step) -> bool {
    match (old, new) {
        (StopSpec::Epochs(old), StopSpec::Epochs(new)) => new <= old,
        (_, StopSpec::Steps(new)) => new <= step.0,
        (StopSpec::Steps(_), StopSpec::Epochs(_)) => false,
    }
}

impl Job {
    /// Queues the job again with a newly submitted spec.
    fn queue(&mut self, spec: JobSpec, submitted_ms: u64) {
        self.remember_folders();
        self.record_earlier_steps();
        // A new history invalidates the steps applied after the last checkpoint.
        self.history = self.history.next();
        self.spec = spec;
        self.phase = Phase::Queued;
        self.num_worlds_without_progress = 0;
        self.suspect_shards = None;
        self.excluded_workers.clear();
        self.replaced_checkpoints.clear();
        self.is_restored = false;
        self.num_submissions += 1;
        self.submitted_ms = submitted_ms;
    }

    /// Prepares the job for different settings. Its checkpoints keep the digest of the settings
    /// that produced them, and the old settings are saved so that the next start can report the
    /// changes.
    fn prepare_settings_change(&mut self) {
        self.record_identity_in_checkpoints();
        if self.previous_settings.is_none() {
            self.previous_settings = Some(self.spec.table().settings());
        }
    }

    fn record_identity_in_checkpoints(&mut self) {
        let unlabelled = self.manifests.iter_mut();
        for manifest in unlabelled.filter(|manifest| manifest.identity.is_empty()) {
            manifest.identity.clone_from(&self.spec.work.identity);
        }
    }
}
