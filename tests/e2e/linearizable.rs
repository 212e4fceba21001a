//! Linearizability tests. Clients submit, cancel, scale and read jobs while coordinators are
//! killed, paused and partitioned. The responses must be ones that a single fault-free coordinator
//! could have given.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "linearizable/model.rs"]
mod model;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use model::{Answer, Job, OneJob, Op};
use muster_proto::v1::clients_client::ClientsClient;
use muster_proto::{leader, v1};
use muster_tests::{Group, Machine, Network, Operation, Signal, eventually, linearizable};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

const NUM_CLIENTS: u64 = 5;
const NUM_JOBS: u64 = 4;
const MAX_WORKERS: u32 = 64;
const DEADLINE: Duration = Duration::from_secs(60);

/// The timeout for one request to one coordinator. After `OPERATION_TIMEOUT`, a client stops
/// retrying and records the operation as unanswered.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);
const OPERATION_TIMEOUT: Duration = Duration::from_millis(2500);
const RETRY_WAIT: Duration = Duration::from_millis(20);

/// A seeded random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) % limit
    }

    fn operation(&mut self) -> Op {
        let max = 1 + u32::try_from(self.below(u64::from(MAX_WORKERS))).unwrap();
        match self.below(10) {
            0..3 => Op::Submit { max },
            3 => Op::Cancel,
            4..6 => Op::Scale { max },
            _ => Op::Show,
        }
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
type History = BTreeMap<String, Vec<Operation<Op, Answer>>>;

/// The state that the clients of a run share.
struct Observations {
    start: Instant,
    history: Mutex<History>,
    num_answered: AtomicU64,
    ended: CancellationToken,
}

impl Observations {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            start: Instant::now(),
            history: Mutex::default(),
            num_answered: AtomicU64::new(0),
            ended: CancellationToken::new(),
        })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap()
    }

    /// Performs an operation and records its response.
    async fn operate(&self, client: &mut Client, job: &str, op: Op) {
        let called = self.now();
        let answer = client.call(job, op).await;
        let answer = answer.map(|answer| (self.now(), answer));
        self.num_answered
            .fetch_add(u64::from(answer.is_some()), Ordering::Relaxed);
        let operation = Operation { op, called, answer };
        let mut history = self.history.lock().unwrap();
        history.entry(job.to_owned()).or_default().push(operation);
    }

    /// Waits until `num` more operations have been answered.
    fn wait_for(&self, num: u64) {
        let answered = || self.num_answered.load(Ordering::Relaxed);
        let until = answered() + num;
        eventually(DEADLINE, "answers", || (answered() >= until).then_some(()));
    }

    /// Checks that each job's responses are linearizable. Returns the numbers of answered and
    /// unanswered operations.
    fn check(&self) -> Result<(usize, usize), String> {
        let history = self.history.lock().unwrap();
        for (job, operations) in &*history {
            linearizable::<OneJob>(operations).map_err(|error| format!("job {job}: {error}"))?;
        }
        let all = history.values().flatten();
        let (answered, lost): (Vec<_>, Vec<_>) = all.partition(|one| one.answer.is_some());
        Ok((answered.len(), lost.len()))
    }
}

struct Client {
    /// Connections to all members.
    members: Vec<ClientsClient<Channel>>,
    /// The index of the member to contact next.
    at: usize,
    rng: Rng,
    /// Whether the client accepts stale reads from any member.
    is_stale: bool,
    /// Whether the client tries some operations only once.
    gives_up_early: bool,
}

impl Client {
    fn new(addresses: &[&str], seed: u64) -> Self {
        let connect = |address: &&str| {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            let endpoint = endpoint.connect_timeout(ANSWER_TIMEOUT);
            ClientsClient::new(endpoint.connect_lazy())
        };
        Self {
            members: addresses.iter().map(connect).collect(),
            at: 0,
            rng: Rng(seed),
            is_stale: false,
            gives_up_early: false,
        }
    }

