//! Validates submitted jobs and commits them. The jobs of one request are proposed together, so that
//! they share a log entry.

use futures_util::future::join_all;
use muster_cluster::apply::{Effect, Refusal};
use muster_cluster::command::{Command, RequestId, SUBMISSION_RULES_VERSION, Submission};
use muster_cluster::ids::{JobId, Step};
use muster_cluster::job::JobSpec;
use muster_cluster::job::queue::MAX_ARRAY_SIZE;
use muster_proto::{convert, v1};
use tonic::{Code, Status};

use super::{ClientsService, invalid_argument};
use crate::access::{Principal, secrets};

pub(super) type SubmitResult = Result<v1::SubmitReply, Status>;

/// A submission whose job file is valid.
struct Parsed {
    /// The request, without its `submit`.
    request: v1::SubmitRequest,
    submission: Submission,
    spec: JobSpec,
    precondition: Option<v1::Precondition>,
    takes_over: bool,
}

impl ClientsService {
    /// Submits jobs in order, and returns their results. The jobs after an invalid one have none.
    pub(super) async fn submit_all(
        &self,
        caller: &Principal,
        requests: Vec<v1::SubmitRequest>,
    ) -> Result<Vec<SubmitResult>, Status> {
        if requests.len() > MAX_ARRAY_SIZE as usize {
            return Err(Status::invalid_argument(format!(
                "the request has {} jobs, but the limit is {MAX_ARRAY_SIZE}",
                requests.len()
            )));
        }
        if let Err(shortage) = self.driver.disk.check().await {
            self.driver.leadership().borrow().require_leader()?;
            return Err(shortage);
        }

        let mut refusal = None;
        let mut parsed = Vec::new();
        for request in requests {
            match self.parse(caller, request) {
                Ok(job) => parsed.push(job),
                Err(status) => {
                    refusal = Some(status);
                    break;
                }
            }
            // Parsing many jobs must not hold up the other tasks of this thread.
            tokio::task::consume_budget().await;
        }

        let names = parsed.iter().map(|job| (&job.spec, job.precondition));
        let _name_locks = self.name_locks.lock(caller, names.collect()).await;
        let commands = parsed.into_iter().map(|job| self.to_command(caller, job));
        let mut accepted = Vec::new();
        for command in join_all(commands).await {
            match command {
                Ok(command) => accepted.push(command),
                Err(status) => {
                    refusal = Some(status);
                    break;
                }
            }
        }

        let mut results = Vec::new();
        for proposal in self.driver.propose(caller.actor(), accepted).await? {
            results.push(proposal.applied().await.and_then(to_submit_reply));
        }
        results.extend(refusal.map(Err));
        Ok(results)
    }

    /// Parses a job here, so that parsing does not block the task that runs the state machine.
    fn parse(&self, caller: &Principal, mut request: v1::SubmitRequest) -> Result<Parsed, Status> {
        let Some(submit) = request.submit.take() else {
            return Err(Status::invalid_argument("the request contains no job"));
        };
        let new_id = muster_security::random().map_err(|it| Status::internal(it.to_string()))?;
        let precondition = submit.precondition;
        let takes_over = submit.takes_over;
        let mut submission = Submission {
            rules_version: SUBMISSION_RULES_VERSION,
            new_id: Some(JobId(new_id)),
            branch: convert::branch_of(&submit).map_err(invalid_argument)?,
            ..Submission::from(submit)
        };
        if let Some(actor) = caller.identity() {
            submission.owner.clone_from(&actor.name);
        }
        let spec = (self.resolve_job)(&submission, None).map_err(|error| {
            Status::failed_precondition(Refusal::BadJob(error.to_string()).to_string())
        })?;
        Ok(Parsed {
            request,
            submission,
            spec,
            precondition,
            takes_over,
        })
    }

    /// Completes a submission with its stored names, its known checkpoints and its secrets.
    async fn to_command(
        &self,
        caller: &Principal,
        job: Parsed,
    ) -> Result<(Option<RequestId>, Command), Status> {
        let Parsed {
            request,
            mut submission,
            mut spec,
            precondition,
            takes_over,
        } = job;
        self.assign_names(caller, &mut submission, &mut spec)
            .await?;
        if let Some(precondition) = precondition {
            self.check_precondition(caller, &request.request_id, &spec, precondition)
                .await?;
        }
        if !submission.fresh && submission.branch.is_none() {
            self.records
                .add_to(&mut submission, &spec, takes_over)
                .await?;
        }
        if let Some(found) = &mut submission.found {
            found.settings.restore_secrets(spec.table());
        }
        submission.secrets =
            secrets::seal(self.gate.as_ref(), spec.name.as_str(), request.secrets)?;
        let command = Command::Submit {
            submission,
            spec: Some(Box::new(spec)),
        };
        let id = convert::request_id(&request.request_id).map_err(invalid_argument)?;
        Ok((id, command))
    }
}

fn to_submit_reply((effect, first_event): (Effect, u64)) -> SubmitResult {
    let (job, status, step) = match effect {
        Effect::Queued { job, from } if from.0 == 0 => (job, v1::SubmitStatus::Queued, from),
        Effect::Queued { job, from } => (job, v1::SubmitStatus::Resumed, from),
        Effect::AlreadyFinished { job, step } => (job, v1::SubmitStatus::AlreadyFinished, step),
        Effect::AlreadyRunning { job } => (job, v1::SubmitStatus::AlreadyRunning, Step(0)),
        other => {
            return Err(Status::internal(format!(
                "unexpected result of a submission: {other:?}"
            )));
        }
    };
    Ok(v1::SubmitReply {
        job: job.to_string(),
        status: status.into(),
        step: step.0,
        first_event,
    })
}

/// Builds the reply to `SubmitJobs`. A transient error fails the whole call, which the client then
/// repeats with the same request ids.
pub(super) fn to_reply(results: Vec<SubmitResult>) -> Result<v1::SubmitJobsReply, Status> {
    let results = results.into_iter().map(|result| match result {
        Ok(reply) => Ok(v1::SubmitResult {
            reply: Some(reply),
            ..v1::SubmitResult::default()
        }),
        Err(status) if status.code() == Code::Unavailable => Err(status),
        Err(status) => Ok(v1::SubmitResult {
            reply: None,
            code: status.code().into(),
            message: status.message().to_owned(),
        }),
    });
    let results = results.collect::<Result<_, _>>()?;
    Ok(v1::SubmitJobsReply { results })
}
