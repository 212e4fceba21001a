//! Applies a command on behalf of a client of a secure cluster: checks that a submitter owns the
//! job, and records the command in the audit log.

use super::{CommandResult, Refusal};
use crate::access::{Actor, AuditRecord};
use crate::command::Command;
use crate::state::{ClusterState, StopReason};

impl ClusterState {
    /// Ownership is checked here, not by the service, because two users may submit the same name
    /// concurrently.
    pub(super) fn apply_as(&mut self, actor: Actor, command: Command) -> CommandResult {
        let (action, target) = describe(&command);
        let is_foreign = |name: &_| {
            let job = self.jobs.get(name);
            job.is_some_and(|job| !actor.can_access_job_of(&job.spec.owner))
        };
        let response = match command.job().filter(is_foreign) {
            Some(job) => Err(Refusal::ForeignJob(job.to_string())),
            None => self.apply_command(command),
        };
        self.audit.push(AuditRecord {
            seq: self.audit.next_seq(),
            stamp_ms: self.stamp_ms,
            actor,
            action,
            target,
            is_refused: response.is_err(),
        });
        response
    }
}

/// Returns a command's action and target. They are stored in snapshots, so their wording must not
/// change.
fn describe(command: &Command) -> (String, String) {
    let job = command.job().map(|job| job.to_string()).unwrap_or_default();
    let (action, target) = match command {
        Command::Submit { submission, .. } if submission.fresh => ("submit-fresh", job),
        Command::Submit { .. } => ("submit", job),
        Command::Stop {
            reason: StopReason::Cancelled,
            ..
        } => ("cancel", job),
        Command::Stop { .. } => ("interrupt", job),
        Command::Scale { max, .. } => ("scale", format!("{job} to {max}")),
        Command::AbandonState { .. } => ("abandon-state", job),
        Command::Drain {
            worker,
            is_draining,
        } => {
            let action = if *is_draining { "drain" } else { "undo-drain" };
            (action, worker.to_string())
        }
        Command::Access(command) => command.describe(),
        // The leader proposes these itself, without an actor.
        Command::RegisterWorker { .. }
        | Command::StartWorld { .. }
        | Command::StartStandby { .. }
        | Command::EndStandby { .. }
        | Command::ExcludeWorker { .. }
        | Command::CommitManifest { .. }
        | Command::RejectManifest { .. }
        | Command::Finish { .. } => ("internal", job),
    };
    (action.to_owned(), target)
}
