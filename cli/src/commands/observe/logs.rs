//! `muster logs`: prints a job's events and the output of its ranks.

mod merged_log;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_runs::lock::is_in_use;
use muster_runs::past_runs;
use muster_runs::stored_run::StoredRun;

use self::merged_log::{Contents, Line, MergedLog, Position};
use crate::commands::jobs::wait::{until_end, warn_of_missing_output};
use crate::connect::ClusterArguments;
use crate::failure::{Outcome, exit_code_for_state};
use crate::job_handle::{Intent, JobLookup, Location};
use crate::render::output::{eprint_line, print_colored, print_lines};

/// The interval at which `--until-end` checks whether a local run has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Print a job's events and the output of its ranks
#[derive(Debug, Args)]
#[command(
    after_help = "Events are formatted as in `muster train`. Each line of rank output starts with its \
         rank, such as [rank 0]. --rank also prints the stacks that were saved when a step stalled.\n\nExamples: muster logs digits --until-end; \
         muster logs digits --rank 0 --tail 20; muster logs digits --events"
)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub(crate) struct Logs {
    /// The job's name
    job: String,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Keep printing new lines as they arrive, until Ctrl-C
    #[arg(long, short)]
    follow: bool,
    /// Keep printing new lines until the job has ended, and exit as `muster wait` does
    #[arg(long, conflicts_with = "follow")]
    until_end: bool,
    /// Start with only the last N lines
    #[arg(long, short = 'n', value_name = "N")]
    tail: Option<usize>,
    /// Print only the output of this rank
    #[arg(long, conflicts_with = "events")]
    rank: Option<u32>,
    /// Print only the job's events, one JSON object per line
    #[arg(long)]
    events: bool,
    /// Print only rank output, one JSON object per line
    #[arg(long)]
    json: bool,
}

impl Logs {
    pub(crate) async fn run(mut self) -> Outcome {
        let contents = match (self.events, self.rank, self.json) {
            (true, ..) => Contents::Events,
            (false, None, false) => Contents::Merged,
            (false, rank, is_json) => Contents::Output { rank, is_json },
        };
        // A program that asks a cluster about a job must not get a local run with the same name.
        let is_for_cluster =
            (self.json || self.events) && self.lookup.persistent_client()?.is_some();
        let intent = if is_for_cluster {
            Intent::Call
        } else {
            Intent::Read
        };
        let job = self.lookup.resolve(&self.job, intent).await?;
        if let Location::Stored(run) = &job.location {
            let mut position = Position::default();
            if let Some(count) = self.tail {
                let lines = merged_log::stored_tail(run, contents, &mut position, count)?;
                lines.into_iter().all(print);
            } else {
                merged_log::read_stored(run, contents, &mut position, &mut print)?;
            }
            if self.until_end {
                return finish_local_run(run, contents, position).await;
            }
            return Ok(ExitCode::SUCCESS);
        }
        self.job.clone_from(&job.name);
        let client = job.client()?;
        let mut missing = Vec::new();
        if !self.events && !self.until_end {
            missing = Box::pin(client.wait_for_log(&self.job)).await?;
        }
        let mut log = MergedLog::new(client, &self.job, contents);
        let is_open = match self.tail {
            Some(count) => Box::pin(log.tail(count)).await?.into_iter().all(print),
            None => Box::pin(log.read_existing(&mut print)).await?,
        };
        warn_of_missing_output(&self.job, &missing);
        if is_open && self.until_end {
            let Some(run) = job.local_run() else {
                return Box::pin(follow_until_end(log, client, &self.job)).await;
            };
            let mut print = print;
            // The run's coordinator exits with it, and the rest is then in its files.
            tokio::select! {
                () = until_exit(run) => {}
                Ok(()) = Box::pin(log.follow(&mut print)) => return Ok(ExitCode::SUCCESS),
            }
            return finish_local_run(run, contents, log.position).await;
        }
        if is_open && self.follow {
            Box::pin(log.follow(&mut print)).await?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Prints the rest of a job's log, and returns the exit code for its outcome.
async fn follow_until_end(mut log: MergedLog<'_>, client: &Client, job: &str) -> Outcome {
    let mut print = print;
    let end = tokio::select! {
        end = until_end(client, job) => end?,
        // This ends only if the output is closed.
        result = log.follow(&mut print) => return Ok(result.map(|()| ExitCode::SUCCESS)?),
    };
    log.read_existing(&mut print).await?;
    Ok(crate::commands::jobs::wait::exit_code(&end))
}

/// Like [`follow_until_end`], from the files of a local run.
async fn finish_local_run(run: &StoredRun, contents: Contents, mut position: Position) -> Outcome {
    until_exit(run).await;
    merged_log::read_stored(run, contents, &mut position, &mut print)?;
    let view = past_runs::summarize(&run.folder).unwrap_or_default();
    Ok(exit_code_for_state(&view.state))
}

async fn until_exit(run: &StoredRun) {
    while is_in_use(&run.folder) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns false if the output is closed.
fn print(line: Line) -> bool {
    match line {
        Line::Text(text) => print_colored([text]),
        Line::Json(text) => print_lines([text]),
        Line::Notice(text) => {
            eprint_line(&text);
            true
        }
    }
}
