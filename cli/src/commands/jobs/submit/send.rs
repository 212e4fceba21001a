//! Sends reviewed jobs to the cluster, and prints the replies. New jobs go in batches. A job that
//! exists goes alone, so that nothing after it is submitted if it is refused.

use std::collections::BTreeMap;

use muster_client::{Client, Code, Error, json};
use muster_cluster::job::source::SWEEP;
use muster_proto::v1;
use muster_runs::job_record::JobRecord;
use muster_runs::request::inputs;
use muster_runs::request::snapshot::is_outdated;
use muster_runs::review::{Action, Reviewer};

use super::{Attempt, Reviewed, Submit};
use crate::failure::Failure;
use crate::render::output::{eprint_line, print_lines};

/// The maximum number of jobs in one request, which must not come near its timeout.
const MAX_BATCH_JOBS: usize = 250;

type Reply = Result<v1::SubmitReply, Error>;

/// The state of one attempt to submit a command's jobs.
pub(super) struct Sender<'a> {
    command: &'a Submit,
    client: &'a Client,
    secrets: &'a BTreeMap<String, Vec<u8>>,
    reviewer: Reviewer,
    /// The cluster's bucket for checkpoints; empty if it has none.
    bucket: String,
    first_queued: Option<String>,
    num_submitted: usize,
}

impl<'a> Sender<'a> {
    pub(super) async fn new(
        command: &'a Submit,
        client: &'a Client,
        secrets: &'a BTreeMap<String, Vec<u8>>,
        reviewer: Reviewer,
    ) -> Result<Self, Failure> {
        Ok(Self {
            command,
            client,
            secrets,
            reviewer,
            bucket: client.nodes().await?.checkpoint_bucket,
            first_queued: None,
            num_submitted: 0,
        })
    }

