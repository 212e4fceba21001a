//! The order among the jobs, arrays and sweeps that match a name. This module does no IO.
//!
//! The user's own come first, and then those of the current project: see [`Standing`]. If a job and
//! a group still tie, the name means the job until that has ended, and then the group, unless the
//! group is older and has ended too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::JobName;
use muster_cluster::job::source::{FOLDER, SWEEP};
use muster_proto::v1;
use muster_runs::project::{ALIAS, Project};

use super::group::{Group, GroupKind, has_ended};
use crate::failure::Failure;

/// The number of choices that the error for an ambiguous name lists.
const MAX_CHOICES: usize = 20;

/// A job's claim to a name. The lowest wins, so the order of the fields is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Standing {
    pub(super) is_foreign: bool,
    /// The number of levels by which the current directory lies below the job's project.
    distance: usize,
}

impl Standing {
    /// `distance` is `None` if the current directory is outside the job's project.
    pub(super) fn new(is_foreign: bool, distance: Option<usize>) -> Self {
        Self {
            is_foreign,
            distance: distance.unwrap_or(usize::MAX),
        }
    }
}

/// The things that a command accepts under a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Job,
    JobOrGroup,
}

/// A name on the command line.
#[derive(Debug)]
pub(super) struct Query {
    /// The name in requests to the coordinator.
    pub(super) reference: String,
    pub(super) scope: Scope,
    /// The name without a user.
    base: String,
    /// The only user whose jobs match.
    owner: Option<String>,
    /// Whether the name was typed without a user. `USER/NAME` means the same in every directory.
    is_bare: bool,
}

impl Query {
    /// `owner` is the value of `--user`.
    pub(super) fn new(name: &str, owner: Option<&str>, scope: Scope) -> Result<Self, Failure> {
        let parsed = JobName::from_reference(name);
        let typed_owner = parsed.as_ref().and_then(JobName::user);
        let reference = match (typed_owner, owner) {
            (Some(typed), Some(owner)) if typed != owner => {
                return Err(Failure::bad_input(format!(
                    "{name} names a job of user {typed:?}, but --user is {owner:?}; leave one out"
                )));
            }
            (None, Some(owner)) => format!("{owner}/{name}"),
            _ => name.to_owned(),
        };
        Ok(Self {
            reference,
            scope,
            base: (parsed.as_ref()).map_or_else(|| name.to_owned(), |it| it.base().to_string()),
            owner: typed_owner.or(owner).map(str::to_owned),
            is_bare: typed_owner.is_none(),
        })
    }

    /// Returns a filter that passes every job which the name could mean.
    pub(super) fn to_filter(&self) -> v1::JobFilter {
        v1::JobFilter {
            name: self.base.clone(),
            ..v1::JobFilter::default()
        }
    }
}

/// The user who runs the command, and the place where it runs.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) user: String,
    /// Whether the cluster has verified the user, and so gives each user a set of names.
    pub(super) is_logged_in: bool,
    /// Returns the number of levels by which the current directory lies below a project.
    pub(super) distance_to: fn(&Project) -> Option<usize>,
}

/// The best match for a name on a cluster.
#[derive(Clone, Debug)]
pub(super) struct ClusterMatch {
    /// The name in requests to the coordinator.
    pub(super) name: String,
    pub(super) meaning: Meaning,
    pub(super) standing: Standing,
    /// `USER/NAME`, if the owner is known.
    pub(super) full_name: Option<String>,
    /// The folder of the job's project, unless the current directory belongs to that project.
    pub(super) other_project: Option<String>,
}

#[derive(Clone, Debug)]
pub(super) enum Meaning {
    Job,
    Group(Group),
    /// Several matches tie. Holds the message that lists them.
    Ambiguous(String),
}

impl ClusterMatch {
    /// Returns the match for a job that the coordinator does not show. The command's own request
    /// then reports the reason, and so reaches the audit log.
    pub(super) fn unseen(query: &Query) -> Self {
        Self {
            name: query.reference.clone(),
            meaning: Meaning::Job,
            standing: Standing::new(true, None),
            full_name: None,
            other_project: None,
        }
    }

