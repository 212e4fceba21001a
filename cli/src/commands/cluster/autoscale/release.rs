//! `muster autoscale --release`: destroys a machine that the autoscaler keeps.

use std::collections::BTreeSet;

use super::observe::{Cluster, DRAIN_REASON};
use super::provider::Provider;
use crate::failure::Failure;
use crate::render::output::eprint_line;

/// The silence below which a worker may only be slow, so that its jobs still count as running.
const MAX_STALL_MS: u64 = 10_000;

/// Destroys a machine with any files on it, unless a job is running there.
pub(super) async fn release(
    cluster: &Cluster,
    providers: &[Provider],
    name: &str,
) -> Result<(), Failure> {
    let unknown = || {
        Failure::bad_input(format!(
            "--release {name}: no pool lists this machine; see the names with --dry-run"
        ))
    };
    let provider = providers.iter().find(|it| name.starts_with(&it.prefix));
    let provider = provider.ok_or_else(unknown)?;
    let machines = provider.list().await.map_err(Failure::failed)?;
    let machine = machines
        .iter()
        .find(|it| it.name == name)
        .ok_or_else(unknown)?;
    let (workers, _) = cluster.workers(&BTreeSet::new()).await?;
    // The drain also lets the autoscaler remove the worker at once.
    match workers.get(name) {
        Some(worker) if worker.offline_ms.is_none_or(|ms| ms < MAX_STALL_MS) => {
            cluster.client.drain_if_idle(name, DRAIN_REASON).await?;
        }
        Some(_) => drop(
            cluster
                .client
                .drain_with_reason(name, true, DRAIN_REASON)
                .await?,
        ),
        None => {}
    }
    provider
        .destroy(&machine.id)
        .await
        .map_err(Failure::failed)?;
    eprint_line(&format!("destroyed {name}"));
    Ok(())
}
