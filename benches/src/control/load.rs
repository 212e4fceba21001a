//! A closed-loop load generator, and functions that read the CPU time and memory use of processes.
//! The generator keeps a fixed number of requests in flight: each caller sends its next request as
//! soon as the previous one is acknowledged.

use std::time::{Duration, Instant};

use muster_proto::address;
use tokio::task::JoinSet;
use tonic::Status;

use super::group::Group;
use super::system::Client;

/// The maximum number of connections that the callers share.
const MAX_CONNECTIONS: usize = 8;

/// The number of times a failed round is retried before the benchmark fails.
const MAX_RETRIES: usize = 5;

/// The result of a round.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) per_s: f64,
    /// Request latencies in milliseconds, in ascending order.
    pub(crate) latencies_ms: Vec<f64>,
    /// CPU time per request in microseconds, summed over all members.
    pub(crate) cpu_us: f64,
    /// The number of times the round was restarted because the leader changed.
    pub(crate) num_failed: usize,
}

impl Round {
    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        let index = self.latencies_ms.len() * percent / 100;
        let index = index.min(self.latencies_ms.len().saturating_sub(1));
        self.latencies_ms.get(index).copied().unwrap_or(f64::NAN)
    }
}

/// Sends requests to the leader for one round. Restarts the round if a request fails.
pub(crate) async fn run_against_leader<Reply: Future<Output = Result<(), Status>> + Send>(
    group: &Group,
    in_flight: usize,
    duration: Duration,
    call: impl Fn(Client) -> Reply + Copy + Send + 'static,
) -> Result<Round, String> {
    let mut num_failed = 0;
    loop {
        let leader = group.wait_until_healthy().await?;
        let clients = connect(group, leader, in_flight).await?;
        let pids = group.pids();
        let before = cpu(&pids);
        let round = run(&clients, in_flight, duration, call).await;
        let cpu_time = cpu(&pids).saturating_sub(before);
        match round {
            Ok(round) => {
                let num_requests = round.latencies_ms.len() as f64;
                return Ok(Round {
                    cpu_us: 1e6 * cpu_time.as_secs_f64() / num_requests,
                    num_failed,
                    ..round
                });
            }
            Err(reason) if num_failed < MAX_RETRIES => {
                eprintln!("retrying the round: {}: {reason}", group.system.name());
                num_failed += 1;
            }
            Err(reason) => return Err(reason),
        }
    }
}

/// Opens connections to one member.
pub(crate) async fn connect(
    group: &Group,
    member: usize,
    in_flight: usize,
) -> Result<Vec<Client>, String> {
    let target = group.address(member);
    let mut clients = Vec::new();
    for _ in 0..in_flight.clamp(1, MAX_CONNECTIONS) {
        let channel = group.connector.connect(&address::endpoint(target)?).await;
        let channel = channel.map_err(|error| format!("{target}: {error}"))?;
        clients.push(Client::new(group.system, channel));
    }
    Ok(clients)
}

/// Keeps `in_flight` requests in flight for `duration`. A failed request ends the round.
async fn run<Reply: Future<Output = Result<(), Status>> + Send>(
    clients: &[Client],
    in_flight: usize,
    duration: Duration,
    call: impl Fn(Client) -> Reply + Copy + Send + 'static,
) -> Result<Round, String> {
    let start = Instant::now();
    // If one caller fails, dropping the set cancels the others.
    let mut callers = JoinSet::new();
    for client in clients.iter().cycle().take(in_flight) {
        let client = client.clone();
        callers.spawn(async move {
            let mut latencies = Vec::new();
            while start.elapsed() < duration {
                let sent_at = Instant::now();
                call(client.clone()).await?;
                latencies.push(1000.0 * sent_at.elapsed().as_secs_f64());
            }
            Ok::<_, Status>(latencies)
        });
    }
    let mut round = Round::default();
    while let Some(result) = callers.join_next().await {
        let result = result.map_err(|error| error.to_string())?;
        let latencies = result.map_err(|status| format!("a request failed: {status}"))?;
        round.latencies_ms.extend(latencies);
    }
    round.per_s = round.latencies_ms.len() as f64 / start.elapsed().as_secs_f64();
    round.latencies_ms.sort_by(f64::total_cmp);
    Ok(round)
}

/// Returns the total CPU time that these processes have used since they started.
pub(crate) fn cpu(pids: &[u32]) -> Duration {
    let ticks: u64 = pids.iter().filter_map(|pid| cpu_ticks(*pid)).sum();
    // Linux reports times to user space in ticks of 10 ms (`USER_HZ`).
    Duration::from_millis(10 * ticks)
}

/// Returns the user and system CPU time of a process in ticks, from `/proc/PID/stat`.
fn cpu_ticks(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in parentheses and may contain spaces.
    let (_, rest) = stat.rsplit_once(") ")?;
    let mut numbers = rest.split(' ').skip(11);
    let mut next = || numbers.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// Returns the resident memory of a process in megabytes.
pub(crate) fn resident_mb(pid: u32) -> Result<f64, String> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kilobytes = kilobytes.and_then(|number| number.trim().parse::<f64>().ok());
    let kilobytes = kilobytes.ok_or_else(|| format!("{path}: VmRSS is missing"))?;
    Ok(kilobytes * 1024.0 / 1e6)
}

/// Describes this machine and its load, for the caption of a table.
pub(crate) fn machine() -> String {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let one_minute_load = load.split(' ').next().unwrap_or("?").to_owned();
    let num_cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    format!("{num_cpus} CPUs, load average {one_minute_load} at the end")
}
