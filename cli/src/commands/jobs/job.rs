//! `muster job abandon-state`: lets an operator declare that a job's unreachable machines are
//! permanently lost.

use std::process::ExitCode;

use clap::{Args, Subcommand};

use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::job_handle::JobLookup;
use crate::render::output::print_lines;

/// Intervene in a job that is waiting for lost machines
#[derive(Debug, Args)]
pub(crate) struct Job {
    #[command(subcommand)]
    command: JobCommand,
}

#[derive(Debug, Subcommand)]
enum JobCommand {
    AbandonState(AbandonState),
}

/// Stop waiting for unreachable machines and fall back to the last checkpoint
#[derive(Debug, Args)]
#[command(
    after_help = "If the only ranks that hold a job's state stop responding, the job waits, because they \
         may return with steps that are in no checkpoint. This command ends the wait and falls \
         back to the last committed checkpoint. Later steps are discarded, even if the machines \
         return.\n\nExample: muster job abandon-state digits"
)]
struct AbandonState {
    /// The job's name
    job: String,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

impl Job {
    pub(crate) async fn run(self) -> Outcome {
        let JobCommand::AbandonState(AbandonState { job, lookup, json }) = self.command;
        let (job, client) = lookup.connect(&job).await?;
        let reply = client.abandon_state(&job).await?;
        print_lines([if json {
            serde_json::json!({
                "job": job,
                "committed_step": reply.committed_step,
                "message": reply.message,
            })
            .to_string()
        } else {
            reply.message
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