    /// Returns the array or the sweep, or `None` for a job.
    pub(super) fn group(&self, scope: Scope) -> Result<Option<&Group>, Failure> {
        match (&self.meaning, scope) {
            (Meaning::Job, _) => Ok(None),
            (Meaning::Group(group), Scope::JobOrGroup) => Ok(Some(group)),
            // `muster.client` recognizes the start of this message.
            (Meaning::Group(group), Scope::Job) => Err(Failure::bad_input(format!(
                "no job named {:?}; name one job of {group}, such as {}",
                self.name, group.jobs[0].job
            ))),
            (Meaning::Ambiguous(text), _) => Err(Failure::bad_input(text)),
        }
    }
}

/// A job, an array or a sweep that matches a name.
struct Candidate<'a> {
    /// `None` for a job.
    kind: Option<GroupKind>,
    name: &'a str,
    /// Whether it is stored under another name, and has this one only within its project.
    is_aliased: bool,
    standing: Standing,
    jobs: Vec<&'a v1::JobView>,
}

impl Caller {
    /// Whether [`Self::choose`] picks `holder`, whichever other jobs the cluster has.
    pub(super) fn is_settled(&self, query: &Query, holder: &v1::JobView) -> bool {
        let is_first = !query.is_bare || self.distance(holder) == Some(0);
        let is_own = query.owner.is_some() || !self.is_foreign(holder);
        is_first && is_own && (query.scope == Scope::Job || !has_ended(holder))
    }

    /// Chooses among `jobs` and `holder`, which is the job that the coordinator has under the name.
    pub(super) fn choose(
        &self,
        query: &Query,
        holder: Option<&v1::JobView>,
        jobs: &[v1::JobView],
    ) -> Option<ClusterMatch> {
        let candidates = self.candidates(query, holder, jobs);
        let best = candidates.iter().min_by_key(|it| it.order(query.scope))?;
        let first = best.jobs[0];
        let is_holder = best.kind.is_none() && holder.is_some_and(|it| it.job == first.job);
        let is_outside = best.jobs.iter().all(|job| self.distance(job).is_none());
        let project = Project::from_source(&first.source).filter(|_| is_outside);
        Some(ClusterMatch {
            name: if is_holder || best.kind.is_some() && !best.is_aliased {
                query.reference.clone()
            } else {
                best.name.to_owned()
            },
            meaning: best.meaning_among(&candidates, &query.base),
            standing: best.standing,
            full_name: best.full_name(),
            other_project: project.as_ref().map(Project::describe),
        })
    }

    fn candidates<'a>(
        &self,
        query: &Query,
        holder: Option<&'a v1::JobView>,
        jobs: &'a [v1::JobView],
    ) -> Vec<Candidate<'a>> {
        let single = |job: &'a v1::JobView, is_aliased| Candidate {
            kind: None,
            name: &job.job,
            is_aliased,
            standing: self.standing(query, job),
            jobs: vec![job],
        };
        let mut candidates = Vec::from_iter(holder.map(|job| single(job, false)));
        let limit = candidates.first().map(|it| it.standing);
        let mut groups = BTreeMap::new();
        let is_wanted = |job: &&v1::JobView| query.owner.as_ref().is_none_or(|it| job.owner == *it);
        for job in jobs.iter().filter(is_wanted) {
            let has_alias = query.is_bare
                && job.source.get(ALIAS) == Some(&query.base)
                && self.distance(job).is_some();
            let group = group_of(job);
            if without_user(&job.job) == query.base {
                // The coordinator decides among the jobs that tie with its own choice.
                if limit.is_none_or(|limit| self.standing(query, job) < limit) {
                    candidates.push(single(job, false));
                }
            } else if has_alias && group.is_none() {
                candidates.push(single(job, true));
            }
            if let Some((kind, name)) = group.filter(|(_, name)| has_alias || *name == query.base) {
                let owner = (
                    self.is_foreign(job),
                    self.is_logged_in.then_some(&job.owner),
                );
                // The coordinator treats an array as one unit, whichever folders have added to it.
                // Sweeps of two projects share nothing but their name.
                let project = (kind == GroupKind::Sweep)
                    .then(|| self.distance(job).ok_or_else(|| job.source.get(FOLDER)));
                let members = groups.entry((kind, name, owner, project));
                members.or_insert_with(Vec::new).push(job);
            }
        }
        for ((kind, name, ..), mut jobs) in groups {
            jobs.sort_by_key(|job| (job.submitted_ms, job.job.len()));
            let standings = jobs.iter().map(|job| self.standing(query, job));
            candidates.push(Candidate {
                kind: Some(kind),
                name,
                is_aliased: name != query.base,
                standing: standings.min().expect("a group has a job"),
                jobs,
            });
        }
        candidates
    }

    fn standing(&self, query: &Query, job: &v1::JobView) -> Standing {
        let distance = self.distance(job).filter(|_| query.is_bare);
        Standing::new(self.is_foreign(job), distance)
    }

    fn is_foreign(&self, job: &v1::JobView) -> bool {
        !job.owner.is_empty() && job.owner != self.user
    }

    fn distance(&self, job: &v1::JobView) -> Option<usize> {
        (self.distance_to)(&Project::from_source(&job.source)?)
    }
}

