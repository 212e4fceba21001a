//! A test harness that runs coordinators in process, each with its own directory and address.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::JobName;
use muster_cluster::command::Submission;
use muster_cluster::job::spec::{
    CheckpointInterval, CheckpointSpec, DeviceSpec, Partition, Redundancy, StopSpec, WorkersSpec,
};
use muster_cluster::job::{self, JobSpec, TrainingSettings};
use muster_coordinator::{Error, Group, Options, serve};
use muster_proto::v1::clients_client::ClientsClient;
use muster_proto::v1::operators_client::OperatorsClient;
use muster_proto::{leader, v1};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// Timeout for waiting on a condition, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running coordinator.
struct RunningMember {
    task: JoinHandle<Result<(), Error>>,
    /// A dedicated runtime, so that a kill stops all of the coordinator's tasks at once.
    runtime: Option<tokio::runtime::Runtime>,
    shutdown: CancellationToken,
}

/// A Raft group of coordinators, keyed by member id.
pub(crate) struct Cluster {
    folder: TempDir,
    addresses: BTreeMap<u64, String>,
    peers: BTreeMap<u64, BTreeMap<u64, String>>,
    joins: BTreeMap<u64, Vec<String>>,
    running: BTreeMap<u64, RunningMember>,
}

/// Returns a loopback address unique to this process, so that no other test can take a free port on
/// it before a member binds it.
fn unique_loopback_ip() -> Ipv4Addr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 0x80, middle, low)
}

