//! Applies committed Raft log entries to the cluster state. The result is identical on every
//! replica.
//!
//! The leader also updates its observations when an entry starts a new world.

use std::sync::Arc;

use muster_cluster::apply::{CommandResult, Effect};
use muster_cluster::command::{Command, QueueCommand, RecoveryCommand, StampedCommand};
use muster_cluster::ids::JobName;
use muster_proto::convert::{BadMessage, LogEntry};

use super::{Coordinator, Output, PendingReply, Reply, ReplyTo};

impl Coordinator {
    pub(super) fn apply(
        &mut self,
        index: u64,
        data: &[u8],
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        self.snapshots.record_applied(data.len());
        match LogEntry::decode(data) {
            Ok(LogEntry::Command(stamped)) => self.apply_command(stamped, request, outputs),
            Ok(LogEntry::Commands(commands)) => {
                let proposals = request.map(|first| self.leader.batches.complete(first));
                let mut proposals = proposals.into_iter().flatten();
                for stamped in commands {
                    self.apply_command(stamped, proposals.next(), outputs);
                }
            }
            Ok(LogEntry::Records(records)) if records.observed.is_empty() => {
                self.apply_stamp(records.stamp_ms, request);
            }
            Ok(LogEntry::Records(records)) => self.apply_records(records, request, outputs),
            Ok(LogEntry::MemberAnnounced(member)) => {
                self.leader
                    .in_flight
                    .retain(|_, proposal| Some(*proposal) != request);
                self.members.apply_announcement(member);
                self.output_members(outputs);
            }
            Err(error) => {
                let reason =
                    format!("log entry {index} was written by an incompatible version: {error}");
                outputs.push(Output::Broken { reason });
            }
        }
    }

    fn apply_command(
        &mut self,
        mut stamped: StampedCommand,
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        if let Command::Submit { submission, spec } = &mut stamped.command
            && spec.is_none()
        {
            // The first release logged only the job file's text, so parse it here. An invalid job
            // is refused when the command is applied.
            *spec = self.resolve_submission(submission, None).ok();
        }
        if let Some(id) = stamped.request
            && self.state.response_to(id).is_some()
        {
            // The client retried before its first entry was applied. The duplicate changes nothing
            // and publishes no event.
            let response = self.state.apply(stamped);
            return self.finish_proposal(request, response, outputs);
        }
        let names = stamped.command.required_jobs();
        for name in &names {
            if let Err(error) = self.unarchive(name) {
                let reason = format!("job {name} was written by an incompatible version: {error}");
                outputs.push(Output::Broken { reason });
                return;
            }
        }
        let compares_ids = match &stamped.command {
            Command::Submit { submission, .. } => submission.new_id.is_some(),
            command => matches!(command, Command::Recovery(_)),
        };
        if let Some(name) = stamped.command.job().filter(|_| compares_ids) {
            self.pin_ids(&name);
        }
        self.change_state(stamped, request, outputs);
        for name in names {
            self.archive_if_ended(name);
        }
    }

    /// Moves a job that a command refers to from the archive back into the state.
    fn unarchive(&mut self, name: &JobName) -> Result<(), BadMessage> {
        if let Some((job, progress)) = self.archive.remove(name, &self.options.resolve_job)? {
            self.changes.record(name, &job.spec.owner);
            self.state
                .restore_job(name.clone(), Arc::unwrap_or_clone(job));
            self.progress.insert(name.clone(), progress);
        }
        Ok(())
    }

    /// Moves a job from the state to the archive if it has ended.
    fn archive_if_ended(&mut self, name: JobName) {
        if let Some(job) = self.state.remove_ended(&name) {
            let progress = self.progress.remove(&name).unwrap_or_default();
            self.changes.record(&name, &job.spec.owner);
            self.archive.insert(name, &job, &progress);
        }
    }

