//! Linearizability tests. Clients submit, cancel, scale and read jobs while coordinators are
//! killed, paused and partitioned. The responses must be consistent with a single fault-free
//! coordinator.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "linearizable/model.rs"]
mod model;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use model::{Job, JobModel, Op, Response};
use muster_cluster::splitmix::SplitMix64;
use muster_proto::v1::clients_client::ClientsClient;
use muster_proto::{leader, v1};
use muster_tests::{Group, Machine, Network, Operation, Signal, eventually, linearizable};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

const NUM_CLIENTS: u64 = 5;
const NUM_JOBS: u64 = 4;
const MAX_WORKERS: u32 = 64;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for one request to one coordinator. After `OPERATION_TIMEOUT`, a client stops
/// retrying and records the operation as unanswered.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
const OPERATION_TIMEOUT: Duration = Duration::from_millis(2500);
const RETRY_WAIT: Duration = Duration::from_millis(20);

fn random_operation(rng: &mut SplitMix64) -> Op {
    let max = 1 + u32::try_from(rng.below(u64::from(MAX_WORKERS))).unwrap();
    match rng.below(10) {
        0..3 => Op::Submit { max },
        3 => Op::Cancel,
        4..6 => Op::Scale { max },
        _ => Op::Show,
    }
}

/// Returns a minimal job with `workers.max` set to `max`.
fn submission(job: &str, max: u32) -> v1::Submit {
    let draft = format!(
        r#"
        name = "{job}"
        [workers]
        min = 1
        max = {max}
        [model]
        family = "mlp"
        hidden = [8]
        [data]
        source = "digits.csv.gz"
        shape = [64]
        num_classes = 10
        [train]
        global_batch_size = 64
        logical_shards = {MAX_WORKERS}
        steps = 10
        [optimizer]
        kind = "sgd"
        learning_rate = 0.1
        "#
    );
    v1::Submit {
        draft,
        base_dir: "/jobs".to_owned(),
        data_digest: "d1be57".to_owned(),
        fresh: false,
        ..v1::Submit::default()
    }
}

/// The operations of all clients, by job.
type History = BTreeMap<String, Vec<Operation<Op, Response>>>;

/// The state that the clients of a run share.
struct Observations {
    start: Instant,
    history: Mutex<History>,
    num_answered: AtomicU64,
    shutdown: CancellationToken,
}

impl Observations {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            history: Mutex::default(),
            num_answered: AtomicU64::new(0),
            shutdown: CancellationToken::new(),
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap()
    }

    /// Performs an operation and records its response.
    async fn execute_and_record(&self, client: &mut Client, job: &str, op: Op) {
        let call_time = self.now();
        let response = client.call(job, op).await;
        let response = response.map(|response| (self.now(), response));
        self.num_answered
            .fetch_add(u64::from(response.is_some()), Ordering::Relaxed);
        let operation = Operation {
            op,
            call_time,
            response,
        };
        let mut history = self.history.lock().unwrap();
        history.entry(job.to_owned()).or_default().push(operation);
    }

    /// Waits until `num` more operations have been answered.
    fn wait_for(&self, num: u64) {
        let answered = || self.num_answered.load(Ordering::Relaxed);
        let target = answered() + num;
        eventually(TIMEOUT, "answers", || (answered() >= target).then_some(()));
    }

    /// Checks that each job's responses are linearizable. Returns the numbers of answered and
    /// unanswered operations.
    fn check(&self) -> Result<(usize, usize), String> {
        let history = self.history.lock().unwrap();
        for (job, operations) in &*history {
            linearizable::<JobModel>(operations).map_err(|error| format!("job {job}: {error}"))?;
        }
        let totals = history.values().flatten();
        let (answered, unanswered): (Vec<_>, Vec<_>) =
            totals.partition(|operation| operation.response.is_some());
        Ok((answered.len(), unanswered.len()))
    }
}

struct Client {
    /// Connections to all members.
    members: Vec<ClientsClient<Channel>>,
    /// The index of the member to contact next.
    member_index: usize,
    rng: SplitMix64,
    /// Whether the client accepts stale reads from any member.
    allow_stale: bool,
    /// Whether the client tries some operations only once.
    may_skip_retries: bool,
}

impl Client {
    fn new(addresses: &[&str], seed: u64) -> Self {
        let connect = |address: &&str| {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            let endpoint = endpoint.connect_timeout(REQUEST_TIMEOUT);
            ClientsClient::new(endpoint.connect_lazy())
        };
        Self {
            members: addresses.iter().map(connect).collect(),
            member_index: 0,
            rng: SplitMix64::new(seed),
            allow_stale: false,
            may_skip_retries: false,
        }
    }

