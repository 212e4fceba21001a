//! Formats the workers of a cluster.

use muster_local::gpu_faults::gpu_fault_notes;
use muster_proto::v1;

use super::short_hash;
use super::table;
use crate::render::resources;
use muster_client::json;

/// Formats the list of workers. The canary is the hash of a small fixed computation, which differs
/// between machines whose floating-point results differ.
pub(crate) fn nodes(nodes: &[v1::NodeView]) -> String {
    if nodes.is_empty() {
        return "no workers; start one with `muster worker --join ADDRESS`".to_owned();
    }
    let row = |node: &v1::NodeView| {
        #[expect(clippy::cast_precision_loss, reason = "the duration is only displayed")]
        let seconds = node.last_seen_ms_ago as f64 / 1000.0;
        let mut state = if node.connected {
            "connected".to_owned()
        } else {
            format!("silent for {seconds:.1} s")
        };
        match json::health(node) {
            Some("unhealthy") => state += ", unhealthy",
            Some("checking") => state += ", checking health",
            _ => {}
        }
        if node.draining {
            state += if node.jobs.is_empty() {
                ", drained"
            } else {
                ", draining"
            };
        }
        let class = node
            .class
            .as_ref()
            .map(|class| short_hash(&class.canary))
            .unwrap_or_default();
        let devices = format!("{}/{}", node.num_busy, node.num_devices);
        let version = match &node.version {
            Some(version) => crate::version::describe(&version.number, &version.commit),
            None => "unknown".to_owned(),
        };
        let labels = (node.labels.iter()).map(|(key, value)| format!("{key}={value}"));
        vec![
            node.worker.clone(),
            state,
            devices,
            node.host.clone(),
            class,
            version,
            labels.collect::<Vec<_>>().join(","),
        ]
    };
    let rows: Vec<Vec<String>> = nodes.iter().map(row).collect();
    let mut header = vec!["WORKER", "STATE", "BUSY", "HOST", "NUMERICS", "VERSION"];
    if nodes.iter().any(|node| !node.labels.is_empty()) {
        header.push("LABELS");
    }
    let mut text = table(&header, &rows);
    let allocation = resources::allocation_rows(nodes);
    if !allocation.is_empty() {
        text += "\n\n";
        text += &table(&resources::ALLOCATION_HEADER, &allocation);
    }
    let gpus: Vec<Vec<String>> = nodes.iter().flat_map(resources::gpu_rows).collect();
    if !gpus.is_empty() {
        text += "\n\n";
        text += &table(&["WORKER", "DEVICE", "NAME", "MEMORY", "JOB"], &gpus);
    }
    for note in nodes.iter().flat_map(gpu_fault_notes) {
        text += &format!("\n{note}");
    }
    text
}