    fn change_state(
        &mut self,
        stamped: StampedCommand,
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        self.pacing.note_change();
        // A job added to a long queue waits for the leader's next decision.
        let is_submission = matches!(stamped.command, Command::Submit { .. });
        self.needs_decision |= !is_submission || !self.has_long_queue();
        // A submission's events are built from the result alone, so skip cloning the command.
        let command = (!is_submission).then(|| stamped.command.clone());
        let last_world = match &command {
            Some(Command::StartWorld { job, .. } | Command::ConfigureProgram { job, .. })
                if self.is_leader =>
            {
                self.state.jobs.get(job).and_then(|job| job.world.clone())
            }
            _ => None,
        };
        let ending_job = match &command {
            Some(Command::Finish { job, .. }) if self.is_leader => {
                self.state.jobs.get(job).cloned()
            }
            _ => None,
        };
        if let Some(Command::SetClock(step)) = command {
            self.shift_progress(step);
        }
        let merges_steps = matches!(&stamped.command, Command::Submit { submission, .. } if submission.rules_version >= 4);
        let has_no_processes = matches!(&stamped.command, Command::Submit { submission, .. } if submission.has_no_processes);
        let removed_jobs = self.jobs_to_remove(command.as_ref());
        self.demands.take();
        let response = self.state.apply(stamped);
        match (&command, &response) {
            (_, Ok(Effect::Queued { job, .. })) => {
                self.assign_removal_round(job);
                self.changes.record(job, &self.state.jobs[job].spec.owner);
                (self.archive.removed_failures).on_submitted(&self.state.jobs[job].spec);
            }
            // Some of the previous run's workers may never return to report the loss of their ranks.
            (_, Ok(Effect::AlreadyRunning { job })) if has_no_processes && self.is_leader => {
                let reason = "the previous run was killed".to_owned();
                self.tracker_mut(job).observed.unrecoverable_reason = Some(reason);
            }
            // The views of ended jobs have their teams and times.
            (Some(Command::Queue(QueueCommand::SetPolicy(_)) | Command::SetClock(_)), Ok(_)) => {
                self.changes.record_all();
            }
            (Some(Command::Queue(QueueCommand::Forget { jobs })), Ok(_)) => self.remove_jobs(jobs),
            (Some(Command::Queue(QueueCommand::Remove(removal))), Ok(_)) => {
                self.on_removal(removal, &removed_jobs, outputs);
            }
            (Some(Command::Recovery(RecoveryCommand::AdoptCheckpoints { job, .. })), Ok(_)) => {
                self.publish_adopted_checkpoints(job, outputs);
            }
            _ => {}
        }
        let new_world = match &response {
            Ok(Effect::WorldStarted { job }) if self.is_leader => {
                let world = self.state.jobs.get(job).and_then(|job| job.world.clone());
                world.map(|world| (job.clone(), world))
            }
            _ => None,
        };
        if let Some((job, world)) = &new_world {
            self.track_next_world(job, last_world.as_ref(), world);
        }
        if self.is_leader && response.is_ok() {
            match &command {
                Some(Command::Recovery(RecoveryCommand::IdentifyCluster(_))) => {
                    outputs.extend(
                        self.leader
                            .links
                            .iter()
                            .map(|(session, _)| self.welcome(session)),
                    );
                }
                Some(Command::EndStandby { job, process, .. }) => {
                    if let Some(world) = self.leader.worlds.get_mut(job) {
                        world.remove_process(*process);
                    }
                }
                Some(Command::Drain {
                    worker,
                    is_draining: false,
                    ..
                }) => {
                    self.leader.start_failures.reset(worker);
                    self.leader.clear_gpu_faults(worker, outputs);
                }
                Some(Command::AutoDrain {
                    worker,
                    drain: None,
                }) => self.leader.start_failures.reset(worker),
                Some(Command::Finish { job, outcome, .. }) => {
                    if let Some(ending_job) = ending_job {
                        self.record_job_end(job, &ending_job, outcome);
                    }
                }
                Some(Command::Queue(QueueCommand::SetPolicy(_))) => {
                    self.leader.restart_idle_times();
                    let sessions = self.leader.links.iter().map(|(session, _)| session);
                    outputs.extend(sessions.map(|session| self.log_retention_message(session)));
                }
                _ => {}
            }
        }
        self.publish_events(command.as_ref(), &response, outputs);
        if let Ok(Effect::Queued { job, .. }) = &response
            && let Some(progress) = self.progress.get_mut(job)
        {
            Arc::make_mut(progress).goodput.merges_steps = merges_steps;
        }
        if let Some((job, world)) = &new_world {
            self.queue_rank_events(job, world);
        }
        self.finish_proposal(request, response, outputs);
    }

    /// Delivers the result of an applied proposal to the client or leader task that made it.
    fn finish_proposal(
        &mut self,
        request: Option<u64>,
        response: CommandResult,
        outputs: &mut Vec<Output>,
    ) {
        let Some(proposal) = request else { return };
        self.leader
            .complete_leader_proposal(proposal, &response, outputs);
        if let Some(PendingReply::Command(reply_to)) = self.leader.pending_replies.remove(&proposal)
        {
            self.send_response(reply_to, response, outputs);
        }
    }

    /// Sends a client the response to its command.
    pub(super) fn send_response(
        &self,
        reply_to: ReplyTo,
        response: CommandResult,
        outputs: &mut Vec<Output>,
    ) {
        let first_event = match &response {
            Ok(
                Effect::Queued { job, .. }
                | Effect::AlreadyRunning { job }
                | Effect::AlreadyFinished { job, .. },
            ) => self
                .job_and_progress(job)
                .map_or(0, |(_, progress)| progress.first_event),
            _ => 0,
        };
        let reply = Reply::Applied {
            response,
            first_event,
        };
        outputs.push(Output::Reply { reply_to, reply });
    }
}
