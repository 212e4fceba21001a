//! Protobuf conversions of the queue's settings, state and commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::command::{JobUpdate, QueueCommand};
use muster_cluster::ids::{Generation, JobName};
use muster_cluster::job::queue::{
    Condition, Labels, MAX_LABELS, MAX_PRIORITY, QueueSpec, parse_label,
};
use muster_cluster::policy::{IdleAction, IdleGpus, Policy, Retention, Team};
use muster_cluster::quantity::MAX_DURATION_MS;
use muster_cluster::state::{Account, Eviction, QueueState, Usage};
use v1::queue_command::Command as Wire;

use super::error::{BadMessage, invalid};
use super::resources::{resources_from_proto, resources_to_proto};
use super::values::job_name;
use crate::v1;

/// Returns `None` for the default settings, so that such a job is stored as in earlier builds.
pub(super) fn spec_to_proto(spec: &QueueSpec) -> Option<v1::QueueSpec> {
    (*spec != QueueSpec::default()).then(|| v1::QueueSpec {
        priority: spec.priority,
        resets_priority: spec.resets_priority,
        team: spec.team.clone(),
        time_limit_ms: spec.time_limit_ms,
        after: dependencies_to_proto(&spec.after),
        labels: spec.labels.clone(),
        gpu_model: spec.gpu_model.clone(),
        starts_held: spec.starts_held,
        array: spec.array.as_ref().map(ToString::to_string),
        array_limit: spec.array_limit,
        resources: resources_to_proto(&spec.resources),
    })
}

pub(super) fn spec_from_proto(message: v1::QueueSpec) -> Result<QueueSpec, BadMessage> {
    Ok(QueueSpec {
        priority: message.priority,
        resets_priority: message.resets_priority,
        team: message.team,
        time_limit_ms: message.time_limit_ms,
        after: dependencies_from_proto(message.after)?,
        labels: message.labels,
        gpu_model: message.gpu_model,
        starts_held: message.starts_held,
        array: message.array.as_deref().map(job_name).transpose()?,
        array_limit: message.array_limit,
        resources: resources_from_proto(&message.resources.unwrap_or_default())?,
    })
}

pub(super) fn state_to_proto(state: &QueueState) -> v1::QueueState {
    v1::QueueState {
        held: state.is_held,
        pending: dependencies_to_proto(&state.pending),
        failed_dependency: state.failed_dependency.as_ref().map(ToString::to_string),
        running_since_ms: state.running_since_ms,
        idle_since_ms: state.idle_since_ms,
        earlier_run_ms: state.earlier_run_ms,
        resumed_run_ms: state.resumed_run_ms,
        eviction: state.eviction.as_ref().map(eviction_to_proto),
        ended_ms: state.ended_ms,
        stopping_since_ms: state.stopping_since_ms,
        submitted_priority: state.submitted_priority,
        submitted_time_limit_ms: state.submitted_time_limit_ms,
    }
}

pub(super) fn state_from_proto(message: v1::QueueState) -> Result<QueueState, BadMessage> {
    let failed_dependency = message.failed_dependency.as_deref().map(job_name);
    Ok(QueueState {
        is_held: message.held,
        pending: dependencies_from_proto(message.pending)?,
        failed_dependency: failed_dependency.transpose()?,
        running_since_ms: message.running_since_ms,
        idle_since_ms: message.idle_since_ms,
        earlier_run_ms: message.earlier_run_ms,
        resumed_run_ms: message.resumed_run_ms,
        eviction: message.eviction.map(eviction_from_proto),
        ended_ms: message.ended_ms,
        stopping_since_ms: message.stopping_since_ms,
        submitted_priority: message.submitted_priority,
        submitted_time_limit_ms: message.submitted_time_limit_ms,
    })
}

pub(super) fn labels_from_proto(labels: Labels) -> Result<Labels, BadMessage> {
    if labels.len() > MAX_LABELS {
        return Err(invalid("labels", format!("the limit is {MAX_LABELS}")));
    }
    for (key, value) in &labels {
        parse_label(&format!("{key}={value}")).map_err(|error| invalid("label", error.into()))?;
    }
    Ok(labels)
}

