//! `muster nodes`: lists the workers of a cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_client::{Client, json};
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_runs::notice::warning;
use serde_json::Value;

use crate::connect::ReadArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};
use crate::render::show;
use crate::render::stored_outputs::only_copy;

/// The time after which the workers are listed without their only copies.
const RELEASE_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// List the workers of a cluster
#[derive(Debug, Args)]
#[command(after_help = "Example: muster nodes --json")]
pub(crate) struct Nodes {
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Remove these offline workers from the cluster first, and name the files that only they have;
    /// one that returns registers again
    #[arg(long, value_name = "WORKER", num_args = 1..)]
    remove: Vec<String>,
}

impl Nodes {
    pub(crate) async fn run(self) -> Outcome {
        let mut lost = self.only_copies().await?;
        for (index, worker) in self.remove.iter().enumerate() {
            let removed = self.cluster.client()?.remove_worker(worker).await;
            match removed.map_err(Failure::from) {
                Err(failure) if index > 0 => return Err(Failure::failed(failure.text)),
                removed => removed?,
            }
            eprint_line(&format!("removed worker {worker}"));
            for copy in lost.extract_if(.., |copy| copy.workers.contains(worker)) {
                eprint_line(&warning!(
                    Service,
                    "lost unless a worker returns with its disk: {}",
                    only_copy(&copy)
                ));
            }
        }
        let client = self.cluster.client()?;
        let v1::ListNodesReply { nodes, pools, .. } = client.nodes().await?;
        if self.json {
            let status = release_status(&client, &nodes).await;
            print_lines(
                nodes
                    .iter()
                    .map(|node| to_json(node, status.as_ref()).to_string()),
            );
        } else {
            print_lines([show::nodes(&nodes)]);
            print_lines(nodes.iter().filter_map(drain_note));
            print_lines(nodes.iter().filter_map(health_note));
            print_lines(nodes.iter().filter_map(unknown_files));
            print_lines(pools.iter().flat_map(pool_notes));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the files that no online machine has, among those of the workers to remove.
    async fn only_copies(&self) -> Result<Vec<v1::OnlyCopy>, Failure> {
        if self.remove.is_empty() {
            return Ok(Vec::new());
        }
        let client = self.cluster.client()?;
        // The removal of an online or unknown worker is refused later.
        let nodes = client.nodes().await?.nodes.into_iter();
        let offline = nodes.filter(|node| !node.connected && self.remove.contains(&node.worker));
        let request = v1::OnlyCopiesRequest {
            workers: offline.map(|node| node.worker).collect(),
            is_drain: false,
        };
        Ok(client.only_copies(request).await?)
    }
}

/// Examines the drained workers. Returns `None` if there are none, or if the leader does not answer,
/// for example because of the caller's role.
async fn release_status(client: &Client, nodes: &[v1::NodeView]) -> Option<v1::OnlyCopiesReply> {
    let drained = nodes.iter().filter(|node| is_drained_by_operator(node));
    let workers = Vec::from_iter(drained.map(|node| node.worker.clone()));
    if workers.is_empty() {
        return None;
    }
    let status = tokio::time::timeout(RELEASE_STATUS_TIMEOUT, client.release_status(workers));
    status.await.ok()?.ok()
}

fn is_drained_by_operator(node: &v1::NodeView) -> bool {
    node.draining && node.drain_reason.is_empty()
}

fn to_json(node: &v1::NodeView, status: Option<&v1::OnlyCopiesReply>) -> Value {
    let status = status.filter(|_| is_drained_by_operator(node));
    let mut value = json::node(node);
    value["safe_to_destroy"] = status
        .map(|it| it.safe_workers.contains(&node.worker))
        .into();
    value["only_copies"] = status.map_or(Value::Null, |status| {
        let copies = status.copies.iter();
        let own = copies.filter(|copy| copy.workers.contains(&node.worker));
        own.map(json::only_copy).collect()
    });
    value
}

/// Describes the pools that create no machines, and the machines that an autoscaler must keep.
fn pool_notes(report: &v1::PoolsReport) -> Vec<String> {
    let blocked = report.pools.iter().filter(|pool| !pool.obstacle.is_empty());
    let blocked = blocked.map(|pool| format!("pool {}: {}", pool.name, pool.obstacle));
    let kept = report.kept_machines.iter();
    let kept =
        kept.map(|(name, reason)| warning!(Service, "the autoscaler keeps {name}: {reason}"));
    blocked
        .chain(kept)
        .map(|line| escape_control_chars(&line))
        .collect()
}

/// Explains why a worker is unhealthy.
fn health_note(node: &v1::NodeView) -> Option<String> {
    let worker = &node.worker;
    let failure = escape_control_chars(&node.health.as_ref()?.failure);
    (!failure.is_empty())
        .then(|| format!("{worker} takes no new work until its health check passes: {failure}"))
}

/// Explains a drain that has a reason.
fn drain_note(node: &v1::NodeView) -> Option<String> {
    let worker = &node.worker;
    let reason = &node.drain_reason;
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