/// The place of a candidate among its rivals. The lowest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Order<'a> {
    standing: Standing,
    /// The stored name of an aliased candidate. One that really has the name comes first.
    aliased_name: Option<&'a str>,
    has_ended: bool,
    is_open_group: bool,
    newest_ms: Reverse<u64>,
    kind: Option<GroupKind>,
}

impl Candidate<'_> {
    fn order(&self, scope: Scope) -> Order<'_> {
        let is_group = self.kind.is_some();
        // A command that needs one job takes it even if it has ended.
        let can_end = is_group || scope == Scope::JobOrGroup;
        let has_ended = can_end && self.jobs.iter().all(|job| has_ended(job));
        Order {
            standing: self.standing,
            aliased_name: self.is_aliased.then_some(self.name),
            has_ended,
            is_open_group: is_group && !has_ended,
            newest_ms: Reverse(self.jobs.last().map_or(0, |job| job.submitted_ms)),
            kind: self.kind,
        }
    }

    /// Returns the meaning of `name`, for which this is the best of the candidates.
    fn meaning_among(&self, candidates: &[Self], name: &str) -> Meaning {
        let class = |it: &Self| (it.standing, it.is_aliased, it.kind);
        let rivals = || candidates.iter().filter(|it| class(it) == class(self));
        let owners = BTreeSet::from_iter(rivals().map(|it| &it.jobs[0].owner));
        if self.standing.is_foreign && owners.len() > 1 {
            let noun = match self.kind {
                None => "a job",
                Some(GroupKind::Array) => "an array",
                Some(GroupKind::Sweep) => "a sweep",
            };
            return Meaning::Ambiguous(format!(
                "{} users have {noun} named {name}; choose one: {}",
                owners.len(),
                list(rivals().filter_map(Self::full_name))
            ));
        }
        if self.kind == Some(GroupKind::Sweep) && rivals().count() > 1 {
            let projects = rivals().filter_map(|it| Project::from_source(&it.jobs[0].source));
            return Meaning::Ambiguous(format!(
                "{} projects have a sweep named {name}; use that name in the folder of one: {}",
                rivals().count(),
                list(projects.map(|it| it.describe()))
            ));
        }
        self.kind.map_or(Meaning::Job, |kind| {
            Meaning::Group(Group {
                kind,
                name: self.name.to_owned(),
                jobs: self.jobs.iter().copied().cloned().collect(),
            })
        })
    }

    fn full_name(&self) -> Option<String> {
        let name = format!("{}/{}", self.jobs[0].owner, without_user(self.name));
        JobName::from_reference(&name).map(|_| name)
    }
}

fn group_of(job: &v1::JobView) -> Option<(GroupKind, &str)> {
    match job.queue.as_ref().filter(|queue| !queue.array.is_empty()) {
        Some(queue) => Some((GroupKind::Array, &queue.array)),
        None => Some((GroupKind::Sweep, job.source.get(SWEEP)?)),
    }
}

fn without_user(name: &str) -> &str {
    name.split_once('@').map_or(name, |(base, _)| base)
}

fn list(choices: impl Iterator<Item = String>) -> String {
    let sorted = BTreeSet::from_iter(choices).into_iter();
    Vec::from_iter(sorted.take(MAX_CHOICES)).join(", ")
}

#[cfg(test)]
mod tests;