    /// Tries members, with the same request id, until one responds. Returns `None` on giving up.
    async fn call(&mut self, job: &str, op: Op) -> Option<Answer> {
        let start = Instant::now();
        let [high, low] = [0; 2].map(|_: u64| self.rng.below(u64::MAX));
        let request_id = [high.to_be_bytes(), low.to_be_bytes()].concat();
        // An unanswered single attempt may or may not have taken effect.
        let tries_once = self.gives_up_early && self.rng.below(4) == 0;
        loop {
            let tried = self.try_once(job, op, request_id.clone());
            match tokio::time::timeout(ANSWER_TIMEOUT, tried).await {
                Ok(Ok(answer)) => return Some(answer),
                Ok(Err(status)) => match refusal(&status) {
                    Some(answer) => return Some(answer),
                    None => tokio::time::sleep(RETRY_WAIT).await,
                },
                Err(_) => {}
            }
            let num = self.members.len() as u64;
            self.at = usize::try_from(self.rng.below(num)).unwrap();
            if tries_once || start.elapsed() > OPERATION_TIMEOUT {
                return None;
            }
        }
    }

    async fn try_once(&mut self, job: &str, op: Op, request_id: Vec<u8>) -> Result<Answer, Status> {
        let member = &mut self.members[self.at];
        let job = job.to_owned();
        match op {
            Op::Submit { max } => {
                let request = v1::SubmitRequest {
                    request_id,
                    submit: Some(submission(&job, max)),
                };
                let reply = member.submit_job(request).await?.into_inner();
                Ok(match reply.status() {
                    v1::SubmitStatus::Queued => Answer::Queued,
                    v1::SubmitStatus::AlreadyRunning => Answer::AlreadyRunning,
                    other => panic!("{job}: {other:?}"),
                })
            }
            Op::Cancel => {
                let stop = v1::Stop {
                    job,
                    why: v1::StopWhy::Cancelled.into(),
                };
                let request = v1::StopRequest {
                    request_id,
                    stop: Some(stop),
                };
                member.stop_job(request).await?;
                Ok(Answer::Stopped)
            }
            Op::Scale { max } => {
                let request = v1::ScaleRequest {
                    request_id,
                    scale: Some(v1::Scale { job, max }),
                };
                member.scale_job(request).await?;
                Ok(Answer::Scaled)
            }
            Op::Show => {
                let mut request = Request::new(v1::ShowJobRequest { job });
                if self.is_stale {
                    let yes = "1".parse().unwrap();
                    request.metadata_mut().insert(leader::STALE, yes);
                }
                let view = member.show_job(request).await?.into_inner();
                Ok(Answer::Is(Job {
                    history: view.history,
                    is_queued: view.state == "queued",
                    max: view.workers_max,
                }))
            }
        }
    }
}

/// Maps an error status to a response, or to `None` if the operation's outcome is unknown.
fn refusal(status: &Status) -> Option<Answer> {
    match status.code() {
        Code::NotFound => Some(Answer::Unknown),
        Code::FailedPrecondition if status.message().contains("no job named") => {
            Some(Answer::Unknown)
        }
        Code::FailedPrecondition if status.message().contains("has already ended") => {
            Some(Answer::HasEnded)
        }
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => None,
        _ => panic!("{status:?}"),
    }
}

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}

/// Runs clients while `disturb` injects faults into the group.
fn observe(
    seed: u64,
    group: &mut Group,
    disturb: impl FnOnce(&mut Group, &Observations),
) -> Arc<Observations> {
    let runtime = runtime();
    let seen = Observations::new();
    let _ = group.leader();
    let clients = (0..NUM_CLIENTS).map(|number| {
        let _context = runtime.enter();
        let ids = group.ids();
        let addresses: Vec<&str> = ids.iter().map(|id| group.address(*id)).collect();
        let mut client = Client::new(&addresses, seed * 1000 + number);
        client.gives_up_early = true;
        let seen = Arc::clone(&seen);
        runtime.spawn(async move {
            while !seen.ended.is_cancelled() {
                let job = format!("job-{}", client.rng.below(NUM_JOBS));
                let op = client.rng.operation();
                seen.operate(&mut client, &job, op).await;
            }
        })
    });
    let clients: Vec<_> = clients.collect();
    seen.wait_for(50);
    disturb(group, &seen);
    seen.wait_for(50);
    seen.ended.cancel();
    for client in clients {
        runtime.block_on(client).unwrap();
    }
    seen
}

