//! `muster ps`: lists jobs.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_cluster::text::format_count;
use muster_proto::{JobState, v1};
use muster_runs::past_runs;

use crate::connect::ReadArguments;
use crate::failure::Outcome;
use crate::render::output::{eprint_line, print_lines, terminal_width};
use crate::render::{queue, show};

/// List jobs, with the reason that each queued job is waiting
#[derive(Debug, Args)]
#[command(
    after_help = "Running jobs come first, then waiting jobs in scheduling order, then finished \
     jobs, newest first. Local runs follow; with --json, only if there is no cluster.\n\nThese columns appear when a job uses them: TEAM, PRIO (priority), TIME \
     (running time and time limit), POS (position in the queue) and START (estimated start).\n\n\
     A submitter sees only their own jobs, followed by the load of the whole cluster.\n\n\
     Example: muster ps --coordinator 10.0.0.1:4600,10.0.0.2:4600"
)]
pub(crate) struct Ps {
    /// State directory of local runs [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

impl Ps {
    pub(crate) async fn run(self) -> Outcome {
        let cluster = &self.cluster;
        let mut local_runs = past_runs::find(self.state.as_deref());
        if cluster.has_no_cluster() && !local_runs.is_empty() {
            eprint_line("no cluster of yours is running on this machine; showing local runs");
            self.print(&local_runs);
            return Ok(ExitCode::SUCCESS);
        }
        // The table lists all local runs, so it does not matter which of them answers.
        let answering_run = cluster.default_local_run().filter(|_| !self.json);
        let client = match &answering_run {
            Some(job) => cluster.client_for_local_run(job)?,
            None => cluster.client()?,
        };
        let mut jobs = if self.json {
            client.jobs_with_details().await?
        } else {
            client.jobs().await?
        };
        jobs.sort_by_cached_key(queue::sort_key_of_view);
        // The cluster may be that of a local run.
        local_runs.retain(|run| {
            run.state != JobState::Running || jobs.iter().all(|it| it.job != run.job)
        });
        if answering_run.is_some() {
            jobs.append(&mut local_runs);
        }
        let shows_local_runs = !self.json && !local_runs.is_empty();
        if !jobs.is_empty() || !shows_local_runs {
            self.print(&jobs);
        }
        if !self.json && client.connector().is_secure() {
            print_lines(describe_load(&client.nodes().await?));
        }
        if shows_local_runs {
            let separator = if jobs.is_empty() { "" } else { "\n" };
            print_lines([format!("{separator}local runs:")]);
            self.print(&local_runs);
        }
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

/// Describes how busy the cluster is, for a user who cannot see the jobs of others.
fn describe_load(reply: &v1::ListNodesReply) -> Option<String> {
    let jobs = reply.all_jobs.as_ref()?;
    let nodes = || {
        reply
            .nodes
            .iter()
            .filter(|node| node.connected && !node.draining)
    };
    let is_healthy = |view: &&v1::GpuView| view.gpu.iter().all(|gpu| gpu.fault.is_empty());
    let gpus = || nodes().flat_map(|node| &node.gpus).filter(is_healthy);
    let num_busy_gpus = gpus().filter(|gpu| !gpu.job.is_empty()).count() as u64;
    let num_busy_slots: u64 = nodes().map(|node| u64::from(node.num_busy)).sum();
    let num_slots: u64 = nodes().map(|node| u64::from(node.num_devices)).sum();
    let mut line = format!(
        "cluster: {} running, {} queued",
        format_count(jobs.num_running, "job"),
        jobs.num_queued
    );
    for (num_busy, total, unit) in [
        (num_busy_gpus, gpus().count() as u64, "GPU"),
        (num_busy_slots, num_slots, "CPU slot"),
    ] {
        if total > 0 {
            line += &format!("; {num_busy} of {} in use", format_count(total, unit));
        }
    }
    Some(line)
}
