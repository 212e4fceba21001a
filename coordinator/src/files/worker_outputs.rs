//! Has one worker store a job's outputs, and records the result.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::command::Command;
use muster_cluster::copies::{self, COORDINATORS, Holder};
use muster_cluster::ids::{Generation, WorkerName};
use muster_cluster::job::is_url;
use muster_cluster::state::{
    Job, OUTPUTS_PREFIX, Phase, StoredOutputs, WorkerOutputs, generation_of_archive,
};
use muster_coordinator_core::{Coordinator, Reach};
use muster_filestore::space::Margin;
use muster_filestore::{names, peer};
use muster_proto::v1;
use tonic::{Code, Status};

use super::directory::Directory;
use super::mirror::Mirror;
use super::outputs::{POLL_INTERVAL, RECONNECT_TIMEOUT, order, send};
use crate::driver_handle::Handle;
use crate::logs::Logs;
use crate::system::wall_ms;

/// The number of workers that may be tried for the second copy.
const NUM_PEERS: usize = 3;

/// The number of retired archives that each order deletes from a bucket.
const NUM_RETIRED: usize = 4;

/// The number of abandoned archives that one record retires.
const MAX_ABANDONED: usize = 64;

/// The storing of a job's outputs.
#[derive(Clone)]
pub(super) struct Task {
    pub(super) driver: Handle,
    pub(super) directory: Directory,
    pub(super) mirror: Mirror,
    pub(super) job: Arc<Job>,
    /// The job's checkpoint folder.
    pub(super) folder: String,
}

impl Task {
    /// Stores the outputs that `worker` has after the world `generation`.
    pub(super) async fn run(
        &self,
        worker: &WorkerName,
        generation: Generation,
        logs: &Logs,
    ) -> Result<(), Status> {
        // A job on spot machines loses workers as a matter of course.
        let is_suspended = self.job.spec.is_script() && !self.job.has_world();
        let last =
            (self.job.ledger.last()).filter(|_| is_suspended || self.job.is_storing_outputs());
        let mut last = last.iter().flat_map(|world| &world.ranks);
        let is_required = last.any(|rank| rank.location.worker == *worker);
        let mut reply = v1::StoreOutputsReply::default();
        if is_required || self.is_reachable(worker).await? {
            reply = tokio::select! {
                reply = self.store_on(worker, generation) => reply,
                never = self.end_job_if_alone() => match never {},
            };
        }
        let stored = StoredOutputs {
            worker: worker.to_string(),
            folder: self.folder.clone(),
            file: reply.file.map(Into::into),
            problem: reply.problem,
            directory_id: reply.directory_id,
            skipped: reply.skipped,
            program_folder: reply.program_folder,
            parts: reply.parts.into_iter().map(Into::into).collect(),
            last_world: reply.last_world.map(Generation),
            superseded: None,
            num_files: reply.num_files,
            // The reply comes from a process of the job's account.
            largest_files: StoredOutputs::largest(reply.largest_files),
        };
        self.log_problem(&stored, logs).await;
        let absorbed = reply.absorbed.into_iter();
        let absorbed = BTreeMap::from_iter(absorbed.map(|(id, world)| (id, Generation(world))));
        self.record(WorkerOutputs {
            generation,
            reused: reply.reused,
            superseded: self.job.superseded_outputs(&stored, &absorbed),
            abandoned: self.abandoned_files(&stored, generation),
            stored: Some(stored),
        })
        .await
    }

    pub(super) async fn record(&self, record: WorkerOutputs) -> Result<(), Status> {
        let command = Command::RecordWorkerOutputs {
            job: self.job.spec.name.clone(),
            record: Box::new(record),
        };
        self.driver.apply(None, None, command).await?;
        let folders = self.job.outputs.stored.iter().map(|it| &it.folder);
        let folders = folders.chain([&self.folder]);
        let folders = folders.map(|it| names::manifest_folder(it));
        self.directory.lock().unsettled.extend(folders);
        self.directory.changed.notify_one();
        Ok(())
    }

