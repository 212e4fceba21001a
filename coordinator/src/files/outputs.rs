//! The leader's task that has workers store the outputs of programs, and records the result. They
//! are due when a program has ended or has left a drained worker, and when a script has left any
//! worker. The replicated state shows all of these, so a new leader starts them again.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::command::Command;
use muster_cluster::copies::{self, COORDINATORS, Holder};
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::job::is_url;
use muster_cluster::state::{Job, OUTPUTS_PREFIX, OutputsRecord, Phase, StoredOutputs};
use muster_coordinator_core::Coordinator;
use muster_filestore::{chunks, names, peer};
use muster_proto::v1;
use prost::Message as _;
use tokio::task::JoinSet;
use tonic::{Code, Status};
use v1::holder_order::Order;

use super::directory::Directory;
use crate::access::{Gate, Principal, secrets};
use crate::driver_handle::Handle;
use crate::logs::Logs;
use crate::system::wall_ms;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time for which a worker may be offline. It may be restarting, or the leader may be new.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for a worker's reply. The worker itself gives up earlier.
const REPLY_TIMEOUT: Duration = Duration::from_secs(11 * 60);

/// The size limit of a worker's reply, which becomes part of a log entry.
const MAX_REPLY_BYTES: u64 = 4096;

/// The number of one user's jobs whose outputs are stored at once. A stalled bucket therefore does
/// not delay other users.
const MAX_JOBS_PER_USER: usize = 16;

/// The number of workers that may be tried for the second copy.
const NUM_PEERS: usize = 3;

/// The storing of one job's outputs.
struct Task {
    driver: Handle,
    directory: Directory,
    job: Arc<Job>,
    /// The job's checkpoint folder.
    folder: String,
}

