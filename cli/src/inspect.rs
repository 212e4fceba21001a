//! `muster ps`, `show`, `nodes` and `logs`: commands that show jobs and workers, and change
//! nothing.

mod merged_log;
pub(crate) mod past_runs;

use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_proto::v1;

use crate::connect::{ClusterArguments, ReadArguments};
use crate::failure::Outcome;
use crate::metrics::Steps;
use crate::output::{eprint_line, print_lines};
use crate::{plot, show};

/// List the jobs, and why each that waits does so
#[derive(Debug, Args)]
#[command(after_help = "\
Running jobs come first, then waiting ones in the order in which they are served, then those that are over, \
the newest first.

Example: muster ps --coordinator 10.0.0.1:4600,10.0.0.2:4600")]
pub(crate) struct Ps {
    #[command(flatten)]
    at: ReadArguments,
    /// Print one JSON object a line
    #[arg(long)]
    json: bool,
}

impl Ps {
    pub(crate) async fn run(self) -> Outcome {
        if self.at.finds_no_cluster() {
            let runs = past_runs::find(None);
            if !runs.is_empty() {
                eprint_line(
                    "no cluster of yours runs on this machine; these are runs of `muster train`",
                );
                self.print(&runs);
                return Ok(ExitCode::SUCCESS);
            }
        }
        let client = self.at.client()?;
        let mut jobs = if self.json {
            client.whole_jobs().await?
        } else {
            client.jobs().await?
        };
        show::sort(&mut jobs);
        self.print(&jobs);
        Ok(ExitCode::SUCCESS)
    }

    fn print(&self, jobs: &[v1::JobView]) {
        if self.json {
            print_lines(jobs.iter().map(|job| json::job(job).to_string()));
        } else {
            print_lines([show::jobs(jobs)]);
        }
    }
}

/// Show one job: its ranks, checkpoints and worlds
#[derive(Debug, Args)]
#[command(after_help = "Examples: muster show digits; muster show digits --plot")]
pub(crate) struct Show {
    /// The job's name
    job: String,
    #[command(flatten)]
    at: ReadArguments,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Draw the loss over the steps instead, with that of held-out samples
    #[arg(long, conflicts_with = "json")]
    plot: bool,
}

impl Show {
    pub(crate) async fn run(self) -> Outcome {
        if self.plot {
            let steps = Steps::of(&self.job, &self.at, None).await?;
            let curves = ["loss", "held_out_loss"].map(|name| (name.to_owned(), steps.curve(name)));
            let drawn = curves.into_iter().filter(|(_, points)| !points.is_empty());
            print_lines([plot::plot(&drawn.collect::<Vec<_>>())]);
            return Ok(ExitCode::SUCCESS);
        }
        let past = || {
            past_runs::find(None)
                .into_iter()
                .find(|run| run.job == self.job)
        };
        let found = match self.at.finds_no_cluster() {
            true => None,
            false => Some(self.at.client_for_job(&self.job)?.job(&self.job).await),
        };
        let job = match (found, past()) {
            (Some(Ok(job)), _) => job,
            (_, Some(run)) => {
                eprint_line(
                    "a run of `muster train` on this machine, which is over; --plot draws its curves",
                );
                print_lines([match self.json {
                    true => json::job(&run).to_string(),
                    false => show::jobs(&[run]),
                }]);
                return Ok(ExitCode::SUCCESS);
            }
            (Some(Err(error)), None) => return Err(error.into()),
            (None, None) => return Err(past_runs::unknown(&self.job)),
        };
        print_lines([if self.json {
            json::job(&job).to_string()
        } else {
            show::job(&job)
        }]);
        Ok(ExitCode::SUCCESS)
    }
}

/// List the workers
#[derive(Debug, Args)]
#[command(after_help = "Example: muster nodes --json")]
pub(crate) struct Nodes {
    #[command(flatten)]
    at: ReadArguments,
    /// Print one JSON object a line
    #[arg(long)]
    json: bool,
}

impl Nodes {
    pub(crate) async fn run(self) -> Outcome {
        let nodes = self.at.client()?.nodes().await?.nodes;
        if self.json {
            print_lines(nodes.iter().map(|node| json::node(node).to_string()));
        } else {
            print_lines([show::nodes(&nodes)]);
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Print what happens to a job, as `muster train` does, and what its ranks print
#[derive(Debug, Args)]
#[command(
    after_help = "Lines of ranks begin with their world and rank, such as [g1 rank 0]; --rank prints only \
                  those of one.\n\nExamples: muster logs digits --follow; muster logs digits --rank 0; \
                  muster logs digits --events"
)]
pub(crate) struct Logs {
    /// The job's name
    job: String,
    #[command(flatten)]
    to: ClusterArguments,
    /// Stay, and print what comes
    #[arg(long, short)]
    follow: bool,
    /// Only the output of this rank
    #[arg(long, conflicts_with = "events")]
    rank: Option<u32>,
    /// The job's events instead, one JSON object a line
    #[arg(long)]
    events: bool,
    /// Print only what ranks printed, one JSON object a line
    #[arg(long)]
    json: bool,
}

impl Logs {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.to.client_for_job(&self.job)?;
        if self.rank.is_none() && !self.events && !self.json {
            let print = |line| print_lines([line]);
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
            let text = if self.json {
                json::log(&line).to_string()
            } else {
                show::log(&line)
            };
            if !print_lines([text]) {
                break;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
