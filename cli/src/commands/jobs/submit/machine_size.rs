//! Finds the number of GPUs that `--nodes` requests on each machine.

use muster_cluster::job::queue::QueueSpec;
use muster_proto::v1;

/// Returns the most GPUs that `num_nodes` suitable machines have. If too few machines have any, returns
/// those of the largest, so that the job waits for more of them. Returns `None` if none has a GPU.
pub(super) fn num_gpus(queue: &QueueSpec, num_nodes: u32, nodes: &[v1::NodeView]) -> Option<usize> {
    let model = queue.gpu_model.as_deref().unwrap_or_default();
    let model = model.to_lowercase();
    let is_suitable = |node: &&v1::NodeView| {
        let mut labels = queue.labels.iter();
        let mut excluded = queue.resources.exclude.iter();
        !node.draining
            && labels.all(|(key, value)| node.labels.get(key) == Some(value))
            && !excluded.any(|name| name.as_str() == node.worker)
    };
    let count = |node: &v1::NodeView| {
        let gpus = node.gpus.iter().filter_map(|view| view.gpu.as_ref());
        gpus.filter(|gpu| gpu.name.to_lowercase().contains(&model))
            .count()
    };
    let sizes = nodes.iter().filter(is_suitable).map(count);
    let mut sizes = Vec::from_iter(sizes.filter(|size| *size > 0));
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    let last_needed = (num_nodes as usize).saturating_sub(1);
    sizes.get(last_needed).or(sizes.first()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, num_gpus: usize) -> v1::NodeView {
        let gpu = v1::GpuView {
            gpu: Some(v1::Gpu {
                name: name.to_owned(),
                ..v1::Gpu::default()
            }),
            ..v1::GpuView::default()
        };
        v1::NodeView {
            gpus: vec![gpu; num_gpus],
            ..v1::NodeView::default()
        }
    }

    #[test]
    fn request_fits_enough_machines_with_the_right_model() {
        let nodes = [
            node("H100", 8),
            node("A100", 4),
            node("", 0),
            node("A100", 2),
        ];
        let request = |num_nodes, model: &str, nodes: &[v1::NodeView]| {
            let queue = QueueSpec {
                gpu_model: Some(model.to_owned()),
                ..QueueSpec::default()
            };
            num_gpus(&queue, num_nodes, nodes)
        };
        let sizes = [1, 2, 3, 4].map(|num_nodes| request(num_nodes, "", &nodes));
        assert_eq!(sizes, [8, 4, 2, 8].map(Some));
        assert_eq!(request(1, "a100", &nodes), Some(4));
        assert_eq!(request(1, "", &nodes[2..3]), None);
    }
}
