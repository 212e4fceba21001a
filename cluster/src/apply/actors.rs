//! Applies a command on behalf of a client of a secure cluster: checks that a submitter owns the
//! job, and records the command in the audit log.

use super::{CommandResult, Effect, Refusal};
use crate::access::{AccessCommand, Actor, AuditRecord, check_name};
use crate::command::{Command, QueueCommand, RemovalCommand};
use crate::ids::JobName;
use crate::state::{ClusterState, StopReason};

impl ClusterState {
    /// Ownership is checked here, not by the service, because two users may submit the same name
    /// concurrently.
    pub(super) fn apply_as(
        &mut self,
        actor: Actor,
        command: Command,
        entry_ms: u64,
    ) -> CommandResult {
        let (action, target) = describe(&command);
        let is_refusal = matches!(
            command,
            Command::Access(AccessCommand::RecordRefusal { .. })
        );
        // Not even an admin's submission may continue another user's job: the job would get the
        // admin's secrets, or its checkpoint would be loaded under the admin's account. The
        // exception is the launcher of a run, whose private cluster has only one user.
        let continues_for = match &command {
            Command::Submit {
                submission,
                spec: Some(spec),
            } if !submission.fresh && !submission.has_no_processes => Some(&spec.owner),
            _ => None,
        };
        let is_foreign = |name: &JobName| {
            name.user()
                .is_some_and(|user| !actor.can_access_job_of(user))
                || self.jobs.get(name).is_some_and(|job| {
                    // A job from before the cluster was secured may have an owner that no login can
                    // have.
                    let owner = &job.spec.owner;
                    !actor.can_access_job_of(owner)
                        || continues_for.is_some_and(|submitter| {
                            submitter != owner && check_name(owner).is_ok()
                        })
                })
        };
        let response = match command.job().filter(is_foreign) {
            Some(job) => Err(Refusal::ForeignJob(job.to_string())),
            None if is_refusal => Ok(Effect::Registered),
            None => self.apply_command(Some(&actor), command, entry_ms),
        };
        self.audit.push(AuditRecord {
            seq: self.audit.next_seq(),
            stamp_ms: entry_ms,
            actor,
            action,
            target,
            is_refused: is_refusal || response.is_err(),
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
        Command::Submit { submission, .. } => match &submission.branch {
            None => ("submit", job),
            Some(branch) => match &branch.parent {
                None => ("rewind", format!("{job} to step {}", branch.step.0)),
                Some(parent) => (
                    "fork",
                    format!("{job} from {parent} at step {}", branch.step.0),
                ),
            },
        },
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
            ..
        } => {
            let action = if *is_draining { "drain" } else { "undo-drain" };
            (action, worker.to_string())
        }
        Command::DrainIfIdle { worker, .. } => ("drain", worker.to_string()),
        Command::Access(command) => command.describe(),
        Command::Queue(QueueCommand::Update { update, .. }) => {
            let action = match update.is_held {
                Some(true) => "hold",
                Some(false) => "release",
                None => "update",
            };
            let priority = update.priority.map(|value| format!(" priority={value}"));
            let limit = (update.time_limit_ms).map(|ms| format!(" time_limit_ms={ms}"));
            (
                action,
                [Some(job), priority, limit].into_iter().flatten().collect(),
            )
        }
        Command::Queue(QueueCommand::SetPolicy(policy)) => match policy.text {
            Some(_) => ("set-policy", job),
            None => ("clear-policy", job),
        },
        Command::Queue(QueueCommand::Remove(RemovalCommand::Jobs { jobs, .. })) => (
            "remove",
            Vec::from_iter(jobs.iter().map(|it| it.job.as_str())).join(" "),
        ),
        Command::Queue(QueueCommand::Forget { jobs }) => (
            "remove-record",
            Vec::from_iter(jobs.keys().map(JobName::as_str)).join(" "),
        ),
        Command::Queue(QueueCommand::Remove(RemovalCommand::Worker(worker))) => {
            ("remove-worker", worker.to_string())
        }
        // The leader proposes these itself, without an actor.
        Command::RegisterWorker { .. }
        | Command::AutoDrain { .. }
        | Command::SetClock(_)
        | Command::StartWorld { .. }
        | Command::StartStandby { .. }
        | Command::EndStandby { .. }
        | Command::ExcludeWorker { .. }
        | Command::CommitManifest { .. }
        | Command::RejectManifest { .. }
        | Command::RecordHolders { .. }
        | Command::RecordOutputs { .. }
        | Command::RecordWorkerOutputs { .. }
        | Command::EndBeforeStoring { .. }
        | Command::ConfigureProgram { .. }
        | Command::CorrectKind { .. }
        | Command::Queue(_)
        | Command::Recovery(_)
        | Command::Finish { .. } => ("internal", job),
    };
    (action.to_owned(), target)
}