    /// Sends the request to one member after another, with the same request id, until one responds.
    /// Returns `None` if the client gives up.
    async fn call(&mut self, job: &str, op: Op) -> Option<Response> {
        let start = Instant::now();
        let [high, low] = [0; 2].map(|_: u64| self.rng.below(u64::MAX));
        let request_id = [high.to_be_bytes(), low.to_be_bytes()].concat();
        // An unanswered single attempt may or may not have taken effect.
        let tries_once = self.may_skip_retries && self.rng.below(4) == 0;
        loop {
            let attempt = self.try_once(job, op, request_id.clone());
            match tokio::time::timeout(REQUEST_TIMEOUT, attempt).await {
                Ok(Ok(response)) => return Some(response),
                Ok(Err(status)) => match response_for_error(&status) {
                    Some(response) => return Some(response),
                    None => tokio::time::sleep(RETRY_WAIT).await,
                },
                Err(_) => {}
            }
            let num = self.members.len() as u64;
            self.member_index = usize::try_from(self.rng.below(num)).unwrap();
            if tries_once || start.elapsed() > OPERATION_TIMEOUT {
                return None;
            }
        }
    }

    async fn try_once(
        &mut self,
        job: &str,
        op: Op,
        request_id: Vec<u8>,
    ) -> Result<Response, Status> {
        let member = &mut self.members[self.member_index];
        let job = job.to_owned();
        match op {
            Op::Submit { max } => {
                let request = v1::SubmitRequest {
                    secrets: Default::default(),
                    request_id,
                    submit: Some(submission(&job, max)),
                };
                let reply = member.submit_job(request).await?.into_inner();
                Ok(match reply.status() {
                    v1::SubmitStatus::Queued => Response::Queued,
                    v1::SubmitStatus::AlreadyRunning => Response::AlreadyRunning,
                    other => panic!("{job}: {other:?}"),
                })
            }
            Op::Cancel => {
                let stop = v1::Stop {
                    job,
                    why: v1::StopReason::Cancelled.into(),
                };
                let request = v1::StopRequest {
                    request_id,
                    stop: Some(stop),
                };
                member.stop_job(request).await?;
                Ok(Response::Stopped)
            }
            Op::Scale { max } => {
                let request = v1::ScaleRequest {
                    request_id,
                    scale: Some(v1::Scale { job, max }),
                };
                member.scale_job(request).await?;
                Ok(Response::Scaled)
            }
            Op::Show => {
                let mut request = Request::new(v1::ShowJobRequest { job });
                if self.allow_stale {
                    let enabled = "1".parse().unwrap();
                    request
                        .metadata_mut()
                        .insert(leader::ALLOW_STALE_KEY, enabled);
                }
                let view = member.show_job(request).await?.into_inner();
                Ok(Response::Status(Job {
                    history: view.history,
                    is_queued: view.state == "queued",
                    max: view.workers_max,
                }))
            }
        }
    }
}

/// Maps an error status to a response, or to `None` if the operation's outcome is unknown.
fn response_for_error(status: &Status) -> Option<Response> {
    match status.code() {
        Code::NotFound => Some(Response::Unknown),
        Code::FailedPrecondition if status.message().contains("no job named") => {
            Some(Response::Unknown)
        }
        Code::FailedPrecondition if status.message().contains("has already ended") => {
            Some(Response::AlreadyFinished)
        }
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => None,
        _ => panic!("{status:?}"),
    }
}

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}

/// Runs clients while `inject_faults` injects faults into the coordinators' Raft group.
fn run_clients(
    seed: u64,
    group: &mut Group,
    inject_faults: impl FnOnce(&mut Group, &Observations),
) -> Arc<Observations> {
    let runtime = runtime();
    let observations = Observations::new();
    let _ = group.leader();
    let clients = (0..NUM_CLIENTS).map(|number| {
        let _context = runtime.enter();
        let ids = group.ids();
        let addresses: Vec<&str> = ids.iter().map(|id| group.address(*id)).collect();
        let mut client = Client::new(&addresses, seed * 1000 + number);
        client.may_skip_retries = true;
        let observations = Arc::clone(&observations);
        runtime.spawn(async move {
            while !observations.shutdown.is_cancelled() {
                let job = format!("job-{}", client.rng.below(NUM_JOBS));
                let op = random_operation(&mut client.rng);
                observations.execute_and_record(&mut client, &job, op).await;
            }
        })
    });
    let clients: Vec<_> = clients.collect();
    observations.wait_for(50);
    inject_faults(group, &observations);
    observations.wait_for(50);
    observations.shutdown.cancel();
    for client in clients {
        runtime.block_on(client).unwrap();
    }
    observations
}

/// Injects seeded random faults into the group, waiting for some responses between faults.
fn inject_faults(
    seed: u64,
    num_faults: u64,
    may_cut: bool,
) -> impl FnOnce(&mut Group, &Observations) {
    move |group, observations| {
        let mut rng = SplitMix64::new(seed);
        for _ in 0..num_faults {
            let kind = rng.below(if may_cut { 8 } else { 5 });
            // Target the leader two times out of three.
            let id = match rng.below(3) {
                0 => 1 + rng.below(3),
                _ => group.leader(),
            };
            match kind {
                0 | 1 => {
                    group.kill(id);
                    observations.wait_for(30);
                    group.start(id);
                }
                2 | 3 => {
                    group.signal(id, Signal::STOP);
                    observations.wait_for(30);
                    group.signal(id, Signal::CONT);
                }
                4 => {
                    for id in group.ids() {
                        group.kill(id);
                    }
                    group.start_all();
                }
                5 | 6 => {
                    let machine = group.machine(id);
                    group.cluster.network().cut(machine);
                    observations.wait_for(30);
                    group.cluster.network().reconnect(machine);
                }
                _ => {
                    // Partition the member from its peers, but not from clients.
                    for_each_peer_link(group, id, Network::cut_between);
                    observations.wait_for(30);
                    for_each_peer_link(group, id, Network::reconnect_between);
                }
            }
            observations.wait_for(20);
        }
    }
}

