//! `muster nodes`: lists the workers of a cluster.

use std::process::ExitCode;

use clap::Args;
use muster_client::json;
use muster_program::snapshot::name_some;
use muster_proto::v1;

use crate::connect::ReadArguments;
use crate::failure::Outcome;
use crate::render::output::print_lines;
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
}

impl Nodes {
    pub(crate) async fn run(self) -> Outcome {
        let nodes = self.cluster.client()?.nodes().await?.nodes;
        if self.json {
            print_lines(nodes.iter().map(|node| json::node(node).to_string()));
        } else {
            print_lines([show::nodes(&nodes)]);
            print_lines(nodes.iter().filter_map(drain_note));
            print_lines(nodes.iter().filter_map(unknown_files));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Explains a drain that no operator requested.
fn drain_note(node: &v1::NodeView) -> Option<String> {
    let (worker, reason) = (&node.worker, &node.drain_reason);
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
