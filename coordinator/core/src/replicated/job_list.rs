//! Selects and counts the jobs of a list, without decoding those that have ended. See ADR 92.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::access::Actor;
use muster_cluster::ids::JobName;
use muster_cluster::job::source;
use muster_cluster::state::Job;
use muster_proto::{JobState, v1};

use super::Replicated;
use crate::archive::Listed;

/// A request for one page of the job list.
#[derive(Clone, Copy, Debug)]
pub struct JobQuery<'a> {
    /// `None` if the caller may see all jobs, under their stored names.
    pub caller: Option<&'a Actor>,
    /// The conditions that the jobs meet.
    pub filter: &'a v1::JobFilter,
    /// The revision at which the caller has listed the ended jobs.
    pub since: Option<u64>,
    /// The stored name of the last job on the previous page.
    pub after: &'a str,
    /// The maximum number of jobs.
    pub limit: usize,
}

/// The jobs on one page.
#[derive(Debug, PartialEq, Eq)]
pub struct JobSelection {
    /// Their stored names, sorted.
    pub names: Vec<String>,
    /// Whether more jobs follow.
    pub has_more: bool,
    /// The value for a later [`JobQuery::since`].
    pub revision: u64,
    /// The jobs that the caller must drop. `None` if unchanged jobs were selected too.
    pub removed: Option<Vec<String>>,
}

impl JobQuery<'_> {
    fn may_see(&self, owner: &str) -> bool {
        self.caller.is_none_or(|it| it.can_access_job_of(owner))
    }

    /// `other_names` are those of the job's array and sweep, and its alias.
    fn matches(&self, name: &JobName, owner: &str, other_names: [Option<&str>; 3]) -> bool {
        let filter = self.filter;
        let base = name.as_str().split('@').next();
        let names = || other_names.into_iter().chain([base]).flatten();
        (filter.name.is_empty() || names().any(|it| it == filter.name))
            && names().any(|it| it.starts_with(&filter.prefix))
            && (filter.owner.is_empty() || owner == filter.owner)
            && self.may_see(owner)
    }

    fn matches_open(&self, name: &JobName, job: &Job) -> bool {
        let table = job.spec.table();
        let other_names = [
            job.spec.queue.array.as_ref().map(JobName::as_str),
            table.source_value(source::SWEEP),
            table.source_value(source::ALIAS),
        ];
        !self.filter.skips_open && self.matches(name, &job.spec.owner, other_names)
    }

    fn matches_ended(&self, job: &Listed<'_>) -> bool {
        let other_names = [
            job.array.map(JobName::as_str),
            job.summary.sweep.as_deref(),
            job.summary.alias.as_deref(),
        ];
        self.matches(job.name, &job.summary.owner, other_names)
    }
}

impl Replicated {
    /// Returns the jobs on one page of a list.
    #[must_use]
    pub fn select_jobs(&self, query: &JobQuery<'_>) -> JobSelection {
        let changed = self.changed_jobs(query);
        let is_wanted = |job: &Listed<'_>| query.matches_ended(job);
        let mut ended: Vec<Listed<'_>> = match &changed {
            _ if query.filter.max_ended == Some(0) => Vec::new(),
            Some(names) => {
                let jobs = names.iter().filter_map(|name| self.archive.listed(name));
                jobs.filter(is_wanted).collect()
            }
            None => self.archive.list().filter(is_wanted).collect(),
        };
        if let Some(count) = query.filter.max_ended.map(|count| count as usize)
            && count < ended.len()
        {
            ended.select_nth_unstable_by_key(count, |it| {
                (Reverse(it.summary.submitted_ms), it.name)
            });
            ended.truncate(count);
        }
        let open = self.state.jobs.iter();
        let open = open.filter(|(name, job)| query.matches_open(name, job));
        let names = ended.iter().map(|it| it.name).chain(open.map(|it| it.0));
        let mut names = Vec::from_iter(names.filter(|name| name.as_str() > query.after));
        names.sort();
        let is_visible = |name| self.owner_of(name).is_some_and(|it| query.may_see(it));
        JobSelection {
            has_more: names.len() > query.limit,
            names: (names.iter().take(query.limit).map(ToString::to_string)).collect(),
            revision: self.changes.revision(),
            removed: changed.map(|names| {
                let removed = names.into_iter().filter(|name| !is_visible(name));
                removed.map(ToString::to_string).collect()
            }),
        }
    }

    /// Returns the number of ended jobs that `caller` may see, by state.
    #[must_use]
    pub fn count_ended_jobs(&self, caller: Option<&Actor>) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for ((owner, outcome), count) in self.archive.counts() {
            if caller.is_none_or(|it| it.can_access_job_of(owner)) {
                *counts.entry(*outcome).or_default() += count;
            }
        }
        let named = counts.into_iter().filter_map(|(outcome, count)| {
            let state = match outcome {
                v1::OutcomeKind::Completed => JobState::Completed,
                v1::OutcomeKind::Interrupted => JobState::Interrupted,
                v1::OutcomeKind::Cancelled => JobState::Cancelled,
                v1::OutcomeKind::Failed => JobState::Failed,
                v1::OutcomeKind::Unspecified => return None,
            };
            Some((state.to_string(), count))
        });
        named.collect()
    }

    /// Returns the jobs that have changed since the query's revision, or `None` if that is unknown.
    fn changed_jobs(&self, query: &JobQuery<'_>) -> Option<BTreeSet<&JobName>> {
        let changes = self.changes.since(query.since?)?;
        let mut names = BTreeSet::new();
        for (name, owner) in changes.filter(|(_, owner)| query.may_see(owner)) {
            // The caller's own `NAME@USER` changes the name under which it sees another user's `NAME`.
            let is_renamed = self.name_for(query.caller, name.clone(), owner) != *name;
            let renames_other = query.caller.is_some_and(|it| name.user() == Some(&it.name))
                && (self.owner_of(&name.base())).is_some_and(|it| query.may_see(it));
            if is_renamed || renames_other {
                return None;
            }
            names.insert(name);
        }
        Some(names)
    }

    fn owner_of(&self, name: &JobName) -> Option<&str> {
        match self.state.jobs.get(name) {
            Some(job) => Some(&job.spec.owner),
            None => Some(&self.archive.listed(name)?.summary.owner),
        }
    }
}
