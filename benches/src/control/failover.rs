//! Failover time: how long a Raft group is unavailable after its leader is killed under a steady
//! load.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use muster_proto::leader::{self, LeaderResolver, Retry};
use muster_security::Connector;
use tonic::Status;

use super::group::Group;
use super::load;
use super::system::{Client, System, random_id};
use crate::run::{Rng, median};

/// The interval between new requests, which are sent whether or not earlier ones were answered.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// The delay before a retry, as in the CLI client.
const RETRY_WAIT: Duration = Duration::from_millis(100);

/// The time after which a client stops retrying a request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The delay between the group becoming healthy and the next kill. Up to a second of jitter is
/// added.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The number of bootstrap samples behind a confidence interval.
const NUM_RESAMPLES: usize = 2_000;

/// Kills each system's leader `num_kills` times and returns the table.
pub(crate) async fn run(
    muster: &Path,
    num_kills: usize,
    is_secure: bool,
) -> Result<String, String> {
    let mut groups = Group::start_with_baseline(muster, is_secure).await?;
    let mut downtimes: Vec<Vec<f64>> = groups.iter().map(|_| Vec::new()).collect();
    let mut rng = Rng(1);
    for number in 0..num_kills {
        for (group, downtimes) in groups.iter_mut().zip(&mut downtimes) {
            let settle_time = SETTLE_TIME + Duration::from_secs_f64(rng.uniform());
            let downtime = kill_leader(group, settle_time).await?;
            eprintln!(
                "kill {} of {num_kills}: {} {:.0} ms",
                number + 1,
                group.system.name(),
                downtime
            );
            downtimes.push(downtime);
        }
    }
    let mut lines = vec![
        "| leader killed | median | quartiles | worst | median relative to the last row |"
            .to_owned(),
        "|---|---|---|---|---|".to_owned(),
    ];
    for (index, group) in groups.iter().enumerate() {
        let [low, median, high, worst] = percentiles(&downtimes[index], [25, 50, 75, 100]);
        let ratio = match downtimes.get(index + 1) {
            Some(baseline) => ratio_of_medians(&downtimes[index], baseline, &mut rng),
            None => String::new(),
        };
        lines.push(format!(
            "| {} | {median:.0} ms | {low:.0} to {high:.0} ms | {worst:.0} ms | {ratio} |",
            group.system.name()
        ));
    }
    lines.push(String::new());
    lines.push(format!(
        "{num_kills} kills per system, alternating. Times run from SIGKILL to the first \
         acknowledgement of a request sent after it. A request is sent every {} ms and \
         retried as in the CLI: immediately if redirected to the leader, otherwise at the \
         next member after {} ms. Both systems use their default settings. A ratio is \
         followed by its 95 % bootstrap confidence interval. {}.",
        REQUEST_INTERVAL.as_millis(),
        RETRY_WAIT.as_millis(),
        load::machine()
    ));
    Ok(lines.join("\n"))
}

/// Returns the given percentiles of `values`, which must not be empty.
fn percentiles<const N: usize>(values: &[f64], percents: [usize; N]) -> [f64; N] {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    percents.map(|percent| values[(values.len() * percent / 100).min(values.len() - 1)])
}

/// Formats the ratio of two medians with its 95 % confidence interval. Election timeouts are
/// random, so the interval shows whether there were enough kills to resolve a difference.
fn ratio_of_medians(measured: &[f64], baseline: &[f64], rng: &mut Rng) -> String {
    let mut resample = |values: &[f64]| {
        let len = values.len();
        median((0..len).map(|_| values[(rng.uniform() * len as f64) as usize % len]))
    };
    let ratios = (0..NUM_RESAMPLES).map(|_| resample(measured) / resample(baseline));
    let mut ratios: Vec<f64> = ratios.collect();
    ratios.sort_by(f64::total_cmp);
    let tail = NUM_RESAMPLES / 40;
    let low = ratios[tail];
    let high = ratios[NUM_RESAMPLES - 1 - tail];
    let ratio = median(measured.iter().copied()) / median(baseline.iter().copied());
    format!("**{ratio:.2}** ({low:.2} to {high:.2})")
}

/// Kills the leader of a healthy group and restarts it. Returns the downtime in milliseconds.
async fn kill_leader(group: &mut Group, settle_time: Duration) -> Result<f64, String> {
    let leader = group.wait_until_healthy().await?;
    let caller = Caller::new(group)?;
    let (ack_sender, mut acknowledgements) = tokio::sync::mpsc::unbounded_channel();
    let stream = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(REQUEST_INTERVAL);
        loop {
            ticks.tick().await;
            let caller = caller.clone();
            let ack_sender = ack_sender.clone();
            tokio::spawn(async move {
                let sent_at = Instant::now();
                if caller.send_with_retries().await {
                    // The receiver is dropped when the measurement ends.
                    let _ = ack_sender.send((sent_at, Instant::now()));
                }
            });
        }
    });
    tokio::time::sleep(settle_time).await;
    group.kill(leader);
    let killed_at = Instant::now();
    let downtime = loop {
        let next = tokio::time::timeout(TIMEOUT, acknowledgements.recv()).await;
        let Ok(Some((sent_at, acked_at))) = next else {
            break Err(format!(
                "no request was acknowledged for {} s",
                TIMEOUT.as_secs()
            ));
        };
        if sent_at > killed_at {
            break Ok(1000.0 * acked_at.duration_since(killed_at).as_secs_f64());
        }
    };
    stream.abort();
    group.start_member(leader)?;
    downtime
}

/// A client that fails over between members, as the CLI client does.
#[derive(Clone)]
struct Caller {
    system: System,
    /// The connection that most recently got a reply.
    connection: Arc<Mutex<Connection>>,
}

#[derive(Clone)]
struct Connection {
    route: LeaderResolver,
    connector: Connector,
    /// The address and client of the most recent connection.
    open: Option<(String, Client)>,
}

impl Connection {
    fn client(&mut self, system: System) -> Result<Client, Status> {
        let address = self.route.current();
        if let Some((_, client)) = self
            .open
            .as_ref()
            .filter(|(open_address, _)| open_address == address)
        {
            return Ok(client.clone());
        }
        let endpoint = self.route.endpoint().map_err(Status::unavailable)?;
        let client = Client::new(system, self.connector.connect_lazy(&endpoint));
        self.open = Some((address.to_owned(), client.clone()));
        Ok(client)
    }
}

impl Caller {
    fn new(group: &Group) -> Result<Self, String> {
        let route = LeaderResolver::new(group.addresses())?;
        Ok(Self {
            system: group.system,
            connection: Arc::new(Mutex::new(Connection {
                route,
                connector: group.connector.clone(),
                open: None,
            })),
        })
    }

    /// Retries one command until it is acknowledged. Returns `false` on timeout.
    async fn send_with_retries(&self) -> bool {
        let id = random_id();
        let start = Instant::now();
        let lock = || {
            self.connection
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let mut connection = lock().clone();
        let mut timeout = leader::ATTEMPT_TIMEOUT;
        while start.elapsed() < TIMEOUT {
            let request = async { connection.client(self.system)?.command(id).await };
            let status = match tokio::time::timeout(timeout, request).await {
                Ok(Ok(())) => {
                    connection.route.record_success();
                    *lock() = connection;
                    return true;
                }
                Ok(Err(status)) => status,
                Err(_) => {
                    timeout *= 2;
                    Status::unavailable("the request timed out")
                }
            };
            if connection.route.record_error(&status) == Retry::AfterDelay {
                tokio::time::sleep(RETRY_WAIT).await;
            }
        }
        false
    }
}
