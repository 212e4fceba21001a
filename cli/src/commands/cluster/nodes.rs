//! `muster nodes`: lists the workers of a cluster.

use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_program::snapshot::name_some;
use muster_proto::v1;

use crate::connect::ReadArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};
use crate::render::show;

/// List the workers of a cluster
#[derive(Debug, Args)]
#[command(after_help = "Example: muster nodes --json")]
pub(crate) struct Nodes {
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Remove these offline workers from the cluster first; one that returns registers again
    #[arg(long, value_name = "WORKER", num_args = 1..)]
    remove: Vec<String>,
}

impl Nodes {
    pub(crate) async fn run(self) -> Outcome {
        for (index, worker) in self.remove.iter().enumerate() {
            let removed = self.cluster.client()?.remove_worker(worker).await;
            match removed.map_err(Failure::from) {
                Err(failure) if index > 0 => return Err(Failure::failed(failure.text)),
                removed => removed?,
            }
            eprint_line(&format!("removed worker {worker}"));
        }
        let nodes = self.cluster.client()?.nodes().await?.nodes;
        if self.json {
            print_lines(nodes.iter().map(|node| json::node(node).to_string()));
        } else {
            print_lines([show::nodes(&nodes)]);
            print_lines(nodes.iter().filter_map(drain_note));
            print_lines(nodes.iter().filter_map(health_note));
            print_lines(nodes.iter().filter_map(unknown_files));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Explains why a worker is unhealthy.
fn health_note(node: &v1::NodeView) -> Option<String> {
    let (worker, failure) = (
        &node.worker,
        escape_control_chars(&node.health.as_ref()?.failure),
    );
    (!failure.is_empty())
        .then(|| format!("{worker} takes no new work until its health check passes: {failure}"))
}

/// Explains a drain that has a reason.
fn drain_note(node: &v1::NodeView) -> Option<String> {
    let (worker, reason) = (&node.worker, &node.drain_reason);
    if !node.operator_reason.is_empty() {
        return Some(format!("{worker} was drained: {}", node.operator_reason));
    }
    (!reason.is_empty()).then(|| {
        format!(
            "{worker} was drained automatically: {reason}; after a repair, run `muster drain \
             {worker} --undo`"
        )
    })
}

/// Describes the checkpoint files that a worker keeps although no job lists them.
fn unknown_files(node: &v1::NodeView) -> Option<String> {
    let num_files: u64 = node.unknown_files.values().sum();
    let folders: Vec<&String> = node.unknown_files.keys().collect();
    (num_files > 0).then(|| {
        format!(
            "{} keeps {num_files} checkpoint files that no job lists, in {}",
            node.worker,
            name_some(&folders).escape_debug()
        )
    })
}
