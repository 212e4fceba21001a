//! The task that watches the free disk space, reports a shortage, and hands leadership to another
//! member when the disk is full.

use std::time::{Duration, Instant};

use crate::disk::{POLL_INTERVAL, Pressure};
use crate::driver_handle::{Call, Handle};

/// The minimum time between transfers of leadership. The other members' disks may be full too.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(300);

/// Runs until the future is dropped.
pub(crate) async fn run(driver: Handle) {
    let mut reported = None;
    let mut next_transfer = Instant::now();
    loop {
        let shortage = driver.disk.check().await.err();
        let shortage = shortage.map(|status| status.message().to_owned());
        if shortage != reported {
            match &shortage {
                Some(message) => tracing::error!("{message}"),
                None => tracing::info!("the coordinator has enough disk space again"),
            }
            reported = shortage;
        }
        if driver.disk.pressure() >= Pressure::Full && Instant::now() >= next_transfer {
            let leads_group = driver.read_local(|coordinator, _| {
                coordinator.is_leader() && coordinator.status().membership.voters.len() > 1
            });
            if leads_group.await.unwrap_or_default() {
                next_transfer = Instant::now() + TRANSFER_INTERVAL;
                // The driver may have stopped.
                let _ = driver.call(Call::Transfer(None)).await;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
