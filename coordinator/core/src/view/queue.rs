//! User-facing views of the queue: a job's place in it, usage, and the consequences of a policy.

use std::collections::BTreeMap;

use muster_cluster::ids::JobName;
use muster_cluster::policy::DEFAULT_TEAM;
use muster_cluster::state::Job;
use muster_cluster::text::format_count;
use muster_proto::v1;

use super::View;
use crate::io::Now;
use crate::replicated::job_events::goodput_s;

/// The user of the rows that merge the users whom a submitter may not see.
const OTHER_USERS: &str = "(other users)";

impl View<'_> {
    pub(crate) fn queue_view(&self, name: &JobName, job: &Job) -> v1::QueueView {
        let status = self.leader.queue.get(name).filter(|_| !job.has_ended());
        let waiting = status.filter(|_| !job.has_world());
        let limit = status.and_then(|status| status.limit.clone());
        let spec = &job.spec.queue;
        let now_ms = self.clock.stamp_ms(self.now);
        let start_ms = waiting.and_then(|status| status.estimated_start_ms);
        v1::QueueView {
            priority: spec.priority,
            resources: muster_proto::convert::resources_to_proto(&spec.resources),
            team: self.state.policy.team_of(&job.spec).to_owned(),
            position: waiting.and_then(|status| status.position),
            estimated_start_ms: start_ms.map(|ms| self.state.wall_clock.to_wall_ms(ms)),
            held: job.queue.is_held && !job.has_ended(),
            time_limit_ms: spec.time_limit_ms,
            run_ms: job.queue.run_ms(job.queue.ended_ms.unwrap_or(now_ms)),
            resumed_run_ms: job.queue.resumed_run_ms,
            array: (spec.array.as_ref().map(ToString::to_string)).unwrap_or_default(),
            removed_failure: self.replicated.removed_failure(job).unwrap_or_default(),
            rank_limit: limit.as_ref().map(|(limit, _)| *limit),
            limit_reason: limit.map(|(_, reason)| reason).unwrap_or_default(),
        }
    }

    /// Returns the usage by user and team. Users for whom `is_visible` is false are merged.
    #[must_use]
    pub fn usage_view(&self, now: Now, is_visible: impl Fn(&str) -> bool) -> v1::UsageReply {
        let state = self.state;
        let mut accounts = state.usage.accounts.clone();
        for (name, job) in state.open_jobs().filter(|(_, job)| job.generation.0 > 0) {
            let account = accounts.get_mut(&state.account_of(job));
            if let (Some(account), Some(progress)) = (account, self.replicated.job_progress(name)) {
                let (useful_s, measured_s) = goodput_s(job, self.rank_time(name, job, progress));
                account.useful_s += useful_s;
                account.measured_s += measured_s;
            }
        }
        let mut rows: BTreeMap<(&str, &str), v1::UsageRow> = BTreeMap::new();
        for ((user, team), account) in &accounts {
            let account = account.at(self.clock.stamp_ms(now), state.policy.half_life_ms);
            let user = if is_visible(user) { user } else { OTHER_USERS };
            let row = rows.entry((user, team)).or_default();
            row.user = user.to_owned();
            row.team = team.clone();
            row.device_s += account.device_ms as f64 / 1000.0;
            row.recent_device_s += account.recent_device_ms / 1000.0;
            row.useful_s += account.useful_s;
            row.measured_s += account.measured_s;
            row.num_devices += account.num_devices;
            row.num_jobs += account.num_jobs;
        }
        let mut teams = v1::Policy::from(state.policy.as_ref()).teams;
        teams.values_mut().for_each(|team| team.members.clear());
        v1::UsageReply {
            rows: rows.into_values().collect(),
            teams,
            half_life_ms: state.policy.half_life_ms,
        }
    }

    /// Describes the ways in which the current jobs and workers conflict with the policy.
    #[must_use]
    pub fn policy_notes(&self) -> Vec<String> {
        let state = self.state;
        let mut in_use: BTreeMap<&str, u64> = BTreeMap::new();
        for ((_, team), account) in &state.usage.accounts {
            *in_use.entry(team).or_default() += account.num_devices;
        }
        let mut notes = Vec::new();
        for (name, team) in &state.policy.teams {
            let used = in_use.get(name.as_str()).copied().unwrap_or_default();
            let usage = format!("team {name} uses {}", format_count(used, "device"));
            if let Some(cap) = team.cap.filter(|cap| used > u64::from(*cap)) {
                notes.push(format!(
                    "{usage}, more than its cap of {cap}; its jobs shrink to fit, and are \
                     suspended after a checkpoint if that is not enough"
                ));
            } else if team.quota > 0 && used > u64::from(team.quota) {
                notes.push(format!(
                    "{usage}, more than its quota of {}; its jobs keep them until another team \
                     needs them",
                    team.quota
                ));
            }
        }
        let has_cap = state.policy.teams.values().any(|team| team.cap.is_some());
        if has_cap && !state.policy.teams.contains_key(DEFAULT_TEAM) {
            notes.push(format!("users who are not listed in any team have no cap; add [teams.{DEFAULT_TEAM}] to limit them"));
        }
        let teams = state.policy.teams.values();
        let guaranteed: u64 = teams.map(|team| u64::from(team.quota)).sum();
        let online = self.online_workers();
        let nodes = state.nodes.iter();
        let capacity: u64 = nodes
            .filter(|(worker, _)| online.contains(worker.as_str()))
            .map(|(_, node)| u64::from(node.num_devices) + node.gpus.len() as u64)
            .sum();
        if guaranteed > capacity {
            notes.push(format!(
                "the quotas add up to {}, but the online workers have {capacity}; lower the quotas \
                 or add workers to guarantee them",
                format_count(guaranteed, "device")
            ));
        }
        notes
    }
}