    /// Submits the jobs in order. Only the first has the precondition.
    pub(super) async fn send_all(
        mut self,
        jobs: &[Reviewed<'_>],
        mut precondition: Option<v1::Precondition>,
    ) -> Result<Attempt, Failure> {
        let mut start = 0;
        while start < jobs.len() {
            let new_jobs = jobs[start..].iter().take_while(|item| item.job.is_none());
            let end = start + new_jobs.take(MAX_BATCH_JOBS).count().max(1);
            let has_precondition = precondition.is_some();
            let replies = Box::pin(self.send(&jobs[start..end], precondition.take())).await;
            let replies = replies.map_err(|failure| self.report_partial(failure, jobs, start))?;
            let mut first_refusal = None;
            for (index, reply) in (start..).zip(replies) {
                match reply {
                    Ok(reply) => Box::pin(self.report(&jobs[index], reply)).await?,
                    Err(Error::Refused {
                        code: Code::AlreadyExists,
                        ..
                    }) if has_precondition && index == 0 => return Ok(Attempt::NameWasTaken),
                    Err(error) => first_refusal = first_refusal.or(Some((index, error))),
                }
            }
            if let Some((index, error)) = first_refusal {
                return Err(self.report_partial(error.into(), jobs, index));
            }
            start = end;
        }
        let first_queued = self.first_queued;
        Ok(Attempt::Submitted { first_queued })
    }

    /// Returns the replies for a batch. They may end with the first refusal.
    async fn send(
        &self,
        batch: &[Reviewed<'_>],
        mut precondition: Option<v1::Precondition>,
    ) -> Result<Vec<Reply>, Failure> {
        if let [item] = batch
            && let Some(job) = item.job
            && (is_skipped(item) || self.command.is_completed_script(item.request, job))
        {
            return Ok(vec![Ok(v1::SubmitReply {
                job: job.job.clone(),
                status: v1::SubmitStatus::AlreadyFinished.into(),
                step: if is_skipped(item) { job.step } else { 0 },
                ..v1::SubmitReply::default()
            })]);
        }
        let mut submits = Vec::new();
        for item in batch {
            submits.push(self.to_proto(item, precondition.take()).await?);
        }
        if submits.len() > 1 {
            match self.client.submit_many(submits.clone(), self.secrets).await {
                // The coordinator is of 0.6.0, or the request is too large.
                Err(Error::Refused {
                    code: Code::Unimplemented | Code::OutOfRange,
                    ..
                }) => {}
                replies => return Ok(replies?),
            }
        }
        let mut replies = Vec::new();
        for submit in submits {
            let secrets = self.secrets.clone();
            replies.push(self.client.submit_with_secrets(submit, secrets).await);
            if replies.last().is_some_and(Result::is_err) {
                break;
            }
        }
        Ok(replies)
    }

    /// Uploads a job's files, and returns its submission.
    async fn to_proto(
        &self,
        item: &Reviewed<'_>,
        precondition: Option<v1::Precondition>,
    ) -> Result<v1::Submit, Failure> {
        let request = item.request;
        let project = Some(&request.claim.project);
        let submit = request.to_proto_with_bucket(self.client, project, &self.bucket);
        let submit = submit.await?;
        let mut source = request.claim.to_source();
        source.extend(item.changes.code.clone());
        let spec = &request.job.spec;
        source.extend(item.changes.start_record(item.store.as_ref(), spec));
        source.extend(self.command.kind_guess.clone());
        if let Some(sweep) = &self.command.sweep {
            source.insert(SWEEP.to_owned(), sweep.clone());
        }
        Ok(v1::Submit {
            inputs: inputs::upload(self.client, request).await?,
            source,
            precondition,
            ..submit
        })
    }

    /// Prints a reply, and the warnings that depend on it.
    async fn report(&mut self, item: &Reviewed<'_>, reply: v1::SubmitReply) -> Result<(), Failure> {
        let client = self.client;
        item.request.report_kept_skips(client, &reply).await;
        if reply.status() == v1::SubmitStatus::AlreadyRunning {
            // The files have been sent, so this only looks up their digests.
            let inputs = inputs::upload(client, item.request).await?;
            if is_outdated(client, &reply.job, &inputs).await {
                let job = Box::pin(JobRecord::fetch(&reply.job, client, None)).await?;
                Box::pin(self.reviewer.review_running(&job, item.sources.as_deref())).await?;
            }
        }
        self.print(&reply);
        self.num_submitted += 1;
        let was_unknown = item.job.is_none_or(|job| job.last_checkpoint.is_none());
        match reply.status() {
            v1::SubmitStatus::AlreadyFinished if !is_skipped(item) => {
                item.changes.warn_unused(&reply.job);
            }
            v1::SubmitStatus::AlreadyFinished if self.command.array.is_none() => {
                eprint_line("to run only the code after its loop again, pass --rerun");
            }
            v1::SubmitStatus::Resumed if was_unknown => {
                if let Ok(job) = Box::pin(JobRecord::fetch(&reply.job, client, None)).await {
                    let sources = item.sources.as_deref();
                    Box::pin(self.reviewer.review_imported(&job, sources)).await;
                }
            }
            v1::SubmitStatus::Resumed => {
                let spec = &item.request.job.spec;
                item.changes
                    .warn_if_no_step_is_left(&reply.job, spec, reply.step);
            }
            _ => {}
        }
        if let v1::SubmitStatus::Queued | v1::SubmitStatus::Resumed = reply.status() {
            self.first_queued.get_or_insert(reply.job);
        }
        Ok(())
    }

    fn print(&self, reply: &v1::SubmitReply) {
        let job = &reply.job;
        let step = reply.step;
        print_lines([match reply.status() {
            status if self.command.json => {
                let status = json::submitted(status);
                serde_json::json!({ "job": job, "status": status, "step": step }).to_string()
            }
            v1::SubmitStatus::Resumed => format!("job {job} resumes from step {step}"),
            v1::SubmitStatus::AlreadyFinished if step == 0 => {
                format!("job {job} already finished; use --fresh to start over")
            }
            v1::SubmitStatus::AlreadyFinished => {
                format!("job {job} already finished at step {step}; use --fresh to start over")
            }
            v1::SubmitStatus::AlreadyRunning => format!(
                "job {job} is already running; any new rank counts, priority or time limit apply"
            ),
            v1::SubmitStatus::Queued | v1::SubmitStatus::Unspecified => {
                format!("job {job} is queued")
            }
        }]);
    }

    /// Adds the jobs that were submitted to the failure of `jobs[index]`. The exit code is then
    /// 1, because 2 would wrongly imply that nothing was changed.
    fn report_partial(&self, failure: Failure, jobs: &[Reviewed<'_>], index: usize) -> Failure {
        let name = |index: usize| &jobs[index].request.job.spec.name;
        let num_submitted = self.num_submitted;
        let submitted = match index {
            // A refusal does not stop the later jobs of its batch.
            _ if num_submitted > index => "listed above".to_owned(),
            0 => return failure,
            1 => name(0).to_string(),
            _ => format!("{} to {}", name(0), name(index - 1)),
        };
        let advice = if self.command.job.fresh {
            "with --fresh, leave them out when you submit the rest"
        } else {
            "run the same command to submit the rest"
        };
        Failure::failed(format!(
            "{}\nstopped at job {} after submitting {num_submitted} of {} jobs ({submitted}); {advice}",
            failure.text,
            name(index),
            jobs.len()
        ))
    }
}

/// Whether a finished program is left as it is, because nothing has changed.
fn is_skipped(item: &Reviewed<'_>) -> bool {
    matches!(item.changes.action, Action::Skip { .. })
}
