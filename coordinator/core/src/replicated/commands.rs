//! Applies committed commands. The result is identical on every replica.

use std::sync::Arc;

use muster_cluster::apply::{CommandResult, Effect};
use muster_cluster::command::{
    Command, QueueCommand, RecoveryCommand, RemovalCommand, StampedCommand,
};
use muster_cluster::ids::JobName;
use muster_cluster::state::ClockStep;
use muster_proto::convert::BadMessage;

use super::Replicated;
use super::job_events::{publish_adopted_checkpoints, publish_events};
use crate::io::{Output, ms_to_seconds};

/// A command that has been applied, and whose events are not published yet.
pub(crate) struct Applied {
    /// `None` for a submission.
    pub(crate) command: Option<Command>,
    pub(crate) response: CommandResult,
    /// Whether jobs were removed. Their files stay until the next snapshot.
    pub(crate) has_removals: bool,
    merges_steps: bool,
}

impl Replicated {
    /// Moves the jobs that a command refers to into the state, and returns their names.
    ///
    /// # Errors
    /// Returns the reason why the replica cannot continue, if a job cannot be decoded.
    pub(crate) fn prepare(&mut self, command: &Command) -> Result<Vec<JobName>, String> {
        let names = command.required_jobs();
        for name in &names {
            self.unarchive(name).map_err(|error| {
                format!("job {name} was written by an incompatible version: {error}")
            })?;
        }
        let compares_ids = match command {
            Command::Submit { submission, .. } => submission.new_id.is_some(),
            command => matches!(command, Command::Recovery(_)),
        };
        if let Some(name) = command.job().filter(|_| compares_ids) {
            self.pin_ids(&name);
        }
        Ok(names)
    }

    /// Applies a command after [`Self::prepare`]. Pass the result to [`Self::publish`].
    pub(crate) fn apply(&mut self, stamped: StampedCommand, outputs: &mut Vec<Output>) -> Applied {
        let is_submission = matches!(stamped.command, Command::Submit { .. });
        // A submission's events are built from the result alone, so skip cloning the command.
        let command = (!is_submission).then(|| stamped.command.clone());
        if let Some(Command::SetClock(step)) = command {
            self.shift_progress(step);
        }
        let merges_steps = matches!(&stamped.command, Command::Submit { submission, .. } if submission.rules_version >= 4);
        let removed_jobs = self.jobs_to_remove(command.as_ref());
        let response = self.state.apply(stamped);
        let mut has_removals = false;
        match (&command, &response) {
            (_, Ok(Effect::Queued { job, .. })) => {
                self.assign_removal_round(job);
                self.changes.record(job, &self.state.jobs[job].spec.owner);
                (self.archive.removed_failures).on_submitted(&self.state.jobs[job].spec);
            }
            // The views of ended jobs have their teams and times.
            (Some(Command::Queue(QueueCommand::SetPolicy(_)) | Command::SetClock(_)), Ok(_)) => {
                self.changes.record_all();
            }
            (Some(Command::Queue(QueueCommand::Forget { jobs })), Ok(_)) => {
                has_removals = self.remove_jobs(jobs);
            }
            (
                Some(Command::Queue(QueueCommand::Remove(RemovalCommand::Jobs { jobs, .. }))),
                Ok(_),
            ) => {
                self.on_jobs_removed(jobs, &removed_jobs);
                has_removals = true;
            }
            (Some(Command::Recovery(RecoveryCommand::AdoptCheckpoints { job, .. })), Ok(_)) => {
                publish_adopted_checkpoints(&self.state, &mut self.progress, job, outputs);
            }
            _ => {}
        }
        Applied {
            command,
            response,
            has_removals,
            merges_steps,
        }
    }

    /// Publishes the events of a command.
    pub(crate) fn publish(&mut self, applied: &Applied, outputs: &mut Vec<Output>) {
        let command = applied.command.as_ref();
        let response = &applied.response;
        publish_events(
            &mut self.state,
            &mut self.progress,
            command,
            response,
            outputs,
        );
        if let Ok(Effect::Queued { job, .. }) = response
            && let Some(progress) = self.progress.get_mut(job)
        {
            Arc::make_mut(progress).goodput.merges_steps = applied.merges_steps;
        }
    }

    /// Moves a job from the state to the archive if it has ended.
    pub(crate) fn archive_if_ended(&mut self, name: JobName) {
        if let Some(job) = self.state.remove_ended(&name) {
            let progress = self.progress.remove(&name).unwrap_or_default();
            self.changes.record(&name, &job.spec.owner);
            self.archive.insert(name, &job, &progress);
        }
    }

    /// Moves a job that a command refers to from the archive back into the state.
    fn unarchive(&mut self, name: &JobName) -> Result<(), BadMessage> {
        if let Some((job, progress)) = self.archive.remove(name, &self.resolve_job)? {
            self.changes.record(name, &job.spec.owner);
            self.state
                .restore_job(name.clone(), Arc::unwrap_or_clone(job));
            self.progress.insert(name.clone(), progress);
        }
        Ok(())
    }

    /// Stores the derived IDs of an earlier build's job, before a command that compares them.
    fn pin_ids(&mut self, name: &JobName) {
        let job = self.state.jobs.get(name).filter(|job| job.ids.is_none());
        if let Some(ids) = job.map(|job| self.storage_ids(job))
            && let Some(job) = self.state.jobs.get_mut(name)
        {
            Arc::make_mut(job).ids = Some(ids);
        }
    }

    /// Keeps a jump out of the open jobs' elapsed time and goodput. Call this before the step is
    /// applied.
    fn shift_progress(&mut self, step: ClockStep) {
        let Some(shift) = self.state.wall_clock.shift(step) else {
            return;
        };
        let by_s = shift.by_ms as f64 / 1000.0;
        for progress in self.progress.values_mut() {
            if progress.submitted_s.max(0.0) >= ms_to_seconds(shift.since_ms) {
                let progress = Arc::make_mut(progress);
                progress.submitted_s += by_s;
                progress.goodput.shift(by_s);
            }
        }
    }
}
