//! Applies `cancel`, `hold`, `release` or `update` to jobs, and reports the result for each.
//!
//! `selection` has the options that choose the jobs, and `plan` checks all names before the first
//! job is changed.

mod plan;
mod selection;

use std::process::ExitCode;

use futures_util::future::join_all;
use muster_client::{Client, Error};
use muster_proto::{JobState, v1};

use self::plan::{Named, Plan, Tally};
use crate::failure::{Failure, Outcome};
use crate::job_handle::{JobHandle, has_ended};
use crate::render::output::{eprint_line, print_lines};
pub(super) use selection::Selection;

/// The number of jobs that are changed at once. Their commands share log entries.
const MAX_CONCURRENT_CHANGES: usize = 100;

/// A change to a job.
#[derive(Debug)]
pub(super) enum Change {
    Cancel,
    Hold,
    Release,
    Update(v1::JobUpdate),
}

/// A job to change, with its coordinator.
type Target<'a> = (&'a Client, v1::JobView);

impl Change {
    /// Changes the jobs with these names that have not ended. A bad name prevents all changes.
    pub(super) async fn apply_to_named(&self, handles: &[JobHandle], is_json: bool) -> Outcome {
        handles.iter().for_each(JobHandle::mention_project);
        if let [only] = handles
            && only.group.is_none()
        {
            // The coordinator checks a single job itself, and audits a refusal.
            let message = self.send(only.client()?, &only.name).await?;
            print_reply(&only.name, message, is_json);
            return Ok(ExitCode::SUCCESS);
        }
        let mut named = Vec::new();
        for handle in handles {
            named.push(Box::pin(look_up(handle)).await?);
        }
        let plan = Plan::new(named)?;
        plan.skipped.iter().for_each(|line| eprint_line(line));
        let mut targets = Vec::new();
        for (index, job) in plan.jobs {
            targets.push((handles[index].client()?, job));
        }
        Box::pin(self.apply(&targets, is_json)).await
    }

    async fn apply(&self, targets: &[Target<'_>], is_json: bool) -> Outcome {
        // Waiting jobs go first, or they would start on the devices of the jobs that are stopped.
        let (queued, started): (Vec<_>, Vec<_>) = targets
            .iter()
            .partition(|(_, job)| job.state == JobState::Queued);
        let batches = queued
            .chunks(MAX_CONCURRENT_CHANGES)
            .chain(started.chunks(MAX_CONCURRENT_CHANGES));
        let mut tally = Tally::default();
        for batch in batches {
            if !tally.unanswered.is_empty() {
                (tally.unchanged).extend(batch.iter().map(|(_, view)| view.job.clone()));
                continue;
            }
            let requests = batch.iter().map(|(client, it)| self.send(client, &it.job));
            for ((client, view), result) in batch.iter().zip(join_all(requests).await) {
                let job = &view.job;
                match result {
                    Ok(message) => {
                        tally.num_changed += 1;
                        print_reply(job, message, is_json);
                    }
                    Err(Error::Refused { reason, .. }) => {
                        // The job may have ended since it was listed.
                        if client.job(job).await.is_ok_and(|job| has_ended(&job)) {
                            eprint_line(&format!("job {job} has already ended"));
                        } else {
                            tally.add_reason(reason);
                            tally.unchanged.push(job.clone());
                        }
                    }
                    Err(error) => {
                        if tally.unanswered.is_empty() {
                            tally.add_reason(Failure::from(error).text);
                        }
                        tally.unanswered.push(job.clone());
                    }
                }
            }
        }
        tally.outcome()
    }

    /// Changes one job, and returns the coordinator's message.
    async fn send(&self, client: &Client, job: &str) -> Result<String, Error> {
        let mut update = v1::JobUpdate::default();
        match self {
            Self::Cancel => return Ok(client.stop(job, v1::StopReason::Cancelled).await?.message),
            Self::Hold => update.held = Some(true),
            Self::Release => update.held = Some(false),
            Self::Update(settings) => update.clone_from(settings),
        }
        job.clone_into(&mut update.job);
        Ok(client.update_job(update).await?.message)
    }

    fn verb(&self) -> &'static str {
        match self {
            Self::Cancel => "cancel",
            Self::Hold => "hold",
            Self::Release => "release",
            Self::Update(_) => "update",
        }
    }

    /// Whether the change would have an effect on a job.
    fn affects(&self, job: &v1::JobView) -> bool {
        let is_held = job.queue.as_ref().is_some_and(|queue| queue.held);
        !has_ended(job)
            && match self {
                Self::Cancel | Self::Update(_) => true,
                Self::Hold => !is_held,
                Self::Release => is_held,
            }
    }
}

/// Returns the jobs that a name means. Only a coordinator that does not answer is an error.
async fn look_up(handle: &JobHandle) -> Result<Named, Failure> {
    if let Some(group) = &handle.group {
        return Ok(Named::Group {
            description: group.to_string(),
            jobs: group.jobs.clone(),
        });
    }
    let client = match handle.client() {
        Ok(client) => client,
        Err(failure) => return Ok(Named::Bad(failure.text)),
    };
    match client.job(&handle.name).await {
        Ok(job) => Ok(Named::Job {
            job,
            is_local: handle.is_local(),
        }),
        Err(Error::Refused { reason, .. }) => Ok(Named::Bad(reason)),
        Err(error) => Err(error.into()),
    }
}

fn print_reply(job: &str, message: String, is_json: bool) {
    print_lines([if is_json {
        serde_json::json!({ "job": job, "message": message }).to_string()
    } else {
        message
    }]);
}
