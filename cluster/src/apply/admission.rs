//! Checks a submission's queue settings against the policy and the other jobs.

use std::collections::BTreeMap;

use super::Refusal;
use crate::access::{Actor, Role};
use crate::command::JobUpdate;
use crate::ids::JobName;
use crate::job::JobSpec;
use crate::job::queue::Condition;
use crate::policy::DEFAULT_TEAM;
use crate::quantity::format_duration_ms;
use crate::state::{ClusterState, Job, Phase, QueueState};

/// The number of team names that one user may introduce if the policy defines no teams.
const MAX_TEAMS_PER_USER: usize = 100;

impl ClusterState {
    /// Refuses a new job of a user who has too many open jobs. The leader checks this before it
    /// proposes a submission, so that a flood of submissions does not reach the log. `num_proposed`
    /// counts the user's new jobs that have not been applied yet.
    ///
    /// # Errors
    /// Returns the refusal.
    pub fn check_job_limit(
        &self,
        actor: Option<&Actor>,
        spec: &JobSpec,
        num_proposed: u64,
    ) -> Result<(), Refusal> {
        let policy = &self.policy;
        let owner = &spec.owner;
        let limit = policy.max_jobs_per_user;
        if (policy.text.is_none() && !has_role(actor, Role::Submitter))
            || self.open.contains(&spec.name)
            || self.usage.num_jobs_of(owner) + num_proposed < u64::from(limit)
        {
            return Ok(());
        }
        Err(Refusal::Queue(format!(
            "user {owner:?} has reached the limit of {limit} queued and running jobs; wait for \
             some to end, cancel some, or ask an admin to raise max_jobs_per_user"
        )))
    }

    /// Checks a submission that would queue a job, and returns the job's initial state.
    pub(super) fn admit(
        &self,
        actor: Option<&Actor>,
        spec: &JobSpec,
    ) -> Result<QueueState, Refusal> {
        self.check_priority(actor, &spec.owner, spec.queue.priority)?;
        self.check_time_limit(actor, spec.queue.time_limit_ms)?;
        self.check_team(spec)?;
        self.check_cycle(spec)?;
        let mut pending = BTreeMap::new();
        for (name, condition) in &spec.queue.after {
            let Some(job) = self.jobs.get(name) else {
                // Retention may have removed a dependency that this job has already seen end.
                let existing = self.jobs.get(&spec.name);
                if existing.is_some_and(|existing| self.has_seen_end(existing, name, *condition)) {
                    continue;
                }
                return Err(Refusal::Queue(format!(
                    "job {} depends on job {name}, which does not exist; submit that job first",
                    spec.name
                )));
            };
            if actor.is_some_and(|actor| !actor.can_access_job_of(&job.spec.owner)) {
                return Err(Refusal::ForeignJob(name.to_string()));
            } else if !job.has_ended() {
                pending.insert(name.clone(), *condition);
            } else if !condition.is_met(job.has_succeeded()) {
                return Err(Refusal::Queue(format!(
                    "job {} needs job {name} to {}, but it has already ended ({}); submit that job \
                     again, or remove the dependency",
                    spec.name,
                    condition.verb(),
                    job.phase.as_str()
                )));
            }
        }
        Ok(QueueState {
            is_held: spec.queue.starts_held,
            pending,
            submitted_priority: spec.queue.priority,
            submitted_time_limit_ms: spec.queue.time_limit_ms,
            ..QueueState::default()
        })
    }

