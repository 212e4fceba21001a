//! `muster logs`: prints a job's events and the output of its ranks. Rank output is labelled with
//! its generation, a number that increases whenever the job's set of ranks changes.

mod merged_log;

use std::process::ExitCode;

use clap::Args;

use self::merged_log::{Contents, Line, MergedLog};
use crate::commands::jobs::place::JobPlace;
use crate::failure::Outcome;
use crate::local::is_in_use;
use crate::project::lookup;
use crate::render::output::{eprint_line, print_colored, print_lines};

/// Print a job's events and the output of its ranks
#[derive(Debug, Args)]
#[command(
    after_help = "Events are formatted as in `muster train`. Each line of rank output starts with its \
         generation and rank, such as [g1 rank 0].\n\nExamples: muster logs digits --follow; \
         muster logs digits --rank 0 --tail 20; muster logs digits --events"
)]
pub(crate) struct Logs {
    /// The job's name
    job: String,
    #[command(flatten)]
    place: JobPlace,
    /// Keep printing new lines as they arrive
    #[arg(long, short)]
    follow: bool,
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
        let is_for_cluster = (self.json || self.events) && self.place.has_cluster()?;
        let local = if is_for_cluster {
            None
        } else {
            Box::pin(self.place.find_local_run(&self.job)).await?
        };
        if let Some(run) = local
            .as_ref()
            .filter(|run| !is_in_use(&run.folder) || self.place.is_explicit())
        {
            merged_log::read_stored(run, contents, self.tail, &mut print)?;
            return Ok(ExitCode::SUCCESS);
        }
        if let Some(run) = local {
            self.job = run.name;
        }
        let client = self.place.cluster.client_for_job(&self.job)?;
        self.job = lookup::resolve_quietly(&self.job, &client).await?;
        let mut log = MergedLog::new(&client, &self.job, contents);
        let is_open = match self.tail {
            Some(count) => Box::pin(log.tail(count)).await?.into_iter().all(print),
            None => Box::pin(log.read_existing(&mut print)).await?,
        };
        if is_open && self.follow {
            Box::pin(log.follow(&mut print)).await?;
        }
        Ok(ExitCode::SUCCESS)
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