fn for_each_peer_link(group: &Group, id: u64, cut: impl Fn(&Network, Machine, Machine)) {
    let others = group.ids().into_iter().filter(|other| *other != id);
    for other in others {
        let network = group.cluster.network();
        cut(network, group.machine(id), group.machine(other));
    }
}

/// Runs one seed, and returns the numbers of answered and unanswered operations.
fn run_seed(seed: u64, num_faults: u64) -> (usize, usize) {
    let mut group = Group::new(env!("CARGO_BIN_EXE_muster"), 3);
    let observations = run_clients(seed, &mut group, inject_faults(seed, num_faults, false));
    let verdict = observations.check();
    let (answered, unanswered) = verdict.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    println!("seed {seed}: {answered} operations answered, {unanswered} not");
    group.wait_until_applied(&[1, 2, 3]);
    (answered, unanswered)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn group_is_linearizable_when_members_are_killed_and_paused() {
    for seed in [1, 2] {
        let (answered, _) = run_seed(seed, 5);
        assert!(answered > 200, "too few answered operations: {answered}");
    }
}

#[test]
fn group_is_linearizable_under_network_partitions() {
    let name = "group_is_linearizable_under_network_partitions";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let seeds = std::env::var("LINEARIZABLE_CUT_SEED");
    let seed = seeds.map_or(3, |seed| seed.parse().unwrap());
    let mut group = Group::on_machines(env!("CARGO_BIN_EXE_muster"), network, 3, &[]);
    group.start_all();
    let observations = run_clients(seed, &mut group, inject_faults(seed, 6, true));
    let verdict = observations.check();
    let (answered, unanswered) = verdict.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    println!("seed {seed}: {answered} operations answered, {unanswered} not");
    group.wait_until_applied(&[1, 2, 3]);
}

/// Shows that the checker can fail: it detects stale reads served by a partitioned leader. That
/// leader does not answer consistent reads.
#[test]
fn checker_detects_stale_reads_from_partitioned_leader() {
    let name = "checker_detects_stale_reads_from_partitioned_leader";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let mut group = Group::on_machines(env!("CARGO_BIN_EXE_muster"), network, 3, &[]);
    group.start_all();
    let old_leader = group.leader();
    let runtime = runtime();
    let _context = runtime.enter();
    let others: Vec<u64> = group
        .ids()
        .into_iter()
        .filter(|id| *id != old_leader)
        .collect();
    let others = others.iter().map(|id| group.address(*id));
    let mut majority_client = Client::new(&others.collect::<Vec<_>>(), 1);
    let mut old_leader_client = Client::new(&[group.address(old_leader)], 2);
    for allow_stale in [false, true] {
        let observations = Observations::new();
        old_leader_client.allow_stale = allow_stale;
        let job = format!("stale-{allow_stale}");
        let operations = async {
            observations
                .execute_and_record(&mut old_leader_client, &job, Op::Show)
                .await;
            observations
                .execute_and_record(&mut majority_client, &job, Op::Submit { max: 3 })
                .await;
            observations
                .execute_and_record(&mut old_leader_client, &job, Op::Show)
                .await;
            observations
                .execute_and_record(&mut majority_client, &job, Op::Show)
                .await;
        };
        if !allow_stale {
            for_each_peer_link(&group, old_leader, Network::cut_between);
            let _ = group.leader_other_than(old_leader);
        }
        runtime.block_on(operations);
        let operations = observations.history.lock().unwrap()[&job].clone();
        let answered = operations
            .iter()
            .map(|operation| operation.response.is_some());
        assert_eq!(
            answered.collect::<Vec<_>>(),
            [allow_stale, true, allow_stale, true],
            "{operations:#?}"
        );
        let verdict = observations.check();
        assert_eq!(verdict.is_err(), allow_stale, "{verdict:?}");
        if let Err(error) = verdict {
            println!("{error}");
        }
    }
}

/// Runs the seeds in `LINEARIZABLE_SEEDS=from..to`, with `LINEARIZABLE_FAULTS` faults each.
#[test]
#[ignore = "takes several minutes"]
fn many_seeds() {
    let num_faults = std::env::var("LINEARIZABLE_FAULTS").unwrap_or_else(|_| "20".to_owned());
    let mut totals = (0, 0);
    for seed in muster_tests::seed_range("LINEARIZABLE_SEEDS", 10..40) {
        let (answered, unanswered) = run_seed(seed, num_faults.parse().unwrap());
        totals = (totals.0 + answered, totals.1 + unanswered);
    }
    println!("{} operations answered, {} not", totals.0, totals.1);
}