/// Returns an address with a free port.
fn free_address(ip: Ipv4Addr) -> String {
    let listener = std::net::TcpListener::bind((ip, 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}

impl Cluster {
    /// Creates a group with addresses on `localhost`, without starting any member.
    pub(crate) fn unstarted(number: u64) -> Self {
        Self::unstarted_on(number, Ipv4Addr::LOCALHOST)
    }

    fn unstarted_on(number: u64, ip: Ipv4Addr) -> Self {
        // Show the members' logs if the test fails.
        let subscriber = tracing_subscriber::fmt()
            .with_test_writer()
            .with_env_filter("muster_coordinator=debug");
        let _ = subscriber.try_init();
        let mut addresses = BTreeMap::new();
        while addresses.len() < usize::try_from(number).unwrap() {
            let address = free_address(ip);
            // A released port may be assigned again.
            if addresses.values().all(|other| *other != address) {
                addresses.insert(addresses.len() as u64 + 1, address);
            }
        }
        let peers = addresses
            .keys()
            .map(|id| (*id, addresses.clone()))
            .collect();
        Self {
            folder: tempfile::tempdir().unwrap(),
            addresses,
            peers,
            joins: BTreeMap::new(),
            running: BTreeMap::new(),
        }
    }

    /// Creates a group and starts all of its members.
    pub(crate) fn new(number: u64) -> Self {
        let mut cluster = Self::unstarted_on(number, unique_loopback_ip());
        for id in 1..=number {
            cluster.start(id);
        }
        cluster
    }

    pub(crate) fn address(&self, id: u64) -> &str {
        &self.addresses[&id]
    }

    fn data(&self, id: u64) -> PathBuf {
        self.folder.path().join(id.to_string())
    }

    pub(crate) fn start(&mut self, id: u64) {
        let listen: SocketAddr = self.addresses[&id].parse().unwrap();
        let options = Options {
            data: self.data(id),
            listen,
            group: Group {
                id: Some(id),
                peers: self.peers.get(&id).cloned().unwrap_or_default(),
                join: self.joins.get(&id).cloned().unwrap_or_default(),
                replaces_addresses: false,
            },
            checkpoints: None,
            timeouts: muster_cluster::Timeouts::default(),
            hooks: Vec::new(),
            resolve_job: Arc::new(resolve_job),
        };
        let shutdown = CancellationToken::new();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let server = serve(options, shutdown.clone(), |_| ());
        let running = RunningMember {
            task: runtime.spawn(server),
            runtime: Some(runtime),
            shutdown,
        };
        self.running.insert(id, running);
    }

    /// Aborts all of a member's tasks, and waits until its store is closed.
    pub(crate) async fn kill(&mut self, id: u64) {
        let mut running = self.running.remove(&id).unwrap();
        running.task.abort();
        let _ = (&mut running.task).await;
        shutdown_runtime(running.runtime.take().unwrap()).await;
        self.wait_until("the member's store is closed", async |cluster| {
            let lock = std::fs::File::open(cluster.data(id).join("log/lock"));
            lock.is_ok_and(|lock| lock.try_lock().is_ok())
        })
        .await;
    }

    /// Shuts a member down gracefully, and waits until it has exited.
    pub(crate) async fn stop(&mut self, id: u64) {
        let mut running = self.running.remove(&id).unwrap();
        running.shutdown.cancel();
        let result = tokio::time::timeout(TIMEOUT, &mut running.task).await;
        result.unwrap().unwrap().unwrap();
        shutdown_runtime(running.runtime.take().unwrap()).await;
    }

    /// Waits until a member exits with an error, and returns the error message.
    pub(crate) async fn exit_error(&mut self, id: u64) -> String {
        let mut running = self.running.remove(&id).unwrap();
        let result = tokio::time::timeout(TIMEOUT, &mut running.task).await;
        let reason = result.unwrap().unwrap().unwrap_err().to_string();
        shutdown_runtime(running.runtime.take().unwrap()).await;
        reason
    }

    pub(crate) fn wipe_disk(&self, id: u64) {
        std::fs::remove_dir_all(self.data(id)).unwrap();
    }

    pub(crate) fn set_different_peers(&mut self, id: u64) {
        let peers = self.peers.get_mut(&id).unwrap();
        peers.insert(2, peers[&1].replace("127.0.0.1", "localhost"));
    }

    /// Adds a member to the group, starts it, and returns its id.
    pub(crate) async fn join(&mut self) -> u64 {
        let address = free_address(unique_loopback_ip());
        let add = v1::AddMember {
            id: 0,
            address: address.clone(),
        };
        let change = v1::ChangeGroupRequest {
            change: Some(v1::change_group_request::Change::Add(add)),
        };
        let (leader, _) = self.change(change).await.unwrap();
        let group = self.group(leader).await.unwrap();
        let mut members = group.members.iter();
        let id = members.find(|member| member.address == address).unwrap().id;
        self.addresses.insert(id, address);
        self.joins.insert(id, vec![self.addresses[&leader].clone()]);
        self.start(id);
        id
    }

    pub(crate) fn client(&self, id: u64) -> ClientsClient<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addresses[&id])).unwrap();
        ClientsClient::new(endpoint.connect_lazy())
    }

    /// Returns the members that pass the `leader` health check.
    pub(crate) async fn healthy_leaders(&self) -> Vec<u64> {
        let mut leaders = Vec::new();
        for id in 1..=self.addresses.len() as u64 {
            let address = format!("http://{}", self.address(id));
            let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
            let request = HealthCheckRequest {
                service: "leader".to_owned(),
            };
            let response = HealthClient::new(channel).check(request).await;
            if response.is_ok_and(|response| response.get_ref().status() == ServingStatus::Serving)
            {
                leaders.push(id);
            }
        }
        leaders
    }

    pub(crate) fn operator(&self, id: u64) -> OperatorsClient<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addresses[&id])).unwrap();
        OperatorsClient::new(endpoint.connect_lazy())
    }

    /// Returns the group status reported by a member, or `None` if it does not reply.
    pub(crate) async fn group(&self, id: u64) -> Option<v1::GroupReply> {
        let reply = self.operator(id).group(v1::GroupRequest {}).await;
        reply.ok().map(tonic::Response::into_inner)
    }

    /// Waits until a condition holds. `description` describes it in the timeout message.
    pub(crate) async fn wait_until(
        &self,
        description: &str,
        condition: impl AsyncFn(&Self) -> bool,
    ) {
        let start = Instant::now();
        while !condition(self).await {
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out waiting until {description}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until a member serves a linearizable read, which only the leader can do. Returns that
    /// member's id.
    pub(crate) async fn leader(&self) -> u64 {
        let start = Instant::now();
        loop {
            for id in self.running.keys() {
                let read = self
                    .client(*id)
                    .list_jobs(v1::ListJobsRequest::default())
                    .await;
                if read.is_ok() {
                    return *id;
                }
            }
            assert!(start.elapsed() < TIMEOUT, "timed out waiting for a leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends a request to the leader, retrying if leadership changes. Returns the id of the leader
    /// that replied, and its reply.
    async fn call_leader<T>(
        &self,
        call: impl AsyncFn(&Self, u64) -> Result<Response<T>, Status>,
    ) -> Result<(u64, T), Status> {
        let start = Instant::now();
        loop {
            let leader = self.leader().await;
            match call(self, leader).await {
                // This member may have lost leadership in the meantime.
                Err(status) if status.code() == Code::Unavailable => (),
                response => return response.map(|response| (leader, response.into_inner())),
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out waiting for a reply from a leader"
            );
        }
    }

    /// Changes the group's membership. Returns the id of the leader that did so, and its reply.
    pub(crate) async fn change(
        &self,
        change: v1::ChangeGroupRequest,
    ) -> Result<(u64, v1::ChangeGroupReply), Status> {
        self.call_leader(async |cluster, leader| {
            cluster.operator(leader).change_group(change.clone()).await
        })
        .await
    }

    /// Submits a job with a request id derived from its name, so that retries are idempotent.
    /// Returns the leader's id and its reply.
    pub(crate) async fn submit(&self, name: &str) -> (u64, v1::SubmitReply) {
        let mut request_id = name.as_bytes().to_vec();
        request_id.resize(16, 0);
        let request = v1::SubmitRequest {
            secrets: Default::default(),
            request_id,
            submit: Some(submit(name)),
        };
        self.call_leader(async |cluster, leader| {
            cluster.client(leader).submit_job(request.clone()).await
        })
        .await
        .unwrap()
    }

    /// Returns the leader's list of jobs.
    pub(crate) async fn jobs(&self) -> Vec<v1::JobView> {
        let jobs = self.call_leader(async |cluster, leader| {
            let all = v1::ListJobsRequest::default();
            cluster.client(leader).list_jobs(all).await
        });
        jobs.await.unwrap().1.jobs
    }

    pub(crate) async fn stale_jobs(&self, id: u64) -> Vec<v1::JobView> {
        let mut request = tonic::Request::new(v1::ListJobsRequest::default());
        request
            .metadata_mut()
            .insert(leader::ALLOW_STALE_KEY, "1".parse().unwrap());
        let jobs = self.client(id).list_jobs(request).await;
        jobs.unwrap().into_inner().jobs
    }

    /// Waits until the given members have the same log length and have applied every entry.
    pub(crate) async fn wait_for_convergence(&self, ids: &[u64]) {
        self.wait_until("all members agree", async |cluster| {
            let mut applied = Vec::new();
            for id in ids {
                let group = cluster.group(*id).await;
                applied.push(group.map(|group| (group.applied, group.last_index)));
            }
            let first = applied[0];
            first.is_some_and(|(applied, last)| applied == last)
                && applied.iter().all(|status| *status == first)
        })
        .await;
    }

    /// Waits until every member's store id has been replicated to all members.
    pub(crate) async fn wait_for_store_ids(&self) {
        self.wait_until("all disks are known", async |cluster| {
            let leader = cluster.leader().await;
            let group = cluster.group(leader).await;
            group.is_some_and(|group| group.members.iter().all(|member| member.is_known))
        })
        .await;
        let all: Vec<u64> = self.running.keys().copied().collect();
        self.wait_for_convergence(&all).await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for running in self.running.values_mut() {
            if let Some(runtime) = running.runtime.take() {
                runtime.shutdown_background();
            }
        }
    }
}

/// Waits until all of a member's tasks have stopped, so that it can be restarted.
async fn shutdown_runtime(runtime: tokio::runtime::Runtime) {
    let result = tokio::task::spawn_blocking(|| runtime.shutdown_timeout(TIMEOUT));
    result.await.unwrap();
}

/// Returns a minimal submission whose job text is just its name.
pub(crate) fn submit(name: &str) -> v1::Submit {
    v1::Submit {
        draft: name.to_owned(),
        base_dir: "/jobs".to_owned(),
        data_digest: "d1be57".to_owned(),
        ..v1::Submit::default()
    }
}

/// Parses a submission created by `submit`.
fn resolve_job(
    submission: &Submission,
    _existing: Option<&JobSpec>,
) -> Result<JobSpec, job::Error> {
    let name = JobName::new(&submission.draft);
    Ok(JobSpec {
        name: name.map_err(|error| job::Error::new("the submitted job", error))?,
        owner: submission.owner.clone(),
        num_shards: 8,
        stop: StopSpec::Steps(10),
        workers: WorkersSpec {
            min: 1,
            max: 8,
            spares: 0,
            redundancy: Redundancy::Full,
            partition: Partition::Unpartitioned,
            device: DeviceSpec::Cpu,
        },
        checkpoint: CheckpointSpec {
            folder: None,
            every: Some(CheckpointInterval::Steps(100)),
            keep: 3,
            keep_every: None,
        },
        restarts: None,
        queue: Default::default(),
        work: TrainingSettings::default(),
    })
}
