//! `muster ps`: lists jobs.

use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_proto::v1;

use crate::connect::ReadArguments;
use crate::failure::Outcome;
use crate::local::past_runs;
use crate::render::output::{eprint_line, print_lines, terminal_width};
use crate::render::{queue, show};

/// List jobs, with the reason that each queued job is waiting
#[derive(Debug, Args)]
#[command(
    after_help = "Running jobs come first, then waiting jobs in scheduling order, then finished \
     jobs, newest first.\n\nThese columns appear when a job uses them: TEAM, PRIO (priority), TIME \
     (running time and time limit), POS (position in the queue) and START (estimated start).\n\n\
     Example: muster ps --coordinator 10.0.0.1:4600,10.0.0.2:4600"
)]
pub(crate) struct Ps {
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

impl Ps {
    pub(crate) async fn run(self) -> Outcome {
        if self.cluster.has_no_cluster() {
            let runs = past_runs::find(None);
            if !runs.is_empty() {
                eprint_line(
                    "no cluster of yours is running on this machine; showing runs of \
                     `muster train`",
                );
                self.print(&runs);
                return Ok(ExitCode::SUCCESS);
            }
        }
        let client = self.cluster.client()?;
        let mut jobs = if self.json {
            client.jobs_with_details().await?
        } else {
            client.jobs().await?
        };
        jobs.sort_by_cached_key(|job| queue::sort_key(&json::job_summary(job)));
        self.print(&jobs);
        Ok(ExitCode::SUCCESS)
    }

    fn print(&self, jobs: &[v1::JobView]) {
        if self.json {
            print_lines(jobs.iter().map(|job| json::job(job).to_string()));
        } else {
            print_lines([show::jobs(jobs, queue::now_s(), terminal_width())]);
        }
    }
}