pub(super) fn command_to_proto(command: &QueueCommand) -> v1::QueueCommand {
    let is_idle = match command {
        QueueCommand::SetIdle { is_idle, .. } => Some(*is_idle),
        _ => None,
    };
    let command = match command {
        QueueCommand::Update { job, update } => Wire::Update(v1::JobUpdate {
            job: job.to_string(),
            priority: update.priority,
            time_limit_ms: update.time_limit_ms,
            held: update.is_held,
        }),
        QueueCommand::SetIdle { job, .. } => Wire::Update(v1::JobUpdate {
            job: job.to_string(),
            ..v1::JobUpdate::default()
        }),
        QueueCommand::SetPolicy(policy) => Wire::SetPolicy(policy.as_ref().into()),
        QueueCommand::Evict {
            job,
            generation,
            eviction,
        } => Wire::Evict(v1::Evict {
            job: job.to_string(),
            generation: generation.0,
            eviction: Some(eviction_to_proto(eviction)),
        }),
        QueueCommand::SuspendAndHold {
            job,
            generation,
            reason,
        } => Wire::SuspendAndHold(v1::SuspendAndHold {
            job: job.to_string(),
            generation: generation.0,
            reason: reason.clone(),
        }),
        QueueCommand::CancelDependent { job, reason } => {
            Wire::CancelDependent(v1::CancelDependent {
                job: job.to_string(),
                reason: reason.clone(),
            })
        }
        QueueCommand::Remove(removal) => Wire::Remove(removal.into()),
        QueueCommand::Forget { jobs } => Wire::Forget(v1::ForgetJobs {
            jobs: (jobs.iter().map(|(job, ms)| (job.to_string(), *ms))).collect(),
        }),
    };
    v1::QueueCommand {
        command: Some(command),
        is_idle,
    }
}

pub(super) fn command_from_proto(message: v1::QueueCommand) -> Result<QueueCommand, BadMessage> {
    let command = message.command.ok_or(BadMessage::Missing("command"))?;
    Ok(match command {
        Wire::Update(update) => match message.is_idle {
            Some(is_idle) => QueueCommand::SetIdle {
                job: job_name(&update.job)?,
                is_idle,
            },
            None => job_update(&update)?,
        },
        Wire::SetPolicy(policy) => QueueCommand::SetPolicy(Arc::new(policy.into())),
        Wire::Evict(evict) => QueueCommand::Evict {
            job: job_name(&evict.job)?,
            generation: Generation(evict.generation),
            eviction: eviction_from_proto(evict.eviction.ok_or(BadMessage::Missing("eviction"))?),
        },
        Wire::SuspendAndHold(suspend) => QueueCommand::SuspendAndHold {
            job: job_name(&suspend.job)?,
            generation: Generation(suspend.generation),
            reason: suspend.reason,
        },
        Wire::CancelDependent(cancel) => QueueCommand::CancelDependent {
            job: job_name(&cancel.job)?,
            reason: cancel.reason,
        },
        Wire::Remove(removal) => QueueCommand::Remove(removal.try_into()?),
        Wire::Forget(v1::ForgetJobs { jobs }) => QueueCommand::Forget {
            jobs: (jobs.iter().map(|(job, ms)| Ok((job_name(job)?, *ms))))
                .collect::<Result<_, BadMessage>>()?,
        },
    })
}

/// Converts a client's request to change a job into a command.
///
/// # Errors
/// Returns an error if the name is invalid or a value is out of range.
pub fn job_update(message: &v1::JobUpdate) -> Result<QueueCommand, BadMessage> {
    if !(-MAX_PRIORITY..=MAX_PRIORITY).contains(&message.priority.unwrap_or(0)) {
        let expected = format!("expected -{MAX_PRIORITY} to {MAX_PRIORITY}");
        return Err(invalid("priority", expected));
    }
    if !(1..=MAX_DURATION_MS).contains(&message.time_limit_ms.unwrap_or(1)) {
        return Err(invalid("time limit", "expected 1 ms to 100 years".into()));
    }
    Ok(QueueCommand::Update {
        job: job_name(&message.job)?,
        update: JobUpdate {
            priority: message.priority,
            time_limit_ms: message.time_limit_ms,
            is_held: message.held,
        },
    })
}

impl From<&Policy> for v1::Policy {
    fn from(policy: &Policy) -> Self {
        let team = |(name, team): (&String, &Team)| {
            let team = v1::Team {
                quota: team.quota,
                cap: team.cap,
                weight: team.weight,
                members: team.members.iter().cloned().collect(),
            };
            (name.clone(), team)
        };
        Self {
            text: policy.text.clone(),
            fair_share: policy.fair_share,
            default_millicpus: policy.default_millicpus,
            default_memory_bytes: policy.default_memory_bytes,
            hide_gpus: policy.hide_gpus,
            login_lifetime_ms: policy.login_lifetime_ms,
            idle_gpus: policy.idle_gpus.map(|limit| v1::IdleGpus {
                timeout_ms: limit.timeout_ms,
                max_utilization: limit.max_utilization,
                stops: limit.action == IdleAction::Stop,
            }),
            half_life_ms: policy.half_life_ms,
            min_run_ms: policy.min_run_ms,
            grace_ms: policy.grace_ms,
            default_time_limit_ms: policy.default_time_limit_ms,
            max_time_limit_ms: policy.max_time_limit_ms,
            max_priority: policy.max_priority,
            max_jobs_per_user: policy.max_jobs_per_user,
            teams: policy.teams.iter().map(team).collect(),
            user_priorities: policy.user_priorities.clone(),
            retention_max_age_ms: policy.retention.max_age_ms,
            retention_max_bytes: policy.retention.max_bytes,
            retention_size_grace_ms: policy.retention.size_grace_ms,
            retention_deletes_files: policy.retention.deletes_files,
        }
    }
}

