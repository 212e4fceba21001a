//! Routes each committed log entry to the replicated state, and its result to the leader's state
//! and the waiting client.

use muster_cluster::apply::{CommandResult, Effect};
use muster_cluster::command::{Command, StampedCommand};
use muster_proto::convert::LogEntry;
use muster_proto::v1;
use v1::observation::Kind as ObservationKind;

use super::Coordinator;
use super::pacing::has_long_queue;
use crate::io::{Output, Reply, ReplyTo};
use crate::leader::applied::{Before, update_job, update_workers};
use crate::leader::pending::PendingReply;
use crate::replicated::submissions::resolve_submission;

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
                self.leader.end_flight(request);
                self.replicated.apply_stamp(records.stamp_ms);
            }
            Ok(LogEntry::Records(records)) => self.apply_records(records, request, outputs),
            Ok(LogEntry::MemberAnnounced(member)) => {
                self.leader.end_flight(request);
                self.replicated.members.apply_announcement(member);
                self.output_members(outputs);
            }
            Err(error) => {
                let reason =
                    format!("log entry {index} was written by an incompatible version: {error}");
                outputs.push(Output::Broken { reason });
            }
        }
    }

    fn apply_records(
        &mut self,
        records: v1::Records,
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(proposal) = request {
            self.leader.observations.mark_applied(proposal);
            // Decisions that were waiting for these observations can proceed.
            let is_routine = |observation: &v1::Observation| {
                matches!(
                    observation.kind,
                    Some(ObservationKind::Record(_) | ObservationKind::Output(_))
                )
            };
            self.needs_decision |=
                !records.observed.iter().all(is_routine) || self.leader.is_deferred;
        }
        (self.replicated).apply_records(records, self.is_leader, outputs);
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
            *spec = resolve_submission(&self.replicated, submission, None).ok();
        }
        if let Some(id) = stamped.request
            && self.replicated.state.response_to(id).is_some()
        {
            // The client retried before its first entry was applied. The duplicate changes nothing
            // and publishes no event.
            let response = self.replicated.state.apply(stamped);
            return self.finish_proposal(request, response, outputs);
        }
        let names = match self.replicated.prepare(&stamped.command) {
            Ok(names) => names,
            Err(reason) => return outputs.push(Output::Broken { reason }),
        };
        self.pacing.note_change();
        // A job added to a long queue waits for the leader's next decision.
        let is_submission = matches!(stamped.command, Command::Submit { .. });
        self.needs_decision |= !is_submission || !has_long_queue(&self.replicated.state);
        let before =
            (self.is_leader).then(|| Before::new(&self.replicated.state, &stamped.command));
        self.leader.demands.take();
        let applied = self.replicated.apply(stamped, outputs);
        self.snapshots.has_removals |= applied.has_removals;
        if let Some(before) = before {
            let leader = &mut self.leader;
            let replicated = &self.replicated;
            let tick_ms = self.last_tick_ms.unwrap_or_default();
            update_job(leader, replicated, before, &applied, tick_ms, self.now);
            update_workers(leader, replicated, &applied, self.timeouts, outputs);
        }
        self.replicated.publish(&applied, outputs);
        self.finish_proposal(request, applied.response, outputs);
        for name in names {
            self.replicated.archive_if_ended(name);
        }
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
        let job = match &response {
            Ok(
                Effect::Queued { job, .. }
                | Effect::AlreadyRunning { job }
                | Effect::AlreadyFinished { job, .. },
            ) => self.replicated.job_and_progress(job),
            _ => None,
        };
        let reply = Reply::Applied {
            response,
            first_event: job.map_or(0, |(_, progress)| progress.first_event),
        };
        outputs.push(Output::Reply { reply_to, reply });
    }
}