    /// Checks the submission of a job that is already open, and returns the changes to apply. A
    /// setting that the submission omits or repeats keeps its value, which may have been updated.
    pub(super) fn readmit(
        &self,
        actor: Option<&Actor>,
        job: &Job,
        spec: &JobSpec,
    ) -> Result<JobUpdate, Refusal> {
        self.check_cycle(spec)?;
        let old = &job.spec.queue;
        let new = &spec.queue;
        fn differs<T: PartialEq + Default>(old: &T, new: &T) -> bool {
            new != old && *new != T::default()
        }
        // The client expands an array into its jobs, but sends the array's name once retention has
        // removed them.
        let (removed, listed): (Vec<_>, Vec<_>) = (new.after.iter()).partition(|(name, _)| {
            !old.after.contains_key(*name) && !self.jobs.contains_key(*name)
        });
        let repeats_removed_arrays = !removed.is_empty()
            && (removed.iter()).all(|(name, condition)| self.has_seen_end(job, name, **condition))
            && (listed.iter()).all(|(name, condition)| old.after.get(*name) == Some(condition));
        let has_other_dependencies = differs(&old.after, &new.after) && !repeats_removed_arrays;
        let had = &old.resources;
        let wants = &new.resources;
        let changes = [
            ("CPU request", differs(&had.millicpus, &wants.millicpus)),
            (
                "memory request",
                differs(&had.memory_bytes, &wants.memory_bytes),
            ),
            ("GPU request", differs(&had.gpus, &wants.gpus)),
            (
                "value of single_machine",
                wants.single_machine && !had.single_machine,
            ),
            ("value of per_node", wants.per_node != had.per_node),
            (
                "list of excluded workers",
                differs(&had.exclude, &wants.exclude),
            ),
            ("team", differs(&old.team, &new.team)),
            ("list of dependencies", has_other_dependencies),
            ("list of labels", differs(&old.labels, &new.labels)),
            ("GPU model", differs(&old.gpu_model, &new.gpu_model)),
            ("array", differs(&old.array, &new.array)),
            ("array limit", differs(&old.array_limit, &new.array_limit)),
            (
                "configuration of replica groups",
                job.spec.groups() != spec.groups(),
            ),
        ];
        if let Some((setting, _)) = changes.iter().find(|(_, differs)| *differs) {
            return Err(Refusal::Queue(format!(
                "job {0} was submitted with a different {setting}; run `muster cancel {0}` and \
                 submit it again once it has stopped",
                spec.name
            )));
        }
        let update = JobUpdate {
            priority: (new.priority != 0 || new.resets_priority)
                .then_some(new.priority)
                .filter(|priority| *priority != job.queue.submitted_priority),
            time_limit_ms: (new.time_limit_ms)
                .filter(|ms| Some(*ms) != job.queue.submitted_time_limit_ms),
            is_held: (new.starts_held && !old.starts_held).then_some(true),
        };
        self.check_update(actor, &spec.name, update)?;
        Ok(update)
    }

    pub(super) fn check_update(
        &self,
        actor: Option<&Actor>,
        name: &JobName,
        update: JobUpdate,
    ) -> Result<(), Refusal> {
        let job = self.jobs.get(name);
        let job = job.ok_or_else(|| Refusal::UnknownJob(name.to_string()))?;
        let old = &job.spec.queue;
        if let Phase::Ended(outcome) = &job.phase {
            return Err(Refusal::Queue(format!(
                "job {name} has already ended ({}); submit it again with the new settings",
                outcome.kind.as_str()
            )));
        }
        if let Some(priority) = update.priority.filter(|new| *new > old.priority) {
            self.check_priority(actor, &job.spec.owner, priority)?;
        }
        let is_raised = |new: &u64| old.time_limit_ms.is_none_or(|old| *new > old);
        self.check_time_limit(actor, update.time_limit_ms.filter(is_raised))?;
        // Otherwise a user could jump the queue by backfill with a short limit, and then raise it.
        let limits = old.time_limit_ms.zip(update.time_limit_ms);
        if limits.is_some_and(|(old, new)| new > old)
            && job.has_world()
            && has_role(actor, Role::Submitter)
        {
            return Err(Refusal::Queue(format!(
                "only an admin can raise the time limit of job {name} while it is running; it \
                 saves a checkpoint at its limit, and resumes if you submit it again"
            )));
        }
        Ok(())
    }

    fn check_priority(
        &self,
        actor: Option<&Actor>,
        owner: &str,
        priority: i32,
    ) -> Result<(), Refusal> {
        let default = has_role(actor, Role::Submitter).then_some(0);
        match self.policy.max_priority_of(owner).or(default) {
            Some(max) if priority > max && !has_role(actor, Role::Admin) => {
                Err(Refusal::Queue(format!(
                    "priority {priority} is above the limit of {max} for user {owner:?}; choose a \
                     lower one, or ask an admin to raise max_priority in the queue policy"
                )))
            }
            _ => Ok(()),
        }
    }

    fn check_time_limit(&self, actor: Option<&Actor>, ms: Option<u64>) -> Result<(), Refusal> {
        match ms.zip(self.policy.max_time_limit_ms) {
            Some((ms, max)) if ms > max && !has_role(actor, Role::Admin) => {
                Err(Refusal::Queue(format!(
                    "the time limit {} is above the maximum of {}; choose a shorter one, or ask an \
                     admin to raise max_time_limit in the queue policy",
                    format_duration_ms(ms),
                    format_duration_ms(max)
                )))
            }
            _ => Ok(()),
        }
    }

