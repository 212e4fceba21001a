//! `muster wait`: blocks until a job, or every job of an array or a sweep, finishes.

use std::process::ExitCode;

use clap::Args;
use muster_client::{Client, Error, JobEnd, reasons};
use muster_proto::{JobState, v1};
use muster_runs::notice::warning;
use muster_runs::review::warn_if_untrained;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome, exit_code_for_state};
use crate::job_handle::{JobLookup, removed_failure};
use crate::render::output::{eprint_line, print_lines};
use crate::render::stored_outputs;

/// Wait for a job to finish
#[derive(Debug, Args)]
#[command(
    after_help = "The wait continues while a job is suspended or held, and until its \
         log is complete and a program's outputs are stored.\n\nExit code: 0 \
         completed, 1 failed or cancelled, 130 interrupted or out of time. For an array or a \
         sweep, it is that of the first job that did not complete."
)]
pub(crate) struct Wait {
    /// The name of a job, a job array or a sweep
    job: String,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the `finished` event as JSON, one line per job
    #[arg(long)]
    json: bool,
}

impl Wait {
    pub(crate) async fn run(self) -> Outcome {
        let job = self.lookup.resolve_job_or_group(&self.job).await?;
        job.mention_project();
        let client = job.client()?;
        match &job.group {
            None => Ok(self.report(&job.name, until_end(client, &job.name).await?)),
            Some(group) => self.wait_for_group(client, group.job_names()).await,
        }
    }

    async fn wait_for_group(&self, client: &Client, jobs: Vec<String>) -> Outcome {
        let mut code = ExitCode::SUCCESS;
        let mut removed = None;
        let mut results = client.wait_for_jobs(jobs);
        while let Some(result) = results.next().await? {
            print_warnings(&result);
            let view = result.job.unwrap_or_default();
            let end = match result.finished.as_ref().and_then(JobEnd::from_event) {
                Some(end) => end,
                None => client.wait_for_job(&view.job).await?,
            };
            let job_code = self.report(&view.job, end);
            if code == ExitCode::SUCCESS {
                code = job_code;
            }
            removed = removed_failure(&view);
        }
        match removed {
            Some(problem) if code == ExitCode::SUCCESS => Err(Failure::failed(problem)),
            _ => Ok(code),
        }
    }

    /// Prints a job's outcome, and returns the exit code for it.
    fn report(&self, job: &str, end: JobEnd) -> ExitCode {
        let code = exit_code(&end);
        print_lines([if self.json {
            end.json
        } else if end.reason.is_empty() {
            format!("job {job}: {}", end.state)
        } else {
            format!("job {job}: {}: {}", end.state, reasons::plain(&end.reason))
        }]);
        code
    }
}

/// Returns the exit code for a job's outcome.
pub(crate) fn exit_code(end: &JobEnd) -> ExitCode {
    if end.has_program_failed() && end.state == JobState::Completed {
        ExitCode::FAILURE
    } else {
        exit_code_for_state(&end.state)
    }
}

/// Waits until a job has ended, its outputs are stored and its log is complete.
pub(crate) async fn until_end(client: &Client, job: &str) -> Result<JobEnd, Error> {
    // The coordinator of a local run exits soon after the job, so get the outcome first.
    let end = client.wait_for_job(job).await?;
    match client.wait_for_jobs(vec![job.to_owned()]).next().await {
        Ok(result) => print_warnings(&result.unwrap_or_default()),
        Err(error) => eprint_line(&warning!(
            Service,
            "cannot tell whether the outputs and the log of {job} are complete: {error}"
        )),
    }
    Ok(end)
}

fn print_warnings(result: &v1::JobResult) {
    let Some(view) = &result.job else { return };
    stored_outputs::warnings(view).for_each(|warning| eprint_line(&warning));
    warn_if_untrained(view);
    warn_of_missing_output(&view.job, &result.workers_with_missing_output);
}

/// Warns that a job's log lacks the last output from these workers.
pub(crate) fn warn_of_missing_output(job: &str, workers: &[String]) {
    for worker in workers {
        eprint_line(&warning!(
            Service,
            "the log of job {job} may lack its last lines, because worker {worker} has not \
             sent them; see logs/ in that worker's state directory"
        ));
    }
}

/// Waits while the previous runs of jobs are storing their outputs. The coordinator would treat
/// such a job as running, and not start it again. Returns whether there was one.
pub(super) async fn for_previous_runs(
    client: &Client,
    mut jobs: Vec<&v1::JobView>,
) -> Result<bool, Failure> {
    jobs.retain(|job| {
        job.is_storing_outputs && !JobState::parse(&job.state).is_some_and(JobState::has_ended)
    });
    for job in &jobs {
        eprint_line(&format!(
            "waiting for job {} to store the outputs of its previous run",
            job.job
        ));
        client.wait_for_outputs(&job.job).await?;
    }
    Ok(!jobs.is_empty())
}
