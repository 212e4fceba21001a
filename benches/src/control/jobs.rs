//! Memory use and startup time of a coordinator that has many finished jobs on record.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::group::Group;
use super::load;
use super::system::{System, random_id, submission};

/// The number of jobs that are submitted and cancelled concurrently.
const IN_FLIGHT: usize = 256;

/// The number of restarts to measure.
const NUM_STARTS: usize = 3;

/// A coordinator takes a new snapshot after this many log entries since its previous snapshot.
const MAX_ENTRIES_AFTER_SNAPSHOT: u64 = 20_000;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(120);

/// Measures a coordinator with `num_jobs` finished jobs and returns the table.
pub(crate) async fn run(muster: &Path, num_jobs: usize) -> Result<String, String> {
    let mut group = Group::start(System::Muster, muster, 1).await?;
    let setup_start = Instant::now();
    submit_and_cancel_jobs(&group, 0, num_jobs).await?;
    let setup_s = setup_start.elapsed().as_secs_f64();
    let before_mb = load::resident_mb(group.pid(0).ok_or("the coordinator is not running")?)?;
    let mut lines = vec![
        "| restart | snapshot | entries after snapshot | startup time | memory |".to_owned(),
        "|---|---|---|---|---|".to_owned(),
    ];
    for number in 1..=NUM_STARTS {
        wait_until_compacted(&group).await?;
        group.kill(0);
        let start = Instant::now();
        group.start_member(0)?;
        let seconds = wait_until_leader(&group, start).await?;
        let reply = group.client(0)?.group().await;
        let reply = reply.map_err(|status| status.to_string())?;
        let megabytes = load::resident_mb(group.pid(0).ok_or("the coordinator is not running")?)?;
        lines.push(format!(
            "| {number} | {:.1} MB | {} | **{seconds:.2} s** | **{megabytes:.0} MB** |",
            reply.snapshot_bytes as f64 / 1e6,
            reply.last_index.saturating_sub(reply.snapshot_index),
        ));
    }
    lines.push(String::new());
    lines.push(format!(
        "A single coordinator with {num_jobs} cancelled jobs is killed and restarted \
         {NUM_STARTS} times, each time with at most {MAX_ENTRIES_AFTER_SNAPSHOT} entries after its \
         latest snapshot. Creating the jobs took {setup_s:.0} s ({:.0} commands/s), after \
         which the process used {before_mb:.0} MB. Startup time runs from process start \
         until the coordinator is the leader and responds. {}.",
        2.0 * num_jobs as f64 / setup_s,
        load::machine()
    ));
    Ok(lines.join("\n"))
}

/// Submits and cancels `num_jobs` jobs through the leader.
pub(super) async fn submit_and_cancel_jobs(
    group: &Group,
    leader: usize,
    num_jobs: usize,
) -> Result<(), String> {
    let next = Arc::new(AtomicUsize::new(0));
    let mut callers = Vec::new();
    let clients = load::connect(group, leader, IN_FLIGHT).await?;
    for client in clients.iter().cycle().take(IN_FLIGHT) {
        let mut client = client.clone();
        let next = Arc::clone(&next);
        callers.push(tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= num_jobs {
                    return Ok::<_, tonic::Status>(());
                }
                if number.is_multiple_of(10_000) {
                    eprintln!("{number} of {num_jobs} jobs");
                }
                let name = format!("job-{number}");
                client.submit(random_id(), submission(&name)).await?;
                client.cancel(random_id(), name).await?;
            }
        }));
    }
    for caller in callers {
        let result = caller.await.map_err(|error| error.to_string())?;
        result.map_err(|status| format!("cannot submit and cancel a job: {status}"))?;
    }
    Ok(())
}

/// Waits until the latest snapshot covers nearly all entries. That is the normal state as long as
/// jobs finish no faster than their event files are synced to disk.
async fn wait_until_compacted(group: &Group) -> Result<(), String> {
    let is_compacted = async || {
        let reply = group.client(0)?.group().await;
        let reply = reply.map_err(|status| status.to_string())?;
        let num_after_snapshot = reply.last_index.saturating_sub(reply.snapshot_index);
        Ok(num_after_snapshot <= MAX_ENTRIES_AFTER_SNAPSHOT)
    };
    wait_until("the coordinator did not take a snapshot", is_compacted).await
}

/// Waits until a single-member group has a leader again. Returns the seconds since `start`.
async fn wait_until_leader(group: &Group, start: Instant) -> Result<f64, String> {
    let is_leader = async || {
        let status = group.status(0).await;
        Ok(status.is_some_and(|status| status.leader == status.id))
    };
    wait_until("the coordinator did not become the leader", is_leader).await?;
    Ok(start.elapsed().as_secs_f64())
}

/// Waits until `condition` returns true. On timeout, the error message starts with `failure`.
async fn wait_until(
    failure: &str,
    condition: impl AsyncFn() -> Result<bool, String>,
) -> Result<(), String> {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        if condition().await? {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(format!("{failure} within {} s", TIMEOUT.as_secs()))
}
