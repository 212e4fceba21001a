//! `muster logs`: prints a job's events and the output of its ranks. Rank output is labelled with
//! its generation, a number that increases whenever the job's set of ranks changes.

mod merged_log;

use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_proto::v1;

use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::render::output::{eprint_line, print_colored, print_lines};
use crate::render::show;

/// Print a job's events and the output of its ranks
#[derive(Debug, Args)]
#[command(
    after_help = "Events are formatted as in `muster train`. Each line of rank output starts with its \
         generation and rank, such as [g1 rank 0].\n\nExamples: muster logs digits --follow; \
         muster logs digits --rank 0; muster logs digits --events"
)]
pub(crate) struct Logs {
    /// The job's name
    job: String,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Keep printing new lines as they arrive
    #[arg(long, short)]
    follow: bool,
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
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_job(&self.job)?;
        if self.rank.is_none() && !self.events && !self.json {
            let print = |line| print_colored([line]);
            merged_log::print_log(&client, &self.job, self.follow, print).await?;
            return Ok(ExitCode::SUCCESS);
        }
        if self.events {
            let mut events = client.events(&self.job, 0, self.follow);
            while let Some(record) = events.next().await? {
                if !print_lines([record.json]) {
                    break;
                }
            }
            return Ok(ExitCode::SUCCESS);
        }
        let request = v1::LogsRequest {
            job: self.job.clone(),
            rank: self.rank,
            follow: self.follow,
            from: 0,
        };
        let mut lines = client.logs(request);
        while let Some(line) = lines.next().await? {
            if line.num_missing > 0 {
                eprint_line(&show::log(&line));
                continue;
            }
            let is_open = if self.json {
                print_lines([json::log(&line).to_string()])
            } else {
                print_colored([show::log(&line)])
            };
            if !is_open {
                break;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