impl From<v1::Policy> for Policy {
    fn from(message: v1::Policy) -> Self {
        let team = |(name, team): (String, v1::Team)| {
            let team = Team {
                quota: team.quota,
                cap: team.cap,
                weight: team.weight,
                members: team.members.into_iter().collect(),
            };
            (name, team)
        };
        Self {
            text: message.text,
            fair_share: message.fair_share,
            default_millicpus: message.default_millicpus,
            default_memory_bytes: message.default_memory_bytes,
            hide_gpus: message.hide_gpus,
            login_lifetime_ms: message.login_lifetime_ms,
            idle_gpus: message.idle_gpus.map(|limit| IdleGpus {
                timeout_ms: limit.timeout_ms,
                max_utilization: limit.max_utilization,
                action: if limit.stops {
                    IdleAction::Stop
                } else {
                    IdleAction::Suspend
                },
            }),
            half_life_ms: message.half_life_ms,
            min_run_ms: message.min_run_ms,
            grace_ms: message.grace_ms,
            default_time_limit_ms: message.default_time_limit_ms,
            max_time_limit_ms: message.max_time_limit_ms,
            max_priority: message.max_priority,
            max_jobs_per_user: message.max_jobs_per_user,
            teams: message.teams.into_iter().map(team).collect(),
            user_priorities: message.user_priorities,
            retention: Retention {
                max_age_ms: message.retention_max_age_ms,
                max_bytes: message.retention_max_bytes,
                size_grace_ms: message.retention_size_grace_ms,
                deletes_files: message.retention_deletes_files,
            },
        }
    }
}

/// Converts the usage to its snapshot form.
#[must_use]
pub fn usage_to_proto(usage: &Usage) -> Vec<v1::UsageAccount> {
    let account = |((user, team), account): (&(String, String), &Account)| v1::UsageAccount {
        user: user.clone(),
        team: team.clone(),
        updated_ms: account.updated_ms,
        device_ms: account.device_ms,
        recent_device_ms: account.recent_device_ms,
        useful_s: account.useful_s,
        measured_s: account.measured_s,
    };
    usage.accounts.iter().map(account).collect()
}

/// Reads the usage from a snapshot. Restoring the jobs afterwards adds their current devices.
#[must_use]
pub fn usage_from_proto(accounts: Vec<v1::UsageAccount>) -> Usage {
    let account = |message: v1::UsageAccount| {
        let account = Account {
            updated_ms: message.updated_ms,
            device_ms: message.device_ms,
            recent_device_ms: message.recent_device_ms,
            useful_s: message.useful_s,
            measured_s: message.measured_s,
            ..Account::default()
        };
        ((message.user, message.team), account)
    };
    Usage {
        accounts: accounts.into_iter().map(account).collect(),
    }
}

fn eviction_to_proto(eviction: &Eviction) -> v1::Eviction {
    let Eviction { requeues, reason } = eviction.clone();
    v1::Eviction { requeues, reason }
}

fn eviction_from_proto(v1::Eviction { requeues, reason }: v1::Eviction) -> Eviction {
    Eviction { requeues, reason }
}

fn dependencies_to_proto(jobs: &BTreeMap<JobName, Condition>) -> BTreeMap<String, i32> {
    let dependency = |(job, condition): (&JobName, &Condition)| {
        let condition = match condition {
            Condition::Success => v1::Condition::Success,
            Condition::Failure => v1::Condition::Failure,
            Condition::Any => v1::Condition::Any,
        };
        (job.to_string(), condition.into())
    };
    jobs.iter().map(dependency).collect()
}

fn dependencies_from_proto(
    jobs: BTreeMap<String, i32>,
) -> Result<BTreeMap<JobName, Condition>, BadMessage> {
    let dependency = |(job, number): (String, i32)| {
        let condition = match v1::Condition::try_from(number) {
            Ok(v1::Condition::Success) => Condition::Success,
            Ok(v1::Condition::Failure) => Condition::Failure,
            Ok(v1::Condition::Any) => Condition::Any,
            _ => return Err(invalid("dependency", format!("unknown value {number}"))),
        };
        Ok((job_name(&job)?, condition))
    };
    jobs.into_iter().map(dependency).collect()
}
