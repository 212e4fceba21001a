//! `muster wait`: blocks until a job, or every job of an array, finishes.

use std::process::ExitCode;

use clap::Args;
use muster_client::Client;
use muster_proto::{JobState, v1};

use super::names::{Names, Target};
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome, exit_code_for_state};
use crate::project::lookup;
use crate::render::output::{eprint_line, print_lines};
use crate::render::stored_outputs;
use crate::review::warn_if_untrained_on;

/// Wait for a job to finish
#[derive(Debug, Args)]
#[command(
    after_help = "The wait continues while a job is suspended or held, and until a program's \
         outputs are stored.\n\nExit code: 0 \
         completed, 1 failed or cancelled, 130 interrupted or out of time. For an array, it is \
         that of the first job that did not complete."
)]
pub(crate) struct Wait {
    /// The name of a job or a job array
    job: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the `finished` event as JSON, one line per job
    #[arg(long)]
    json: bool,
}

impl Wait {
    pub(crate) async fn run(mut self) -> Outcome {
        let client = self.cluster.client_for_job(&self.job)?;
        self.job = lookup::resolve(&self.job, &client).await?;
        let jobs = match Names::new(&client).resolve(&self.job).await? {
            Target::Job => vec![self.job],
            Target::Array(jobs) => jobs.into_iter().map(|view| view.job).collect(),
        };
        let mut code = ExitCode::SUCCESS;
        for job in jobs {
            let outcome = client.wait_for_job(&job).await?;
            match client.wait_for_outputs(&job).await {
                Ok(view) => stored_outputs::warnings(&view).for_each(|it| eprint_line(&it)),
                Err(error) => eprint_line(&format!(
                    "warning: cannot tell whether the outputs of {job} are stored: {error}"
                )),
            }
            warn_if_untrained_on(&client, &job).await;
            print_lines([if self.json {
                outcome.json
            } else if outcome.reason.is_empty() {
                format!("job {job}: {}", outcome.state)
            } else {
                format!("job {job}: {}: {}", outcome.state, outcome.reason)
            }]);
            if code == ExitCode::SUCCESS {
                code = exit_code_for_state(&outcome.state);
            }
        }
        Ok(code)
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
