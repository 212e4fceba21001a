//! Resolves a name on the command line to a job or a job array, and applies a change to either.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use futures_util::future::join_all;
use muster_client::{Client, Error};
use muster_cluster::ids::JobName;
use muster_proto::{JobState, v1};
use muster_runs::name_use::login_name;
use muster_runs::project::lookup;

use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// The number of an array's jobs that are changed at once. Their commands share log entries.
const MAX_CONCURRENT_CHANGES: usize = 100;

/// The meaning of a name.
#[derive(Clone, Debug)]
pub(super) enum Target {
    /// A single job, which may not exist.
    Job,
    /// The jobs of an array, in submission order. There is at least one.
    Array(Vec<v1::JobView>),
}

/// Resolves names, and lists the cluster's jobs at most once to do so.
pub(crate) struct Names<'a> {
    client: &'a Client,
    jobs: Option<Vec<v1::JobView>>,
    stored: BTreeMap<String, String>,
    resolved: BTreeMap<String, Target>,
}

impl<'a> Names<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self {
            client,
            jobs: None,
            stored: BTreeMap::new(),
            resolved: BTreeMap::new(),
        }
    }

    /// Returns the stored name of this project's job that `name` means, or else `name`.
    pub(super) async fn in_project(&mut self, name: &str) -> Result<String, Failure> {
        if let Some(stored) = self.stored.get(name) {
            return Ok(stored.clone());
        }
        let stored = lookup::resolve(name, self.client).await?;
        self.stored.insert(name.to_owned(), stored.clone());
        Ok(stored)
    }

    /// Returns the meaning of a name. If a job and an array share it, it means the job until that
    /// has ended, and then the array, unless the array is older and has ended too. The user's own
    /// job or array comes before those of others.
    pub(super) async fn resolve(&mut self, name: &str) -> Result<Target, Failure> {
        if let Some(target) = self.resolved.get(name) {
            return Ok(target.clone());
        }
        let target = self.look_up(name).await?;
        self.resolved.insert(name.to_owned(), target.clone());
        Ok(target)
    }

    async fn look_up(&mut self, name: &str) -> Result<Target, Failure> {
        let Some(reference) = JobName::from_reference(name) else {
            return Ok(Target::Job);
        };
        let mut job = unless_refused(self.client.job(name).await)?;
        let user = match reference.user() {
            Some(user) => Some(user.to_owned()),
            None => unless_refused(login_name(self.client).await)?.flatten(),
        };
        let is_own = |job: &v1::JobView| user.as_ref().is_none_or(|user| job.owner == *user);
        if job
            .as_ref()
            .is_some_and(|job| is_own(job) && !has_ended(job))
        {
            return Ok(Target::Job);
        }
        if self.jobs.is_none() {
            self.jobs = unless_refused(self.client.jobs().await)?;
        }
        let array = reference.base().to_string();
        let is_member =
            |job: &&v1::JobView| job.queue.as_ref().is_some_and(|queue| queue.array == array);
        let members = self.jobs.iter().flatten().filter(is_member);
        let mut members: Vec<v1::JobView> = members.cloned().collect();
        if reference.user().is_some() || members.iter().chain(&job).any(is_own) {
            members.retain(is_own);
            job = job.filter(is_own);
        }
        let submitted_ms = match job {
            Some(job) if !has_ended(&job) => return Ok(Target::Job),
            job => job.map_or(0, |job| job.submitted_ms),
        };
        let choices: BTreeSet<String> = members
            .iter()
            .map(|job| format!("{}/{array}", job.owner))
            .collect();
        if user.is_some() && choices.len() > 1 {
            return Err(Failure::bad_input(format!(
                "{} users have an array named {array}; choose one: {}",
                choices.len(),
                Vec::from_iter(choices).join(", ")
            )));
        }
        members.sort_by_key(|job| (job.submitted_ms, job.job.len()));
        let is_current = |job: &v1::JobView| !has_ended(job) || job.submitted_ms > submitted_ms;
        Ok(if members.iter().any(is_current) {
            Target::Array(members)
        } else {
            Target::Job
        })
    }
}

/// Applies `change` to a job, or to each job of an array that has not ended, and prints the
/// coordinator's messages.
pub(super) async fn change_each(
    client: &Client,
    name: &str,
    is_json: bool,
    change: impl AsyncFn(&str) -> Result<String, Error>,
) -> Outcome {
    let print = |job: &str, message: String| {
        print_lines([if is_json {
            serde_json::json!({ "job": job, "message": message }).to_string()
        } else {
            message
        }]);
    };
    let Target::Array(mut jobs) = Names::new(client).resolve(name).await? else {
        print(name, change(name).await?);
        return Ok(ExitCode::SUCCESS);
    };
    jobs.retain(|job| !has_ended(job));
    if jobs.is_empty() {
        return Err(Failure::bad_input(format!(
            "all jobs of array {name} have already ended"
        )));
    }
    // Waiting jobs go first, or they would start on the devices of the jobs that are stopped.
    let (queued, started): (Vec<_>, Vec<_>) =
        jobs.iter().partition(|job| job.state == JobState::Queued);
    let batches = queued
        .chunks(MAX_CONCURRENT_CHANGES)
        .chain(started.chunks(MAX_CONCURRENT_CHANGES));
    let mut num_changed = 0;
    let mut refusals = Vec::new();
    for batch in batches {
        let results = join_all(batch.iter().map(|job| change(&job.job))).await;
        let mut failure = None;
        for (v1::JobView { job, .. }, result) in batch.iter().zip(results) {
            match result {
                Ok(message) => {
                    num_changed += 1;
                    print(job, message);
                }
                Err(Error::Refused { reason, .. }) => {
                    // The job may have ended since it was listed.
                    if client.job(job).await.is_ok_and(|job| has_ended(&job)) {
                        eprint_line(&format!("job {job} has already ended"));
                    } else if !refusals.contains(&reason) {
                        refusals.push(reason);
                    }
                }
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure {
            refusals.push(Failure::from(error).text);
            break;
        }
    }
    match (refusals.join("\n"), num_changed) {
        (text, _) if text.is_empty() => Ok(ExitCode::SUCCESS),
        (text, 0) => Err(Failure::bad_input(text)),
        (text, _) => Err(Failure::failed(format!(
            "{text}\nonly {num_changed} of the {} jobs of array {name} were changed",
            jobs.len()
        ))),
    }
}

/// Explains why the array of this job cannot succeed, if one of its failed jobs was removed.
pub(super) fn removed_failure(member: &v1::JobView) -> Option<String> {
    let v1::QueueView {
        array,
        removed_failure: job,
        ..
    } = member.queue.as_ref()?;
    (!job.is_empty()).then(|| {
        format!(
            "job {job} of array {array} did not complete, and was removed; submit the array again \
             to run it"
        )
    })
}

/// Turns a refusal into `None`. The request that follows the lookup reports it in its own terms.
pub(super) fn unless_refused<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Refused { .. }) => Ok(None),
        result => result.map(Some),
    }
}

fn has_ended(job: &v1::JobView) -> bool {
    JobState::parse(&job.state).is_some_and(JobState::has_ended)
}
