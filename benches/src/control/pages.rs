//! The CPU cost of open dashboards on coordinators with many workers and jobs. Each dashboard is
//! simulated by a connection that reads the same update stream as a browser.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::group::Group;
use super::system::System;
use super::{jobs, load, workers};

const NUM_WORKERS: usize = 1000;

const NUM_DASHBOARDS: [usize; 3] = [0, 1, 10];

/// The measurement time for each number of dashboards.
const MEASUREMENT_TIME: Duration = Duration::from_secs(10);

/// Measures a group with `num_jobs` finished jobs and returns the table.
pub(crate) async fn run(muster: &Path, num_jobs: usize) -> Result<String, String> {
    let group = Group::start(System::Muster, muster, 3).await?;
    let leader = group.wait_until_healthy().await?;
    jobs::submit_and_cancel_jobs(&group, leader, num_jobs).await?;
    let _connected = workers::keep_connected(&group, NUM_WORKERS).await?;
    let leader = group.wait_until_healthy().await?;
    let mut lines = vec![
        "| open dashboards | CPU, all coordinators | traffic per dashboard |".to_owned(),
        "|---|---|---|".to_owned(),
    ];
    // Let the members finish processing the jobs.
    tokio::time::sleep(2 * MEASUREMENT_TIME).await;
    for num_dashboards in NUM_DASHBOARDS {
        let mut dashboards = JoinSet::new();
        let bytes_received = Arc::new(AtomicU64::new(0));
        for _ in 0..num_dashboards {
            dashboards.spawn(read(
                group.dashboard(leader).to_owned(),
                Arc::clone(&bytes_received),
            ));
        }
        // Skip the initial messages, which are larger than later updates.
        tokio::time::sleep(MEASUREMENT_TIME / 5).await;
        let before = load::cpu(&group.pids());
        let started_at = Instant::now();
        let received_before = bytes_received.load(Ordering::Relaxed);
        tokio::time::sleep(MEASUREMENT_TIME).await;
        let seconds = started_at.elapsed().as_secs_f64();
        let cores = load::cpu(&group.pids())
            .saturating_sub(before)
            .as_secs_f64()
            / seconds;
        let bytes = (bytes_received.load(Ordering::Relaxed) - received_before) as f64;
        let kb_per_s = bytes / seconds / num_dashboards.max(1) as f64 / 1e3;
        lines.push(format!(
            "| {num_dashboards} | **{cores:.2} cores** | {kb_per_s:.0} kB/s |"
        ));
    }
    lines.push(String::new());
    lines.push(format!(
        "Three coordinators with {NUM_WORKERS} connected workers and {num_jobs} finished \
         jobs. All dashboards show the cluster overview and connect to the leader. Each row \
         is measured for {} s. {}.",
        MEASUREMENT_TIME.as_secs(),
        load::machine()
    ));
    Ok(lines.join("\n"))
}

/// Opens a dashboard's update stream and counts the bytes received.
async fn read(address: String, bytes_received: Arc<AtomicU64>) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(&address).await?;
    let request = format!("GET /api/updates HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut bytes = vec![0; 64 << 10];
    loop {
        let read = stream.read(&mut bytes).await?;
        if read == 0 {
            return Ok(());
        }
        bytes_received.fetch_add(read as u64, Ordering::Relaxed);
    }
}
