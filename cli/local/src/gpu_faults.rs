//! Reports the faulty GPUs of a local run, and notices when too few are left. A cluster's job would
//! wait for a repair, but nobody adds GPUs to a local run.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_client::Client;
use muster_proto::v1;
use muster_runs::notice::{self, WarningKind};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of consecutive polls that must find too few GPUs. A worker may be reconnecting, or
/// may not have replaced its registration from an earlier run yet.
const NUM_CONFIRMATIONS: u32 = 4;

/// Prints a warning for each GPU that becomes faulty. Completes with an error message once faults
/// have left fewer than `min` GPUs.
pub(crate) async fn wait_for_gpu_shortage(client: Client, min: u32) -> String {
    let mut previous = BTreeSet::new();
    let mut printed = BTreeSet::new();
    let mut num_confirmations = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(reply) = client.nodes().await else {
            continue;
        };
        let nodes = || reply.nodes.iter().filter(|node| node.connected);
        let faults: BTreeSet<String> = nodes().flat_map(gpu_fault_notes).collect();
        for fault in faults.intersection(&previous) {
            if printed.insert(fault.clone()) {
                notice::warn(WarningKind::Service, fault);
            }
        }
        let num_gpus: usize = nodes().map(|node| node.gpus.len()).sum();
        let num_healthy = num_gpus.saturating_sub(faults.len());
        match faults.first().filter(|_| num_healthy < min as usize) {
            None => num_confirmations = 0,
            Some(_) if num_confirmations + 1 < NUM_CONFIRMATIONS => num_confirmations += 1,
            Some(fault) => {
                return format!(
                    "too few healthy GPUs are left ({num_healthy}, but the job needs {min}): \
                     {fault}; repair the GPU or hide it with CUDA_VISIBLE_DEVICES, and run the \
                     command again"
                );
            }
        }
        previous = faults;
    }
}

/// Returns one sentence for each faulty GPU of a worker.
pub fn gpu_fault_notes(node: &v1::NodeView) -> impl Iterator<Item = String> {
    let gpus = node.gpus.iter().filter_map(|view| view.gpu.as_ref());
    gpus.filter(|gpu| !gpu.fault.is_empty()).map(|gpu| {
        let v1::Gpu {
            index, uuid, fault, ..
        } = gpu;
        format!("{}/cuda:{index} ({uuid}) is faulty: {fault}", node.worker)
    })
}
