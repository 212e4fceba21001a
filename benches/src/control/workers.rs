//! Scaling to ten thousand workers: the cost of their heartbeats on the leader, and the time to
//! plan a job with one rank per worker and send its assignments. The workers are simulated by
//! streams in this process, and no rank is started.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use muster_proto::leader::{LeaderResolver, Retry};
use muster_proto::v1::workers_client::WorkersClient;
use muster_proto::{address, v1};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;
use v1::from_worker::Message as From;
use v1::to_worker::Message as To;

use super::group::Group;
use super::load;
use super::system::{System, random_id, submission_with_ranks};

/// The number of streams per connection, below the server's limit of 200.
const STREAMS_PER_CONNECTION: usize = 160;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The measurement time for the idle leader.
const MEASUREMENT_TIME: Duration = Duration::from_secs(20);

/// The maximum number of streams that are being opened at once.
const MAX_OPENING_STREAMS: usize = 500;

/// The timeout of each phase of the benchmark.
const TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The backoff before a worker tries the next coordinator doubles from `MIN_BACKOFF` to
/// `MAX_BACKOFF`, as in the real worker daemon.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Counters shared by all workers.
#[derive(Debug, Default)]
struct Counters {
    /// The number of workers that received a `Welcome` on their current stream.
    num_welcomed: AtomicUsize,
    /// The number of workers that received their assignment.
    num_assigned: AtomicUsize,
    /// The arrival time of the first assignment.
    first_assigned: OnceLock<Instant>,
    assigned_bytes: AtomicUsize,
    /// The number of streams that closed.
    num_closed: AtomicUsize,
}

/// Measures a group with `num_workers` workers and returns the table.
pub(crate) async fn run(muster: &Path, num_workers: usize) -> Result<String, String> {
    let group = Group::start(System::Muster, muster, 3).await?;
    let counters = Arc::new(Counters::default());
    let (shutdown_sender, shutdown) = watch::channel(());

    let connect_start = Instant::now();
    connect(&group, num_workers, &counters, &shutdown).await?;
    let welcomed_s = connect_start.elapsed().as_secs_f64();
    eprintln!("{num_workers} workers connected after {welcomed_s:.1} s");
    let leader = wait_until_registered(&group, num_workers).await?;
    let pid = group.pid(leader).ok_or("the leader is not running")?;
    let registered_s = connect_start.elapsed().as_secs_f64();
    eprintln!("all workers registered after {registered_s:.1} s");

    let before = load::cpu(&[pid]);
    let bench_cpu_before = load::cpu(&[std::process::id()]);
    let idle_start = Instant::now();
    tokio::time::sleep(MEASUREMENT_TIME).await;
    let elapsed_s = idle_start.elapsed().as_secs_f64();
    let cores = load::cpu(&[pid]).saturating_sub(before).as_secs_f64() / elapsed_s;
    let bench_cpu = load::cpu(&[std::process::id()]).saturating_sub(bench_cpu_before);
    let bench_cores = bench_cpu.as_secs_f64() / elapsed_s;
    let megabytes = load::resident_mb(pid)?;
    eprintln!("the leader uses {cores:.2} cores");
    let assignment_times = submit(&group, leader, num_workers, &counters).await?;
    let busy_before = load::cpu(&[pid]);
    let busy_started = Instant::now();
    tokio::time::sleep(MEASUREMENT_TIME / 4).await;
    let busy = load::cpu(&[pid]).saturating_sub(busy_before).as_secs_f64();
    let busy_cores = busy / busy_started.elapsed().as_secs_f64();
    drop(shutdown_sender);
    let num_lost = counters.num_closed.load(Ordering::Relaxed);
    let num_assigned = counters.num_assigned.load(Ordering::Relaxed);
    let assigned_mb = counters.assigned_bytes.load(Ordering::Relaxed) as f64 / 1e6;
    let format_time = |after: Option<f64>| match after {
        Some(seconds) => format!("{seconds:.3} s"),
        None => format!("{num_assigned} within {} s", TIMEOUT.as_secs()),
    };
    let first = format_time(assignment_times.first_s);
    let last = format_time(assignment_times.all_s);
    let lines = [
        "| workers | connected | registered | leader CPU, idle | memory | first assignment \
         | last assignment | leader CPU, with the job |"
            .to_owned(),
        "|---|---|---|---|---|---|---|---|".to_owned(),
        format!(
            "| {num_workers} | {welcomed_s:.1} s | {registered_s:.1} s | **{cores:.2} cores** | {megabytes:.0} MB \
             | **{first}** | **{last}** | {busy_cores:.2} cores |"
        ),
        String::new(),
        format!(
            "One control stream per worker over {} connections, each with one heartbeat per \
             second, measured for {} s. {num_lost} streams reconnected because the leader \
             changed. The simulated workers used {bench_cores:.2} cores on the same machine. \
             Assignment times run from the submission of a job with {num_workers} ranks, and \
             include planning and the commit ({num_assigned} assignments arrived, \
             {assigned_mb:.0} MB). {}.",
            num_workers.div_ceil(STREAMS_PER_CONNECTION),
            MEASUREMENT_TIME.as_secs(),
            load::machine()
        ),
    ];
    Ok(lines.join("\n"))
}

