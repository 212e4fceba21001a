//! Explains why a job's requests would not fit even on an idle cluster.

use muster_cluster::job::Resources;
use muster_cluster::state::Job;
use muster_cluster::text::format_count;

use crate::devices::Kind;
use crate::footprint;
use crate::workers::Workers;

/// Returns the reason why a job waits, if the cluster has room for only `num_ranks` of its ranks.
/// Returns `None` if its requests are not the cause.
pub(super) fn explain(
    workers: &Workers<'_>,
    job: &Job,
    kind: Kind<'_>,
    num_ranks: u32,
) -> Option<String> {
    let wanted = job.spec.resources();
    let may_be_oversized = wanted.has_requests() || wanted.single_machine;
    if !may_be_oversized || !footprint::needs_counts_per_worker(&job.spec) {
        return None;
    }
    let mut offers = Vec::new();
    for worker in workers.all() {
        let devices = workers.resources_of(worker).iter();
        let num_usable = devices
            .filter(|device| device.capacity > 0 && kind.allows(device))
            .count();
        if num_usable == 0
            || !worker.counts_as_capacity
            || !job.is_allowed_on(worker.name, worker.node)
        {
            continue;
        }
        let Some(capacity) = worker.node.capacity else {
            continue;
        };
        let offer = Resources {
            millicpus: Some(capacity.millicpus),
            memory_bytes: Some(capacity.memory_bytes),
            gpus: (kind != Kind::Slots).then_some(num_usable as u32),
            ..Resources::default()
        };
        offers.push((worker.name, offer));
    }
    let largest = offers
        .iter()
        .rev()
        .max_by_key(|(_, offer)| coverage(offer, wanted));
    let shortage = match (num_ranks, largest) {
        (0, None) => return None,
        (0, Some((worker, offer))) => format!(
            "waiting for a larger worker: the largest, {worker}, has {}",
            offer.describe_requests()
        ),
        _ => format!(
            "waiting for {}: {} needed, but the cluster has room for only {num_ranks}",
            kind.noun(),
            format_count(job.spec.workers.min.into(), "rank")
        ),
    };
    Some(shortage + &footprint::describe(&job.spec))
}

/// Returns the smallest part of any request that a worker meets, in millionths.
fn coverage(offer: &Resources, wanted: &Resources) -> Option<u128> {
    let pairs = [
        offer.millicpus.zip(wanted.millicpus),
        offer.memory_bytes.zip(wanted.memory_bytes),
        offer.gpus.map(u64::from).zip(wanted.gpus.map(u64::from)),
    ];
    let part = |(offered, wanted): (u64, u64)| {
        (u128::from(offered) * 1_000_000).checked_div(wanted.into())
    };
    pairs.into_iter().flatten().filter_map(part).min()
}
