//! Samples the resource usage of worker machines into the metrics store. Workers report to the
//! leader; the other coordinators poll the leader and backfill any samples that they missed.
//! A member that becomes the leader with a gap in its samples backfills them from the others.

use std::sync::Arc;
use std::time::Duration;

use muster_history::{Error, MetricsStore, SAMPLE_INTERVAL_S};
use muster_proto::v1;
use muster_proto::v1::clients_client::ClientsClient;
use muster_security::Channel;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use crate::disk::Pressure;
use crate::hooks::DeliveredUntil;
use crate::lazy_metrics_store::LazyMetricsStore;
use crate::other_members::{OtherMembers, Reach, stale_request};

/// If a machine's last sample is older than this, the gap is backfilled from another member.
const BACKFILL_THRESHOLD_S: u64 = 3 * SAMPLE_INTERVAL_S;

/// A worker is not sampled if its last usage report is older than this.
const MAX_REPORT_AGE_MS: u64 = 30_000;

/// Number of samples between checks of the store's size.
const SAMPLES_PER_TRIM: u32 = 360;

/// Takes samples periodically until the future is dropped.
pub(crate) async fn sample(
    metrics_store: LazyMetricsStore,
    members: OtherMembers,
    delivered: DeliveredUntil,
) {
    let mut ticks = tokio::time::interval(Duration::from_secs(SAMPLE_INTERVAL_S));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut num_samples = 0;
    loop {
        ticks.tick().await;
        // A write to a full disk would disable the store.
        if members.driver.disk.pressure() >= Pressure::Full {
            continue;
        }
        metrics_store.reopen_if_failed();
        let Ok(metrics_store) = metrics_store.get() else {
            continue;
        };
        // There is nothing to sample without a leader; the next sample backfills the gap.
        if let Err(status) = sample_once(&metrics_store, &members, &delivered).await {
            tracing::debug!("cannot sample the worker machines: {}", status.message());
        }
        num_samples += 1;
        if num_samples % SAMPLES_PER_TRIM == 0 {
            let _ = run_blocking(move || metrics_store.trim()).await;
        }
    }
}

async fn sample_once(
    metrics_store: &Arc<MetricsStore>,
    members: &OtherMembers,
    delivered: &DeliveredUntil,
) -> Result<(), Status> {
    let driver = &members.driver;
    let leadership = driver.leadership().borrow().clone();
    let samples = if leadership.is_leader {
        let nodes = driver.read_local(|it, now| it.view().node_views(now));
        let samples = recent_samples(nodes.await?, crate::system::wall_ms());
        for address in members.addresses(Reach::Active).await {
            if let Ok(mut member) = members.connect(&address).await {
                backfill_all(metrics_store, &mut member, &samples).await;
            }
        }
        samples
    } else {
        let Some(leader) = leadership.leader_address else {
            return Ok(());
        };
        let mut leader = members.connect(&leader).await?;
        let nodes = leader
            .list_nodes(v1::ListNodesRequest {})
            .await?
            .into_inner();
        delivered.advance(nodes.hooks_told_ms);
        let samples = recent_samples(nodes.nodes, nodes.now_ms);
        backfill_all(metrics_store, &mut leader, &samples).await;
        samples
    };
    let metrics_store = Arc::clone(metrics_store);
    run_blocking(move || metrics_store.record_samples(samples)).await
}

/// Returns the recent usage reports of connected workers, each with the time in seconds at which
/// the leader received it.
fn recent_samples(nodes: Vec<v1::NodeView>, now_ms: u64) -> Vec<(String, u64, v1::MachineUse)> {
    let connected = nodes.into_iter().filter(|node| node.connected);
    let samples = connected.filter_map(|node| Some((node.worker, node.machine?)));
    samples
        .filter(|(_, machine)| machine.heard_ms + MAX_REPORT_AGE_MS >= now_ms)
        .map(|(worker, machine)| (worker, machine.heard_ms / 1000, machine))
        .collect()
}

/// Backfills the samples that precede `samples`.
async fn backfill_all(
    metrics_store: &Arc<MetricsStore>,
    member: &mut ClientsClient<Channel>,
    samples: &[(String, u64, v1::MachineUse)],
) {
    for (worker, time, _) in samples {
        // A failed backfill for one machine must not lose the samples of the others.
        if let Err(status) = backfill(metrics_store, member, worker, *time).await {
            tracing::debug!(
                "cannot backfill the samples of {worker}: {}",
                status.message()
            );
        }
    }
}

/// Backfills a machine's samples from another member, starting after the last local sample.
async fn backfill(
    metrics_store: &Arc<MetricsStore>,
    member: &mut ClientsClient<Channel>,
    worker: &str,
    now: u64,
) -> Result<(), Status> {
    let store = Arc::clone(metrics_store);
    let name = worker.to_owned();
    let last = run_blocking(move || store.last_sample_time(&name)).await?;
    if now.saturating_sub(last) <= BACKFILL_THRESHOLD_S {
        return Ok(());
    }
    let request = v1::CurvesRequest {
        worker: worker.to_owned(),
        from: last + SAMPLE_INTERVAL_S,
        ..v1::CurvesRequest::default()
    };
    let curves = member.curves(stale_request(request)).await?.into_inner();
    let store = Arc::clone(metrics_store);
    let name = worker.to_owned();
    run_blocking(move || store.backfill(&name, &curves)).await
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Status> {
    let result = crate::task::spawn_blocking(work).await;
    let result = result.map_err(|_| Status::internal("cannot write to the metrics store"))?;
    result.map_err(|error| Status::internal(error.to_string()))
}