    fn check_team(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let teams = &self.policy.teams;
        let owner = &spec.owner;
        let name = self.policy.team_of(spec);
        let not_member = |team: &str| {
            format!("user {owner:?} is not a member of team {team}; ask an admin to be added")
        };
        let is_team = |named: &str| named == DEFAULT_TEAM || teams.contains_key(named);
        let num_devices = spec.workers.min * spec.resources().devices_per_process();
        let problem = match (&spec.queue.team, teams.get(name)) {
            (Some(named), _) if named != name && is_team(named) => not_member(named),
            (Some(named), _) if named != name => {
                format!("no team named {named}; run `muster usage` to list the teams")
            }
            (_, Some(team)) if !team.members.is_empty() && !team.members.contains(owner) => {
                not_member(name)
            }
            (_, Some(team)) if team.cap.is_some_and(|cap| cap < num_devices) => format!(
                "job {} needs {} devices, but team {name} has a cap of {}; lower workers.min, or \
                 ask an admin to raise the cap",
                spec.name,
                num_devices,
                team.cap.unwrap_or_default()
            ),
            (Some(_), None) if teams.is_empty() && self.has_too_many_teams(owner, name) => format!(
                "user {owner:?} has already used {MAX_TEAMS_PER_USER} team names, and the usage of \
                 each is kept; choose one that `muster usage` lists, or omit the team"
            ),
            _ => return Ok(()),
        };
        Err(Refusal::Queue(problem))
    }

    fn has_too_many_teams(&self, user: &str, team: &str) -> bool {
        let teams = || self.usage.accounts_of(user).map(|(team, _)| team);
        team != DEFAULT_TEAM
            && teams().all(|other| other != team)
            && teams().filter(|other| *other != DEFAULT_TEAM).count() >= MAX_TEAMS_PER_USER
    }

    /// Whether a job depended on the job or array `name`, which has ended as required and has not
    /// been submitted again.
    fn has_seen_end(&self, job: &Job, name: &JobName, condition: Condition) -> bool {
        let is_match = |other: &JobName| {
            let base = other.base();
            let member = base.as_str().rsplit_once('-');
            let member = member.filter(|(_, index)| index.parse::<u32>().is_ok());
            other == name || member.is_some_and(|(array, _)| array == name.as_str())
        };
        let dependencies = job.spec.queue.after.iter();
        let mut matches = dependencies.filter(|(other, _)| is_match(other)).peekable();
        matches.peek().is_some()
            && matches.all(|(other, required)| {
                *required == condition
                    && !job.queue.pending.contains_key(other)
                    && !self.jobs.contains_key(other)
            })
    }

    fn check_cycle(&self, spec: &JobSpec) -> Result<(), Refusal> {
        const MAX_NAMED: usize = 8;
        // For each job that the search has reached, the job that waits for it.
        let mut dependents: BTreeMap<&JobName, &JobName> = BTreeMap::new();
        let mut unexplored = vec![(&spec.name, &spec.queue.after)];
        while let Some((dependent, dependencies)) = unexplored.pop() {
            if dependencies.contains_key(&spec.name) {
                let path =
                    std::iter::successors(Some(dependent), |name| dependents.get(*name).copied());
                let mut names: Vec<&str> = path.map(JobName::as_str).collect();
                names.reverse();
                if names.len() > MAX_NAMED {
                    names.splice(MAX_NAMED - 1.., ["..."]);
                }
                return Err(Refusal::Queue(format!(
                    "the dependencies form a cycle ({} -> {}); remove one of them",
                    names.join(" -> "),
                    spec.name
                )));
            }
            // Only an open job has dependents, so only an open job can be in a longer cycle.
            for name in dependencies
                .keys()
                .filter(|_| self.open.contains(&spec.name))
            {
                let job = self.jobs.get(name).filter(|job| !job.has_ended());
                if let Some(job) = job.filter(|_| !dependents.contains_key(name)) {
                    dependents.insert(name, dependent);
                    unexplored.push((name, &job.queue.pending));
                }
            }
        }
        Ok(())
    }
}

fn has_role(actor: Option<&Actor>, role: Role) -> bool {
    actor.is_some_and(|actor| actor.role == role)
}