/// Connects workers and keeps them connected until the returned value is dropped.
pub(super) async fn keep_connected(
    group: &Group,
    num_workers: usize,
) -> Result<watch::Sender<()>, String> {
    let (shutdown_sender, shutdown) = watch::channel(());
    connect(group, num_workers, &Arc::default(), &shutdown).await?;
    wait_until_registered(group, num_workers).await?;
    Ok(shutdown_sender)
}

/// Opens all streams and waits until each worker has received a `Welcome` from the leader.
async fn connect(
    group: &Group,
    num_workers: usize,
    counters: &Arc<Counters>,
    shutdown: &watch::Receiver<()>,
) -> Result<(), String> {
    let mut channels = Vec::new();
    for _ in 0..num_workers.div_ceil(STREAMS_PER_CONNECTION) {
        channels.push(Arc::new(channels_to(group)?));
    }
    let start = Instant::now();
    for number in 0..num_workers {
        let worker = Worker {
            name: format!("worker-{number}"),
            channels: Arc::clone(&channels[number / STREAMS_PER_CONNECTION]),
            counters: Arc::clone(counters),
            is_assigned: AtomicBool::new(false),
        };
        let route = LeaderResolver::new(group.addresses())?;
        let mut shutdown = shutdown.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = worker.run_with_reconnects(route) => {}
                _ = shutdown.changed() => {}
            }
        });
        let can_open_next =
            || number < MAX_OPENING_STREAMS + counters.num_welcomed.load(Ordering::Relaxed);
        wait_until(start, "connected", can_open_next).await?;
    }
    let are_welcomed = || counters.num_welcomed.load(Ordering::Relaxed) >= num_workers;
    wait_until(start, "connected", are_welcomed).await
}

/// Returns a channel to each member, keyed by address. Each connects on first use.
fn channels_to(group: &Group) -> Result<BTreeMap<String, Channel>, String> {
    let addresses = group.addresses().into_iter();
    let connect = |target: String| {
        let channel = address::failover_endpoint(&target)?.connect_lazy();
        Ok((target, channel))
    };
    addresses.map(connect).collect()
}