    /// Returns the unlisted archives that a worker has made itself, and that its `new` one replaces.
    fn abandoned_files(&self, new: &StoredOutputs, generation: Generation) -> Vec<String> {
        let state = self.directory.lock();
        let is_complete = new.file.is_some() && !new.is_incomplete();
        let worker = state.workers.get(&new.worker).filter(|_| is_complete);
        let files = worker.and_then(|it| it.files.get(&names::manifest_folder(&self.folder)));
        let listed = BTreeSet::from_iter(
            self.job
                .outputs
                .files()
                .chain(new.files())
                .map(|it| &it.name),
        );
        let is_own = |name: &&String| {
            let made = generation_of_archive(name).filter(|it| *it <= generation);
            made.is_some_and(|it| name.starts_with(&prefix(&new.worker, it)))
        };
        let own = files.into_iter().flatten().filter(is_own);
        own.filter(|it| !listed.contains(it))
            .take(MAX_ABANDONED)
            .cloned()
            .collect()
    }

    async fn log_problem(&self, stored: &StoredOutputs, logs: &Logs) {
        let is_repeated =
            |it: &StoredOutputs| it.worker == stored.worker && it.problem == stored.problem;
        if stored.problem.is_empty() || self.job.failed_outputs().any(is_repeated) {
            return;
        }
        let job = &self.job;
        let worker = &stored.worker;
        let text = format!("not all outputs on {worker} are stored: {}", stored.problem);
        let text = text.replace(char::is_control, " ");
        tracing::warn!(job = job.spec.name.as_str(), "{text}");
        let key = v1::RankKey {
            job: job.spec.name.to_string(),
            generation: job.generation.0,
            ..v1::RankKey::default()
        };
        let line = v1::LogLine {
            key: Some(key),
            time: wall_ms() as f64 / 1e3,
            text,
            ..v1::LogLine::default()
        };
        logs.append(&[line]).await;
    }