/// Injects seeded random faults into the group, waiting for some responses between faults.
fn disturb(seed: u64, num_faults: u64, may_cut: bool) -> impl FnOnce(&mut Group, &Observations) {
    move |group, seen| {
        let mut rng = Rng(seed);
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
                    seen.wait_for(30);
                    group.start(id);
                }
                2 | 3 => {
                    group.signal(id, Signal::STOP);
                    seen.wait_for(30);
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
                    seen.wait_for(30);
                    group.cluster.network().reconnect(machine);
                }
                _ => {
                    // Partition the member from its peers, but not from clients.
                    cut_from_the_others(group, id, Network::cut_between);
                    seen.wait_for(30);
                    cut_from_the_others(group, id, Network::reconnect_between);
                }
            }
            seen.wait_for(20);
        }
    }
}

fn cut_from_the_others(group: &Group, id: u64, cut: impl Fn(&Network, Machine, Machine)) {
    let others = group.ids().into_iter().filter(|other| *other != id);
    for other in others {
        let network = group.cluster.network();
        cut(network, group.machine(id), group.machine(other));
    }
}

/// Runs one seed, and returns the numbers of answered and unanswered operations.
fn run(seed: u64, num_faults: u64) -> (usize, usize) {
    let mut group = Group::new(env!("CARGO_BIN_EXE_muster"), 3);
    let seen = observe(seed, &mut group, disturb(seed, num_faults, false));
    let checked = seen.check();
    let (answered, lost) = checked.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    println!("seed {seed}: {answered} operations answered, {lost} not");
    group.wait_until_applied(&[1, 2, 3]);
    (answered, lost)
}

#[test]
fn group_is_linearizable_when_members_are_killed_and_paused() {
    for seed in [1, 2] {
        let (answered, _) = run(seed, 5);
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
    let seen = observe(seed, &mut group, disturb(seed, 6, true));
    let checked = seen.check();
    let (answered, lost) = checked.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    println!("seed {seed}: {answered} operations answered, {lost} not");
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
    let old = group.leader();
    let runtime = runtime();
    let _context = runtime.enter();
    let others: Vec<u64> = group.ids().into_iter().filter(|id| *id != old).collect();
    let others = others.iter().map(|id| group.address(*id));
    let mut at_others = Client::new(&others.collect::<Vec<_>>(), 1);
    let mut at_old = Client::new(&[group.address(old)], 2);
    for is_stale in [false, true] {
        let seen = Observations::new();
        at_old.is_stale = is_stale;
        let job = format!("stale-{is_stale}");
        let operations = async {
            seen.operate(&mut at_old, &job, Op::Show).await;
            seen.operate(&mut at_others, &job, Op::Submit { max: 3 })
                .await;
            seen.operate(&mut at_old, &job, Op::Show).await;
            seen.operate(&mut at_others, &job, Op::Show).await;
        };
        if !is_stale {
            cut_from_the_others(&group, old, Network::cut_between);
            let _ = group.leader_other_than(old);
        }
        runtime.block_on(operations);
        let operations = seen.history.lock().unwrap()[&job].clone();
        let answered = operations.iter().map(|one| one.answer.is_some());
        assert_eq!(
            answered.collect::<Vec<_>>(),
            [is_stale, true, is_stale, true],
            "{operations:#?}"
        );
        let checked = seen.check();
        assert_eq!(checked.is_err(), is_stale, "{checked:?}");
        if let Err(error) = checked {
            println!("{error}");
        }
    }
}

/// Runs the seeds in `LINEARIZABLE_SEEDS=from..to`, with `LINEARIZABLE_BLOWS` faults each.
#[test]
#[ignore = "takes several minutes"]
fn many_seeds() {
    let range = std::env::var("LINEARIZABLE_SEEDS").unwrap_or_else(|_| "10..40".to_owned());
    let num_faults = std::env::var("LINEARIZABLE_BLOWS").unwrap_or_else(|_| "20".to_owned());
    let (from, to) = range.split_once("..").unwrap();
    let mut all = (0, 0);
    for seed in from.parse().unwrap()..to.parse::<u64>().unwrap() {
        let (answered, lost) = run(seed, num_faults.parse().unwrap());
        all = (all.0 + answered, all.1 + lost);
    }
    println!("{} operations answered, {} not", all.0, all.1);
}