async fn wait_until(
    start: Instant,
    description: &str,
    condition: impl Fn() -> bool,
) -> Result<(), String> {
    while !condition() {
        if start.elapsed() > TIMEOUT {
            return Err(format!(
                "not all workers were {description} within {} s",
                TIMEOUT.as_secs()
            ));
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// Waits until all workers are registered and connected to the leader. Returns the leader's index.
async fn wait_until_registered(group: &Group, num_workers: usize) -> Result<usize, String> {
    let start = Instant::now();
    loop {
        let leader = group.wait_until_healthy().await?;
        let nodes = group.client(leader)?.nodes().await.unwrap_or_default();
        let num_connected = nodes.iter().filter(|node| node.connected).count();
        if num_connected >= num_workers {
            return Ok(leader);
        }
        eprintln!("{num_connected} of {num_workers} are registered and connected");
        if start.elapsed() > TIMEOUT {
            let seconds = TIMEOUT.as_secs();
            return Err(format!(
                "only {num_connected} of {num_workers} workers were connected after {seconds} s"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The arrival times of the first and last assignment, in seconds after the submission.
struct AssignmentTimes {
    first_s: Option<f64>,
    all_s: Option<f64>,
}

/// Submits a job with one rank per worker and times its assignments.
async fn submit(
    group: &Group,
    leader: usize,
    num_workers: usize,
    counters: &Counters,
) -> Result<AssignmentTimes, String> {
    let mut client = group.client(leader)?;
    let start = Instant::now();
    let submission = submission_with_ranks("many", num_workers);
    let reply = client.submit(random_id(), submission).await;
    reply.map_err(|status| status.to_string())?;
    let all_assigned = || counters.num_assigned.load(Ordering::Relaxed) >= num_workers;
    let wait_result = wait_until(start, "assigned a rank", all_assigned).await;
    let first = counters.first_assigned.get();
    Ok(AssignmentTimes {
        first_s: first.map(|time| time.duration_since(start).as_secs_f64()),
        all_s: wait_result.is_ok().then(|| start.elapsed().as_secs_f64()),
    })
}

/// A simulated worker that registers one device.
struct Worker {
    name: String,
    channels: Arc<BTreeMap<String, Channel>>,
    counters: Arc<Counters>,
    /// Whether the assignment has arrived. The leader resends it on each new stream.
    is_assigned: AtomicBool,
}

impl Worker {
    /// Connects to the leader, and reconnects whenever the stream closes.
    async fn run_with_reconnects(self, mut route: LeaderResolver) {
        let mut backoff = MIN_BACKOFF;
        loop {
            let connect_start = Instant::now();
            let mut is_welcome = false;
            let result = match self.channels.get(route.current()) {
                Some(channel) => self.run_stream(channel.clone(), &mut is_welcome).await,
                None => Err(Status::unavailable(
                    "the leader is not a member of the group",
                )),
            };
            if is_welcome {
                self.counters.num_welcomed.fetch_sub(1, Ordering::Relaxed);
                self.counters.num_closed.fetch_add(1, Ordering::Relaxed);
                backoff = MIN_BACKOFF;
                if connect_start.elapsed() > MIN_BACKOFF {
                    route.record_success();
                }
            }
            let Err(status) = result else { return };
            if route.record_error(&status) == Retry::AfterDelay {
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
        }
    }

    /// Sends heartbeats on one stream until it closes.
    async fn run_stream(&self, channel: Channel, is_welcome: &mut bool) -> Result<(), Status> {
        let (sender, receiver) = mpsc::channel(4);
        let hello = From::Hello(v1::WorkerHello {
            reads_job_spec: true,
            open_logs: Vec::new(),
            health: None,
            version: Some(v1::Version {
                number: env!("CARGO_PKG_VERSION").to_owned(),
                commit: String::new(),
            }),
            worker: Some(v1::RegisterWorker {
                worker: self.name.clone(),
                incarnation: 1,
                num_devices: 1,
                capacity: None,
                class: Some(v1::NumericsClass {
                    build: "b".repeat(64),
                    canary: "c".repeat(64),
                    libc: "glibc 2.36".to_owned(),
                    cpu: "simulated CPU".to_owned(),
                    gpu: String::new(),
                }),
                host: "127.0.0.1".to_owned(),
                gpus: Vec::new(),
                only_owner: None,
                labels: Default::default(),
            }),
            ranks: Vec::new(),
        });
        send_message(&sender, hello).await?;
        let mut client = WorkersClient::new(channel).max_decoding_message_size(64 << 20);
        let mut directives = client
            .control(ReceiverStream::new(receiver))
            .await?
            .into_inner();
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            let directive = tokio::select! {
                _ = ticks.tick() => {
                    let machine = v1::MachineUse {
                        processors: 0.5,
                        memory_bytes: 1 << 30,
                        memory_total_bytes: 1 << 34,
                        ..v1::MachineUse::default()
                    };
                    let machine = Some(machine);
                    send_message(&sender, From::Heartbeat(v1::Heartbeat { machine })).await?;
                    continue;
                }
                directive = directives.message() => directive?,
            };
            let closed_error = || Status::unavailable("the stream closed");
            match directive.ok_or_else(closed_error)?.message {
                Some(To::Welcome(_)) => {
                    *is_welcome = true;
                    self.counters.num_welcomed.fetch_add(1, Ordering::Relaxed);
                }
                Some(To::Assignment(assignment)) => {
                    let num_bytes = prost::Message::encoded_len(&assignment);
                    self.counters
                        .assigned_bytes
                        .fetch_add(num_bytes, Ordering::Relaxed);
                    self.counters.first_assigned.get_or_init(Instant::now);
                    if !self.is_assigned.swap(true, Ordering::Relaxed) {
                        self.counters.num_assigned.fetch_add(1, Ordering::Relaxed);
                    }
                }
                Some(To::Refused(refused)) => return Err(Status::aborted(refused.reason)),
                Some(
                    To::Directive(_)
                    | To::End(_)
                    | To::Stacks(_)
                    | To::ClearGpuFaults(_)
                    | To::OpenExec(_)
                    | To::LogRetention(_),
                )
                | None => {}
            }
        }
    }
}

async fn send_message(sender: &mpsc::Sender<v1::FromWorker>, message: From) -> Result<(), Status> {
    let message = v1::FromWorker {
        message: Some(message),
    };
    let closed_error = |_| Status::unavailable("the stream closed");
    sender.send(message).await.map_err(closed_error)
}