    /// Whether a worker can be asked for its outputs. Waits while that is unclear: the worker may be
    /// about to announce its shutdown, to send a late heartbeat, or to connect to a new leader.
    async fn is_reachable(&self, worker: &WorkerName) -> Result<bool, Status> {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            let name = worker.clone();
            let read = move |it: &Coordinator, _| {
                (it.view().is_online(&name), it.view().silence_ms(&name))
            };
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
    async fn end_job_if_alone(&self) -> Infallible {
        let workers = self.job.workers_with_due_outputs();
        let machine = peer::machine_id();
        let is_alone = || {
            let state = self.directory.lock();
            let last = self.job.ledger.last().into_iter().flat_map(|it| &it.ranks);
            let mut last = last
                .map(|it| &it.location.worker)
                .filter(|it| workers.contains(it));
            last.all(|it| state.workers.contains_key(it.as_str()))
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

    /// Waits for as long as the worker is connected. The worker gives up if it makes no progress.
    async fn store_on(&self, worker: &WorkerName, generation: Generation) -> v1::StoreOutputsReply {
        let attempts = async {
            loop {
                match self.request(worker.as_str(), generation).await {
                    Err(status) if status.code() == Code::NotFound => {}
                    result => return result.map_err(|status| status.message().to_owned()),
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let reply = tokio::select! {
            reply = attempts => reply,
            () = self.until_offline(worker) => Err("the worker went offline".to_owned()),
        };
        reply.unwrap_or_else(|problem| v1::StoreOutputsReply {
            problem,
            ..v1::StoreOutputsReply::default()
        })
    }

    async fn until_offline(&self, worker: &WorkerName) {
        let name = worker.clone();
        let silence_ms = self
            .driver
            .read_local(move |it, _| it.view().silence_ms(&name));
        let silence = Duration::from_millis(silence_ms.await.unwrap_or_default());
        let mut deadline = Instant::now() + RECONNECT_TIMEOUT.saturating_sub(silence);
        loop {
            let name = worker.clone();
            let is_online = self
                .driver
                .read_local(move |it, _| it.view().is_online(&name));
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
    async fn request(
        &self,
        worker: &str,
        generation: Generation,
    ) -> Result<v1::StoreOutputsReply, Status> {
        let job = Arc::clone(&self.job);
        let folder = self.folder.clone();
        let read = move |it: &Coordinator, _| {
            let available = available_workers(it, &job.spec.owner);
            (
                available,
                it.replicated().temporary_workers(),
                stored_parts(it, &job, &folder),
            )
        };
        let (available, temporary, stored_parts) = self.driver.read_local(read).await?;
        let plan = self.plan(worker, &available, &temporary)?;
        let has_destination =
            is_url(&self.folder) || plan.has_remote_coordinators || !plan.peers.is_empty();
        if !has_destination && self.expects_workers().await {
            return Err(Status::not_found("no second machine has connected yet"));
        }
        let mut store = v1::StoreOutputs {
            prefix: self.unused_prefix(worker, generation),
            includes_project_copy: temporary.contains(worker),
            takes_parts: true,
            stored_parts,
            ..v1::StoreOutputs::default()
        };
        if is_url(&self.folder) {
            store.bucket.clone_from(&self.folder);
            store.secrets.clone_from(&self.job.secrets.sealed);
            store.retired = self.retired_files();
        } else {
            store.plan = Some(plan);
            store.coordinator_room_bytes = Some(self.mirror.store.room(Margin::CoordinatorOutputs));
        }
        let order = order(&self.job, &self.folder, store);
        send(&self.directory, worker, order).await
    }

    /// Returns the prefix for new archives. It differs from that of a failed attempt, whose files are
    /// being deleted.
    fn unused_prefix(&self, worker: &str, generation: Generation) -> String {
        let prefix = prefix(worker, generation);
        let mut retired = self
            .job
            .outputs
            .replaced
            .iter()
            .flat_map(StoredOutputs::files);
        if retired.any(|it| it.name.starts_with(&prefix)) {
            return format!("{prefix}-{:x}", wall_ms());
        }
        prefix
    }

    /// Returns the names of the files in the job's folder that were retired last.
    fn retired_files(&self) -> Vec<String> {
        let outputs = &self.job.outputs;
        let kept = BTreeSet::from_iter(outputs.files().map(|it| &it.name));
        let retired = outputs.replaced.iter().rev().take(NUM_RETIRED);
        let files = retired
            .filter(|it| it.folder == self.folder)
            .flat_map(StoredOutputs::files);
        let names = files.map(|it| &it.name).filter(|it| !kept.contains(it));
        names.cloned().collect()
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
            let other = other.filter(|it| !it.is_leaving);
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

/// Returns the start of the names of a worker's archives after a world. The holders of a file are
/// recorded by its name, so equal archives need different names.
fn prefix(worker: &str, generation: Generation) -> String {
    let worker_hash = blake3::hash(worker.as_bytes()).to_hex();
    format!("{OUTPUTS_PREFIX}g{}-{}", generation.0, &worker_hash[..8])
}

/// Returns the online workers that may be given a user's files, sorted by name.
fn available_workers(coordinator: &Coordinator, owner: &str) -> Vec<String> {
    let state = coordinator.state();
    let online = coordinator.view().online_workers();
    let nodes = state.nodes.iter().filter(|(name, node)| {
        online.contains(name.as_str())
            && node.accepts_jobs_of(owner)
            && !state.draining.contains(*name)
    });
    nodes.map(|(name, _)| name.to_string()).collect()
}

/// Returns the names and sizes of the parts in a job's folder that can be fetched.
fn stored_parts(coordinator: &Coordinator, job: &Job, folder: &str) -> Vec<v1::FileRef> {
    let entries = job.outputs.stored.iter().filter(|it| it.folder == folder);
    let parts = entries.flat_map(|it| &it.parts);
    let parts = parts.filter(|it| coordinator.view().reach(it) == Reach::Now);
    let sizes = BTreeMap::from_iter(parts.map(|it| (&it.name, it.bytes)));
    let parts = sizes.into_iter().map(|(name, bytes)| v1::FileRef {
        name: name.clone(),
        bytes,
        ..v1::FileRef::default()
    });
    parts.collect()
}
