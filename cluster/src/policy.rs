//! The queue policy that an admin sets: teams and their shares, limits per user, and retention.

mod file;

use std::collections::{BTreeMap, BTreeSet};

use crate::job::JobSpec;

/// The team of users who belong to no other.
pub const DEFAULT_TEAM: &str = "default";

/// A validated queue policy. The default is a first-come, first-served queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// The file as the admin wrote it; `None` if no policy is configured.
    pub text: Option<String>,
    /// Whether jobs of equal priority are ordered by fair share instead of submission time, and
    /// shrink each other. The shares are those of the teams, or of the users if there are no teams.
    pub fair_share: bool,
    /// The time after which past usage counts half in the fair share.
    pub half_life_ms: u64,
    /// The time for which a job runs before it can be suspended, and keeps its size before it is
    /// resized for fair share.
    pub min_run_ms: u64,
    /// The time that a job may take to stop, before it is killed.
    pub grace_ms: u64,
    /// The highest priority of users who have no limit of their own.
    pub max_priority: Option<i32>,
    /// The maximum number of a user's jobs that are queued or running.
    pub max_jobs_per_user: u32,
    /// The time limit of a job that is submitted without one.
    pub default_time_limit_ms: Option<u64>,
    /// The longest time limit that a user other than an admin may set.
    pub max_time_limit_ms: Option<u64>,
    /// The teams by name.
    pub teams: BTreeMap<String, Team>,
    /// The highest priority of individual users.
    pub user_priorities: BTreeMap<String, i32>,
    /// The limits on the records of finished jobs.
    pub retention: Retention,
    /// The CPUs per rank of a job that requests none, in thousandths.
    pub default_millicpus: Option<u64>,
    /// The memory per rank of a job that requests none.
    pub default_memory_bytes: Option<u64>,
    /// Whether processes on CPU slots see no GPUs.
    pub hide_gpus: bool,
    /// The time after which the logins and tokens of users stop working.
    pub login_lifetime_ms: Option<u64>,
    /// The limit on jobs that leave their GPUs idle.
    pub idle_gpus: Option<IdleGpus>,
}

/// The limit on the time for which all GPUs of a job may be idle.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct IdleGpus {
    pub timeout_ms: u64,
    /// The highest utilization that counts as idle, from 0 to 1.
    pub max_utilization: f64,
    pub action: IdleAction,
}

/// The response to a job whose GPUs stay idle. Either way, the job may save a checkpoint first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleAction {
    /// The job returns to the queue, and is held there.
    Suspend,
    /// The job ends as interrupted.
    Stop,
}

/// A group of users who share a quota. CPU slots and GPUs each count as one device.
#[derive(Clone, Debug, PartialEq)]
pub struct Team {
    /// The number of devices that the team can reclaim from other teams at any time.
    pub quota: u32,
    /// The maximum number of devices that the team uses, even if more are idle.
    pub cap: Option<u32>,
    /// The team's fair share, relative to the weights of the other teams.
    pub weight: f64,
    /// The users who may submit to the team; empty if everyone may.
    pub members: BTreeSet<String>,
}

/// The limits on the records, events and logs of finished jobs. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The time after its end at which a job is removed.
    pub max_age_ms: Option<u64>,
    /// The total size above which the jobs that ended first are removed.
    pub max_bytes: Option<u64>,
    /// The time after its end for which `max_bytes` ignores a job; `None` for the default.
    pub size_grace_ms: Option<u64>,
    /// Whether a removed job's checkpoints, outputs and working directories are deleted too.
    pub deletes_files: bool,
}

impl Retention {
    /// A day, so that a job that ends at night can be downloaded in the morning.
    pub const DEFAULT_SIZE_GRACE_MS: u64 = 86_400_000;
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            text: None,
            fair_share: false,
            half_life_ms: 7 * 86_400_000,
            min_run_ms: 60_000,
            grace_ms: 600_000,
            max_priority: None,
            max_jobs_per_user: 5_000,
            default_time_limit_ms: None,
            max_time_limit_ms: None,
            teams: BTreeMap::new(),
            user_priorities: BTreeMap::new(),
            retention: Retention::default(),
            default_millicpus: None,
            default_memory_bytes: None,
            hide_gpus: false,
            login_lifetime_ms: None,
            idle_gpus: None,
        }
    }
}

impl Default for Team {
    fn default() -> Self {
        Self {
            quota: 0,
            cap: None,
            weight: 1.0,
            members: BTreeSet::new(),
        }
    }
}

impl Policy {
    /// Returns the team that a job is charged to: the one that it names, if its owner may use that
    /// team, or else the first that lists its owner. Without configured teams, a job may name any.
    #[must_use]
    pub fn team_of<'a>(&'a self, spec: &'a JobSpec) -> &'a str {
        let named = spec.queue.team.as_deref().and_then(|name| {
            let Some((name, team)) = self.teams.get_key_value(name) else {
                return self.teams.is_empty().then_some(name);
            };
            let is_allowed = if team.members.is_empty() {
                // A member of a team must not escape its cap by naming the team for everyone else.
                name != DEFAULT_TEAM
            } else {
                team.members.contains(&spec.owner)
            };
            is_allowed.then_some(name.as_str())
        });
        named.unwrap_or_else(|| {
            let mut teams = self.teams.iter();
            let own = teams.find(|(_, team)| team.members.contains(&spec.owner));
            own.map_or(DEFAULT_TEAM, |(name, _)| name)
        })
    }

    /// Fills in the requests that a submitted job omits.
    pub(crate) fn add_default_requests(&self, spec: &mut JobSpec) {
        let resources = &mut spec.queue.resources;
        resources.millicpus = resources.millicpus.or(self.default_millicpus);
        resources.memory_bytes = resources.memory_bytes.or(self.default_memory_bytes);
        if self.hide_gpus && resources.gpus.is_none() {
            resources.gpus = Some(if spec.workers.device.is_cpu() { 0 } else { 1 });
        }
    }

    /// Returns the highest priority that the policy gives a user, if it sets one.
    #[must_use]
    pub fn max_priority_of(&self, user: &str) -> Option<i32> {
        let own = self.user_priorities.get(user).copied();
        own.or(self.max_priority)
    }
}