/// Runs until the future is dropped.
pub(super) async fn run(driver: Handle, directory: Directory, logs: Logs) {
    let mut tasks = JoinSet::<JobName>::new();
    let mut started = BTreeMap::<JobName, String>::new();
    loop {
        tokio::select! {
            () = driver.outputs_due.notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            Some(Ok(name)) = tasks.join_next() => drop(started.remove(&name)),
        }
        let leadership = driver.leadership().borrow().clone();
        if !leadership.is_leader {
            continue;
        }
        let busy = started.clone();
        let due = driver.read_local(move |coordinator, _| due_jobs(coordinator, &busy));
        for (job, folder) in due.await.unwrap_or_default() {
            let name = job.spec.name.clone();
            let logs = logs.clone();
            let epoch = leadership.epoch;
            started.insert(name.clone(), job.spec.owner.clone());
            let task = Arc::new(Task {
                driver: driver.clone(),
                directory: directory.clone(),
                job,
                folder,
            });
            tasks.spawn(async move {
                let result = tokio::select! {
                    biased;
                    status = task.driver.leadership_lost(epoch) => Err(status),
                    result = task.run(&logs) => result,
                };
                if let Err(status) = result {
                    tracing::debug!("cannot record the outputs of {name}: {}", status.message());
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                name
            });
        }
    }
}

/// Returns the next jobs to start, each with its folder. `busy` has the owner of each started job.
fn due_jobs(
    coordinator: &Coordinator,
    busy: &BTreeMap<JobName, String>,
) -> Vec<(Arc<Job>, String)> {
    let waiting = coordinator.jobs_storing_outputs();
    let drained = drained_workers(coordinator);
    let waiting = waiting.chain(coordinator.jobs_leaving_workers(drained));
    let mut due = Vec::new();
    let mut counts = BTreeMap::<String, usize>::new();
    for owner in busy.values() {
        *counts.entry(owner.clone()).or_default() += 1;
    }
    let names = waiting.filter(|name| !busy.contains_key(*name));
    for job in names.filter_map(|name| coordinator.job(name)) {
        let count = counts.entry(job.spec.owner.clone()).or_default();
        *count += 1;
        if *count <= MAX_JOBS_PER_USER {
            let folder = coordinator.outputs_folder(&job);
            due.push((job, folder));
        }
    }
    due
}

/// Returns the online workers that an operator has drained, and may therefore destroy.
pub(super) fn drained_workers(coordinator: &Coordinator) -> BTreeSet<String> {
    let state = coordinator.state();
    let drained = state
        .draining
        .iter()
        .filter(|worker| !state.auto_drains.contains_key(*worker) && coordinator.is_online(worker));
    drained.map(ToString::to_string).collect()
}

/// Returns the order to store a job's outputs. `folder` is the job's checkpoint folder.
pub(super) fn order(job: &Job, folder: &str, store: v1::StoreOutputs) -> v1::SendFile {
    let (_, suffix) = folder.rsplit_once('-').unwrap_or_default();
    v1::SendFile {
        job: job.spec.name.to_string(),
        owner: job.spec.owner.clone(),
        folder_suffix: suffix.to_owned(),
        program_folder: (job.spec.table().get("program.folder").unwrap_or_default()).to_owned(),
        store: Some(store),
        ..v1::SendFile::default()
    }
}

/// Sends such an order. Returns `NotFound` if the worker has no stream, or loses it.
pub(super) async fn send(
    directory: &Directory,
    worker: &str,
    order: v1::SendFile,
) -> Result<v1::StoredOutputs, Status> {
    let content = directory.request(worker, order).await?;
    let reply = chunks::receive(content, Vec::<u8>::new(), MAX_REPLY_BYTES).await?;
    v1::StoredOutputs::decode(&reply[..]).map_err(|error| Status::internal(error.to_string()))
}

/// Returns the workers that are shutting down, and have no outputs left to store.
pub(super) async fn free_to_leave(
    driver: &Handle,
    directory: &Directory,
) -> Result<BTreeSet<String>, Status> {
    let mut leaving: BTreeSet<String> = (directory.lock().workers.iter())
        .filter(|(_, worker)| worker.is_leaving)
        .map(|(name, _)| name.clone())
        .collect();
    if leaving.is_empty() {
        return Ok(leaving);
    }
    let read = driver.read_local(move |coordinator, _| {
        let names = coordinator.jobs_storing_outputs();
        for job in names.filter_map(|name| coordinator.job(name)) {
            for rank in job.ledger.iter().flat_map(|world| &world.ranks) {
                leaving.remove(rank.location.worker.as_str());
            }
        }
        let temporary = coordinator.temporary_workers();
        let jobs = coordinator.state().open_jobs().map(|(_, job)| job);
        for job in jobs.filter(|job| job.spec.is_script() && job.outputs.is_enabled) {
            let due = job.workers_with_due_outputs();
            // The leader may not have decided yet where the script continues.
            let current = job.locations().map(|it| &it.worker);
            let current = current.filter(|worker| temporary.contains(worker.as_str()));
            let is_running = job.last_ended_generation() < job.generation;
            for worker in due.into_iter().chain(current.filter(|_| is_running)) {
                leaving.remove(worker.as_str());
            }
        }
        leaving
    });
    read.await
}

/// Decrypts the secrets in an order. A worker that may not have them gets none.
pub(super) fn open_secrets(mut order: Order, gate: Option<&Gate>, worker: &Principal) -> Order {
    if let Order::Send(send) = &mut order
        && let Some(store) = &mut send.store
    {
        let mut assignment = v1::Assignment {
            job: send.job.clone(),
            secrets: std::mem::take(&mut store.secrets),
            ..v1::Assignment::default()
        };
        secrets::open(gate, worker, &mut assignment);
        store.secrets = assignment.secrets;
    }
    order
}

impl Task {
    async fn run(self: &Arc<Self>, logs: &Logs) -> Result<(), Status> {
        let job = &self.job;
        let mut replies = JoinSet::new();
        let workers = self.workers().await?;
        for worker in workers.clone() {
            let task = Arc::clone(self);
            replies.spawn(async move { task.store_on(&worker).await });
        }
        let mut stored: Vec<StoredOutputs> = tokio::select! {
            stored = replies.join_all() => stored,
            never = self.end_job_if_alone(&workers) => match never {},
        };
        // A working directory without outputs is recorded too, to show that nothing is missing.
        stored.retain(|it| {
            it.file.is_some()
                || !it.problem.is_empty()
                || !it.skipped.is_empty()
                || it.directory_id != 0
                || it.is_in_program_folder()
        });
        stored.sort_by(|a, b| a.worker.cmp(&b.worker));
        for StoredOutputs {
            worker, problem, ..
        } in &stored
        {
            if problem.is_empty() {
                continue;
            }
            let text = format!("not all outputs on {worker} are stored: {problem}");
            let text = text.replace(char::is_control, " ");
            tracing::warn!(job = job.spec.name.as_str(), "{text}");
            let key = Some(v1::RankKey {
                job: job.spec.name.to_string(),
                generation: job.generation.0,
                ..v1::RankKey::default()
            });
            let time = wall_ms() as f64 / 1e3;
            let line = v1::LogLine {
                key,
                time,
                text,
                ..v1::LogLine::default()
            };
            logs.append(&[line]).await;
        }
        let entries = job.outputs.stored.iter().chain(&stored);
        let folders: Vec<_> = entries
            .map(|it| names::manifest_folder(&it.folder))
            .collect();
        let generation = job.last_ended_generation();
        let command = Command::RecordOutputs {
            job: job.spec.name.clone(),
            record: OutputsRecord { generation, stored },
        };
        self.driver.apply(None, None, command).await?;
        self.directory.lock().unsettled.extend(folders);
        self.directory.changed.notify_one();
        Ok(())
    }

    /// Returns the workers whose outputs are due. Only those on which the program has ended count
    /// if they are offline: a job on spot machines loses workers as a matter of course.
    async fn workers(&self) -> Result<BTreeSet<WorkerName>, Status> {
        let last = self
            .job
            .ledger
            .last()
            .filter(|_| self.job.is_storing_outputs());
        let last = last.iter().flat_map(|world| &world.ranks);
        let mut workers = BTreeSet::from_iter(last.map(|rank| rank.location.worker.clone()));
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        for worker in self.job.workers_with_due_outputs() {
            if !workers.contains(worker) && self.is_reachable(worker, deadline).await? {
                workers.insert(worker.clone());
            }
        }
        Ok(workers)
    }

    /// Whether a worker can be asked for its outputs. Waits while that is unclear: the worker may be
    /// about to announce its shutdown, to send a late heartbeat, or to connect to a new leader.
    async fn is_reachable(&self, worker: &WorkerName, deadline: Instant) -> Result<bool, Status> {
        loop {
            let name = worker.clone();
            let read = move |it: &Coordinator, _| (it.is_online(&name), it.silence_ms(&name));
            let (is_online, silence_ms) = self.driver.read_local(read).await?;
            let (is_leaving, may_return) = {
                let state = self.directory.lock();
                let stream = state.workers.get(worker.as_str());
                let is_leaving = stream.is_some_and(|it| it.is_leaving);
                (is_leaving, stream.is_some() || state.is_new())
            };
            // A worker that is shutting down sends no heartbeats.
            if is_online || is_leaving {
                return Ok(true);
            }
            let is_overdue = Duration::from_millis(silence_ms) >= RECONNECT_TIMEOUT;
            if !may_return || is_overdue || Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends a job that waits for its outputs if the cluster has only one machine, on which an
    /// archive would protect nothing.
    async fn end_job_if_alone(&self, workers: &BTreeSet<WorkerName>) -> Infallible {
        let machine = peer::machine_id();
        let is_alone = || {
            let state = self.directory.lock();
            workers
                .iter()
                .all(|it| state.workers.contains_key(it.as_str()))
                && state.workers.values().all(|it| it.machine == machine)
        };
        while matches!(self.job.phase, Phase::Storing(_)) && !is_url(&self.folder) {
            if is_alone() && !self.expects_workers().await {
                let command = Command::EndBeforeStoring {
                    job: self.job.spec.name.clone(),
                    generation: self.job.generation,
                };
                if self.driver.apply(None, None, command).await.is_ok() {
                    break;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Whether some workers may be about to connect to a new leader.
    async fn expects_workers(&self) -> bool {
        if !self.directory.lock().is_new() {
            return false;
        }
        let read = self
            .driver
            .read_local(|it, _| Vec::from_iter(it.state().nodes.keys().cloned()));
        let registered = read.await.unwrap_or_default();
        let state = self.directory.lock();
        registered
            .iter()
            .any(|it| !state.workers.contains_key(it.as_str()))
    }

    async fn store_on(&self, worker: &WorkerName) -> StoredOutputs {
        let attempts = async {
            loop {
                match self.request(worker.as_str()).await {
                    Err(status) if status.code() == Code::NotFound => {}
                    result => return result.map_err(|status| status.message().to_owned()),
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let reply = tokio::select! {
            reply = attempts => reply,
            () = self.until_offline(worker) => Err("the worker went offline".to_owned()),
            () = tokio::time::sleep(REPLY_TIMEOUT) => Err("the worker did not reply".to_owned()),
        };
        let reply = reply.unwrap_or_else(|problem| v1::StoredOutputs {
            problem,
            ..v1::StoredOutputs::default()
        });
        StoredOutputs {
            worker: worker.to_string(),
            folder: self.folder.clone(),
            ..StoredOutputs::from(reply)
        }
    }

    async fn until_offline(&self, worker: &WorkerName) {
        let name = worker.clone();
        let silence_ms = self.driver.read_local(move |it, _| it.silence_ms(&name));
        let silence = Duration::from_millis(silence_ms.await.unwrap_or_default());
        let mut deadline = Instant::now() + RECONNECT_TIMEOUT.saturating_sub(silence);
        loop {
            let name = worker.clone();
            let is_online = self.driver.read_local(move |it, _| it.is_online(&name));
            let is_online = is_online.await.unwrap_or_default();
            // A worker that is shutting down sends no heartbeats.
            if (self.directory.lock().workers.get(worker.as_str()))
                .is_some_and(|it| is_online || it.is_leaving)
            {
                deadline = Instant::now() + RECONNECT_TIMEOUT;
            } else if Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends one order. Returns `NotFound` if the worker has no stream, or loses it.
    async fn request(&self, worker: &str) -> Result<v1::StoredOutputs, Status> {
        let owner = self.job.spec.owner.clone();
        let read =
            move |it: &Coordinator, _| (available_workers(it, &owner), it.temporary_workers());
        let (available, temporary) = self.driver.read_local(read).await?;
        let plan = self.plan(worker, &available, &temporary)?;
        let has_destination =
            is_url(&self.folder) || plan.has_remote_coordinators || !plan.peers.is_empty();
        if !has_destination && self.expects_workers().await {
            return Err(Status::not_found("no second machine has connected yet"));
        }
        // The holders of a file are recorded by its name, so equal archives need different names.
        let worker_hash = blake3::hash(worker.as_bytes()).to_hex();
        let generation = self.job.last_ended_generation().0;
        let mut store = v1::StoreOutputs {
            prefix: format!("{OUTPUTS_PREFIX}g{generation}-{}", &worker_hash[..8]),
            includes_project_copy: temporary.contains(worker),
            ..v1::StoreOutputs::default()
        };
        if is_url(&self.folder) {
            store.bucket.clone_from(&self.folder);
            store.secrets.clone_from(&self.job.secrets.sealed);
        } else {
            store.plan = Some(plan);
        }
        send(
            &self.directory,
            worker,
            order(&self.job, &self.folder, store),
        )
        .await
    }

    /// Chooses the machines that may take the second copy from `worker`.
    fn plan(
        &self,
        worker: &str,
        available: &[String],
        temporary: &BTreeSet<String>,
    ) -> Result<v1::CheckpointPlan, Status> {
        let state = self.directory.lock();
        let source = state.workers.get(worker);
        let source = source.ok_or_else(|| Status::not_found("the worker is not connected"))?;
        if !source.stores_outputs {
            return Err(Status::unimplemented(
                "the worker runs an earlier release; upgrade it",
            ));
        }
        let holder = |name: &str, machine: &str| Holder {
            name: name.to_owned(),
            machine: machine.to_owned(),
            accepts_copies: true,
            is_temporary: temporary.contains(name),
            ..Holder::default()
        };
        let machine = peer::machine_id();
        let mut holders = vec![holder(COORDINATORS, &machine)];
        for name in available {
            let other = state.workers.get(name);
            let other = other.filter(|it| it.stores_outputs && !it.is_leaving);
            holders.extend(other.map(|it| holder(name, &it.machine)));
        }
        let own = holder(worker, &source.machine);
        let folder = names::manifest_folder(&self.folder);
        let existing = [&own];
        let peers = copies::destinations(&existing, &holders).take(NUM_PEERS);
        let peers = peers.map_while(|peer| state.workers.get(&peer.name));
        let peers = peers.map(|peer| peer.as_peer(&folder)).collect();
        Ok(v1::CheckpointPlan {
            job: self.job.spec.name.to_string(),
            folder,
            peers,
            has_remote_coordinators: !holders[0].shares_fate_with(&own),
            ..v1::CheckpointPlan::default()
        })
    }
}

/// Returns the online workers that may be given a user's files, sorted by name.
fn available_workers(coordinator: &Coordinator, owner: &str) -> Vec<String> {
    let state = coordinator.state();
    let online = coordinator.online_workers();
    let nodes = state.nodes.iter().filter(|(name, node)| {
        online.contains(name.as_str())
            && node.accepts_jobs_of(owner)
            && !state.draining.contains(*name)
    });
    nodes.map(|(name, _)| name.to_string()).collect()
}
