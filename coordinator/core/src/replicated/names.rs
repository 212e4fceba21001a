//! Translates between the job names that users type and the stored names. See ADR 54.

use muster_cluster::access::{Actor, Role};
use muster_cluster::ids::JobName;
use muster_cluster::job::JobSpec;

use super::Replicated;

/// The number of jobs that the error for an ambiguous name lists.
const MAX_CHOICES: usize = 20;

impl Replicated {
    /// Returns the stored name of the job that `user` has submitted as `name`.
    #[must_use]
    pub fn job_of_user(&self, user: &str, name: &JobName) -> Option<JobName> {
        let mut candidates = name.with_user(user).into_iter().chain([name.base()]);
        candidates.find(|name| self.job(name).is_some_and(|job| job.spec.owner == user))
    }

    /// Whether the names of the form `ARRAY-INDEX` are contested for a new job. A new array needs
    /// all of them, and a single job must not take one from an array that is being submitted. With
    /// a `user`, only that user's jobs count.
    #[must_use]
    pub fn has_name_clash(&self, array: &JobName, spec: &JobSpec, user: Option<&str>) -> bool {
        let all = self.state.jobs.keys().chain(self.archive.names());
        let similar = all.filter(|name| name.array_prefix() == Some(array.as_str()));
        let mut jobs = similar.filter_map(|name| self.job(name));
        jobs.any(|job| {
            let involves_array = spec.queue.array.is_some() || job.spec.queue.array.is_some();
            involves_array && user.is_none_or(|user| job.spec.owner == user)
        })
    }

    /// Returns the stored name of the job that `caller` means, or `name` if there is no such job.
    /// This function authorizes nothing.
    ///
    /// # Errors
    /// Returns a message that lists the choices, if the name is ambiguous.
    pub fn resolve_name(&self, caller: Option<&Actor>, name: JobName) -> Result<JobName, String> {
        if let Some(user) = name.user() {
            return Ok(self.job_of_user(user, &name).unwrap_or(name));
        }
        if let Some(own) = self.own_qualified_name(caller, &name) {
            return Ok(own);
        }
        let is_restricted =
            caller.is_some_and(|it| matches!(it.role, Role::Submitter | Role::Worker));
        if is_restricted || self.job_key(&name).is_some() {
            return Ok(name);
        }
        let prefix = format!("{name}@");
        let all = self.state.jobs.keys().chain(self.archive.names());
        let mut others: Vec<&JobName> = all.filter(|it| it.as_str().starts_with(&prefix)).collect();
        if others.len() <= 1 {
            return Ok(others.pop().cloned().unwrap_or(name));
        }
        others.sort();
        let users = others.iter().filter_map(|it| it.user()).take(MAX_CHOICES);
        let choices: Vec<String> = users.map(|user| format!("{user}/{name}")).collect();
        Err(format!(
            "{} users have a job named {name}; choose one: {}",
            others.len(),
            choices.join(", ")
        ))
    }

    /// Returns a name that means the job `stored` to `caller`. It differs from the stored name only
    /// if that would mean the caller's own job.
    #[must_use]
    pub fn name_for(&self, caller: Option<&Actor>, stored: JobName, owner: &str) -> JobName {
        match self.own_qualified_name(caller, &stored) {
            Some(_) => stored.with_user(owner).unwrap_or(stored),
            None => stored,
        }
    }

    fn own_qualified_name(&self, caller: Option<&Actor>, name: &JobName) -> Option<JobName> {
        let user = caller.filter(|it| !it.role.is_machine())?;
        let own = name.with_user(&user.name)?;
        self.job_key(&own).map(|key| key.name)
    }
}
