//! `muster hold`, `muster release` and `muster update`: change the queue settings of jobs.

use clap::{ArgGroup, Args};
use muster_cluster::job::queue::{parse_priority, parse_time_limit_ms};
use muster_proto::v1;

use super::change::{Change, Selection};
use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::job_handle::JobLookup;

/// Keep a job in the queue, or suspend it, until it is released
#[derive(Debug, Args)]
#[command(
    after_help = "A running job saves a checkpoint and frees its devices. A torchrun script gets \
         SIGTERM instead.\n\nExamples: muster hold digits iris; muster hold --user bob"
)]
pub(crate) struct Hold {
    #[command(flatten)]
    selection: Selection,
}

/// Let a held job start or resume
#[derive(Debug, Args)]
#[command(after_help = "Examples: muster release digits iris; muster release --user bob")]
pub(crate) struct Release {
    #[command(flatten)]
    selection: Selection,
}

/// Change the priority or time limit of a queued or running job
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("changes").required(true).multiple(true),
    after_help = "On a secure cluster, only an admin can raise the time limit of a running job.\n\n\
         Example: muster update digits --priority 10 --time-limit 12h"
)]
pub(crate) struct Update {
    /// The new priority, from -1000 to 1000; higher goes first
    #[arg(
        long,
        group = "changes",
        value_name = "N",
        allow_negative_numbers = true
    )]
    #[arg(value_parser = parse_priority)]
    priority: Option<i32>,
    /// The new limit on the job's total running time, such as 90m, 2h or 1-12:00:00
    #[arg(long, group = "changes", value_name = "DURATION", value_parser = parse_time_limit_ms)]
    time_limit: Option<u64>,
    /// The name of a job, a job array or a sweep
    job: String,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the response as JSON, one line per job
    #[arg(long)]
    json: bool,
}

impl Hold {
    pub(crate) async fn run(self) -> Outcome {
        self.selection.apply(Change::Hold).await
    }
}

impl Release {
    pub(crate) async fn run(self) -> Outcome {
        self.selection.apply(Change::Release).await
    }
}

impl Update {
    pub(crate) async fn run(self) -> Outcome {
        let update = v1::JobUpdate {
            priority: self.priority,
            time_limit_ms: self.time_limit,
            ..v1::JobUpdate::default()
        };
        let handles = [self.lookup.resolve_job_or_group(&self.job).await?];
        Box::pin(Change::Update(update).apply_to_named(&handles, self.json)).await
    }
}
