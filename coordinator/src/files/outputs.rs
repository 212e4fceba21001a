//! The leader's task that has workers store the outputs of programs. Each worker does so as soon as
//! its own are due. The replicated state and the workers' reports show that, so a new leader starts
//! the storing again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use muster_cluster::ids::{Generation, JobName, WorkerName};
use muster_cluster::job::keys;
use muster_cluster::state::{Job, WorkerOutputs};
use muster_coordinator_core::{Coordinator, DueOutputs};
use muster_filestore::chunks;
use muster_proto::v1;
use prost::Message as _;
use tokio::task::JoinSet;
use tonic::Status;
use v1::holder_order::Order;

use super::directory::Directory;
use super::mirror::Mirror;
use super::worker_outputs::Task;
use crate::access::{Gate, Principal, secrets};
use crate::driver_handle::Handle;
use crate::logs::Logs;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time for which a worker may be offline. It may be restarting, or the leader may be new.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which a worker tries again to store the files that a script is waiting for.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The size limit of a worker's reply, which becomes part of a log entry.
const MAX_REPLY_BYTES: u64 = 32 << 10;

/// The number of one user's jobs whose outputs are stored at once. A stalled bucket therefore
/// does not delay other users.
const MAX_JOBS_PER_USER: usize = 16;

/// A job, and the worker that is storing its outputs. `None` stands for the record of the job's end.
type Key = (JobName, Option<WorkerName>);

/// Runs until the future is dropped.
pub(super) async fn run(driver: Handle, directory: Directory, mirror: Mirror, logs: Logs) {
    let mut tasks = JoinSet::<Key>::new();
    // The owner of each job.
    let mut started = BTreeMap::<Key, String>::new();
    let mut retried_at = Instant::now();
    loop {
        tokio::select! {
            () = driver.outputs_due.notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            Some(Ok(key)) = tasks.join_next() => drop(started.remove(&key)),
        }
        let leadership = driver.leadership().borrow().clone();
        if !leadership.is_leader {
            continue;
        }
        let busy = started.clone();
        let leaving = leaving_workers(&directory);
        let retries = retried_at.elapsed() >= RETRY_INTERVAL;
        if retries {
            retried_at = Instant::now();
        }
        let due = driver.read_local(move |it, _| next_jobs(it, &leaving, &busy, retries));
        for (DueOutputs { job, workers }, folder) in due.await.unwrap_or_default() {
            let mut workers = Vec::from_iter(workers.into_iter().map(|it| (Some(it.0), it.1)));
            if workers.is_empty() {
                workers.push((None, job.generation));
            }
            let task = Task {
                driver: driver.clone(),
                directory: directory.clone(),
                mirror: mirror.clone(),
                job,
                folder,
            };
            for (worker, generation) in workers {
                let spec = &task.job.spec;
                let key = (spec.name.clone(), worker);
                if started.insert(key.clone(), spec.owner.clone()).is_none() {
                    let epoch = leadership.epoch;
                    tasks.spawn(store(task.clone(), key, generation, epoch, logs.clone()));
                }
            }
        }
    }
}

async fn store(task: Task, key: Key, generation: Generation, epoch: u64, logs: Logs) -> Key {
    let stored = async {
        let Some(worker) = &key.1 else {
            let record = WorkerOutputs {
                generation,
                ..WorkerOutputs::default()
            };
            return task.record(record).await;
        };
        Box::pin(task.run(worker, generation, &logs)).await
    };
    let result = tokio::select! {
        biased;
        status = task.driver.leadership_lost(epoch) => Err(status),
        result = stored => result,
    };
    if let Err(status) = result {
        tracing::debug!(
            "cannot record the outputs of {}: {}",
            key.0,
            status.message()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    key
}

/// Returns the outputs to store now, each with its job's folder.
fn next_jobs(
    coordinator: &Coordinator,
    leaving: &BTreeSet<String>,
    busy: &BTreeMap<Key, String>,
    retries: bool,
) -> Vec<(DueOutputs, String)> {
    let mut jobs = BTreeMap::<String, BTreeSet<JobName>>::new();
    for ((job, _), owner) in busy {
        jobs.entry(owner.clone()).or_default().insert(job.clone());
    }
    let mut next = Vec::new();
    let mut all = coordinator
        .view()
        .due_outputs(&drained_workers(coordinator), leaving);
    if retries {
        all.extend(coordinator.view().failed_outputs());
    }
    for due in all {
        let spec = &due.job.spec;
        let own = jobs.entry(spec.owner.clone()).or_default();
        let is_urgent = due.workers.keys().any(|it| leaving.contains(it.as_str()));
        if is_urgent || own.len() < MAX_JOBS_PER_USER || own.contains(&spec.name) {
            own.insert(spec.name.clone());
            let folder = coordinator.replicated().outputs_folder(&due.job);
            next.push((due, folder));
        }
    }
    next
}

/// Returns the workers that are shutting down. Their processes have exited.
fn leaving_workers(directory: &Directory) -> BTreeSet<String> {
    let state = directory.lock();
    let leaving = state.workers.iter().filter(|(_, it)| it.is_leaving);
    leaving.map(|(name, _)| name.clone()).collect()
}

/// Returns the online workers that an operator has drained, and may therefore destroy.
pub(super) fn drained_workers(coordinator: &Coordinator) -> BTreeSet<String> {
    let state = coordinator.state();
    let drained = state.draining.iter().filter(|worker| {
        !state.auto_drains.contains_key(*worker) && coordinator.view().is_online(worker)
    });
    drained.map(ToString::to_string).collect()
}

/// Returns the order to store a job's outputs. `folder` is the job's checkpoint folder.
pub(super) fn order(job: &Job, folder: &str, store: v1::StoreOutputs) -> v1::SendFile {
    let (_, suffix) = folder.rsplit_once('-').unwrap_or_default();
    v1::SendFile {
        job: job.spec.name.to_string(),
        owner: job.spec.owner.clone(),
        folder_suffix: suffix.to_owned(),
        program_folder: (job
            .spec
            .table()
            .get(keys::program::FOLDER)
            .unwrap_or_default())
        .to_owned(),
        store: Some(store),
        ..v1::SendFile::default()
    }
}

/// Sends such an order. Returns `NotFound` if the worker has no stream, or loses it.
pub(super) async fn send(
    directory: &Directory,
    worker: &str,
    order: v1::SendFile,
) -> Result<v1::StoreOutputsReply, Status> {
    let content = directory.request(worker, order).await?;
    let reply = chunks::receive(content, Vec::<u8>::new(), MAX_REPLY_BYTES).await?;
    v1::StoreOutputsReply::decode(&reply[..]).map_err(|error| Status::internal(error.to_string()))
}

/// Returns the workers that are shutting down, and have no outputs left to store.
pub(super) async fn free_to_leave(
    driver: &Handle,
    directory: &Directory,
) -> Result<BTreeSet<String>, Status> {
    let mut leaving = leaving_workers(directory);
    if leaving.is_empty() {
        return Ok(leaving);
    }
    let read = driver.read_local(move |coordinator, _| {
        for due in coordinator
            .view()
            .due_outputs(&drained_workers(coordinator), &leaving)
        {
            for worker in due.workers.keys() {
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
