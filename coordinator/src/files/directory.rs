//! The leader's view of the files on the workers. It is rebuilt from their streams after a leader
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_cluster::ids::JobName;
use muster_cluster::state::Manifest;
use muster_filestore::{chunks, names, peer};
use muster_proto::v1;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;
use v1::holder_order::Order;
use v1::holder_report::Report;

/// The maximum number of workers to offer as the source of one file.
const MAX_SOURCES: usize = 4;

/// The time limit for a worker to start sending a file, which it verifies first.
const RELAY_TIMEOUT: Duration = Duration::from_secs(120);

/// The time that workers get to reconnect to a new leader before their absence matters.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

/// The time for which a holder without room for a job's outputs is not offered them again.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(15);

type Chunk = Result<v1::FileChunk, Status>;
type ChunkSender = mpsc::Sender<Chunk>;

/// The workers' files. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    state: Arc<Mutex<State>>,
    /// Notified after every report.
    pub(super) changed: Arc<Notify>,
    /// Notified when a worker was removed, or has connected without any checkpoint files.
    pub(super) may_have_lost: Arc<Notify>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) workers: BTreeMap<String, Worker>,
    /// The folders whose files may need to be copied or removed.
    pub(super) unsettled: BTreeSet<String>,
    /// The checkpoints that inspections have found to be newer than their job's record, each with
    /// the worker that reported them.
    pub(super) newer_checkpoints: BTreeMap<JobName, (String, v1::Found)>,
    /// The time at which the first of the current workers connected.
    since: Option<Instant>,
    /// The files that have appeared while their worker was connected, by worker and folder. A disk
    /// is not rolled back under a running process, so the log has every commit of these files.
    arrivals: BTreeMap<(String, String), BTreeSet<String>>,
    transfers: BTreeMap<Vec<u8>, ChunkSender>,
    /// Set if the latest copy from a worker to the coordinators has failed.
    pub(super) upload_failure: Option<UploadFailure>,
    /// The time at which a holder had no room for a job's outputs, by folder and holder.
    refusals: BTreeMap<(String, String), Instant>,
}

/// A failed copy from a worker to the coordinators.
#[derive(Debug)]
pub(super) struct UploadFailure {
    pub(super) reason: String,
    pub(super) at: Instant,
    /// Whether the previous attempt failed too.
    pub(super) is_repeated: bool,
}

impl UploadFailure {
    /// Whether the leader may still be retrying the same copy.
    pub(super) fn is_recent(&self) -> bool {
        self.at.elapsed() < Duration::from_secs(30)
    }
}

/// A worker with an open stream.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) machine: String,
    /// The names of its files, by folder.
    pub(super) files: BTreeMap<String, BTreeSet<String>>,
    /// The number of its checkpoint files that no job lists or has retired, by folder.
    pub(super) num_unknown_files: BTreeMap<String, u64>,
    /// The checkpoint folders of its ranks, by job.
    pub(super) probes: BTreeMap<String, v1::FolderProbe>,
    /// The plan that it was last sent, by job.
    pub(super) plans: BTreeMap<String, v1::CheckpointPlan>,
    /// The files that it was ordered to fetch, by folder and name.
    pub(super) fetching: BTreeSet<(String, String)>,
    /// The time at which it last failed to fetch one.
    pub(super) failed_at: Option<Instant>,
    pub(super) is_leaving: bool,
    name: String,
    address: String,
    secret: peer::Secret,
    /// The receivers of its answers to `JobFilesOrder`, by id.
    waiting: BTreeMap<u64, oneshot::Sender<Vec<v1::JobFilesResult>>>,
    next_order: u64,
    orders: mpsc::UnboundedSender<Order>,
}

impl Worker {
    pub(super) fn send(&self, order: Order) {
        // A closed stream removes the worker.
        let _ = self.orders.send(order);
    }

    /// Returns the address and credentials with which another worker can use one folder.
    pub(super) fn as_peer(&self, folder: &str) -> v1::FilePeer {
        v1::FilePeer {
            worker: self.name.clone(),
            address: self.address.clone(),
            token: peer::token(&self.secret).to_vec(),
            ticket: peer::ticket(&self.secret, folder).as_bytes().to_vec(),
        }
    }

    pub(super) fn has(&self, key: &v1::FileKey) -> bool {
        let names = self.files.get(&key.folder);
        names.is_some_and(|names| names.contains(&key.name))
    }
}

impl State {
    /// Records that a holder has no room for the outputs in a folder.
    pub(super) fn record_refusal(&mut self, folder: &str, holder: &str) {
        self.refusals.retain(|_, at| at.elapsed() < REFUSAL_BACKOFF);
        let key = (folder.to_owned(), holder.to_owned());
        self.refusals.insert(key, Instant::now());
    }

    /// Returns the holders that have recently had no room for the outputs in a folder.
    pub(super) fn refusing_holders(&self, folder: &str) -> BTreeSet<String> {
        let refusals = self.refusals.range((folder.to_owned(), String::new())..);
        let refusals = refusals.take_while(|((it, _), _)| it == folder);
        let recent = refusals.filter(|(_, at)| at.elapsed() < REFUSAL_BACKOFF);
        recent.map(|((_, holder), _)| holder.clone()).collect()
    }

    /// Whether copies to the coordinators have been failing.
    pub(super) fn is_upload_failing(&self) -> bool {
        (self.upload_failure.as_ref()).is_some_and(UploadFailure::is_recent)
    }

    /// Whether this leader is so new that some workers may have yet to connect.
    pub(super) fn is_new(&self) -> bool {
        self.since.is_some_and(|it| it.elapsed() < RECONNECT_TIME)
    }

    /// Returns some of the workers that have a file. Each `reader` gets its own order. A worker that
    /// is shutting down is no longer `online`, but still serves its files.
    pub(super) fn sources(
        &self,
        key: &v1::FileKey,
        reader: &str,
        online: &BTreeSet<String>,
    ) -> Vec<v1::FilePeer> {
        let is_source = |it: &&Worker| {
            it.has(key) && it.name != reader && (it.is_leaving || online.contains(&it.name))
        };
        let mut sources: Vec<&Worker> = self.workers.values().filter(is_source).collect();
        sources.sort_by_cached_key(|source| {
            *blake3::hash(format!("{reader}/{}", source.name).as_bytes()).as_bytes()
        });
        let sources = sources.into_iter().take(MAX_SOURCES);
        sources.map(|source| source.as_peer(&key.folder)).collect()
    }

    /// Returns the files in a worker's folder whose arrival this process has observed.
    pub(super) fn arrivals(&self, worker: &str, folder: &str) -> BTreeSet<String> {
        let key = (worker.to_owned(), folder.to_owned());
        self.arrivals.get(&key).cloned().unwrap_or_default()
    }

    /// Returns the workers that have reported a checkpoint folder, by job.
    pub(super) fn probed_jobs(&self) -> BTreeMap<String, Vec<String>> {
        let mut jobs: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, worker) in &self.workers {
            for job in worker.probes.keys() {
                jobs.entry(job.clone()).or_default().push(name.clone());
            }
        }
        jobs
    }

    /// Marks the folders in which a worker still has a file of these checkpoints.
    pub(super) fn unsettle_files_of(&mut self, manifests: &[Manifest]) {
        for manifest in manifests {
            let folder = names::manifest_folder(&manifest.folder);
            let mut listings = self.workers.values().filter_map(|it| it.files.get(&folder));
            if listings.any(|names| manifest.files.iter().any(|it| names.contains(&it.name))) {
                self.unsettled.insert(folder);
            }
        }
    }

    /// Marks a worker's folders, because it has arrived or left.
    pub(super) fn unsettle(&mut self, worker: &str) {
        let files = self.workers.get(worker).map(|worker| &worker.files);
        self.unsettled
            .extend(files.into_iter().flat_map(BTreeMap::keys).cloned());
    }
}

/// A worker's entry in the directory. Dropping it removes the worker.
pub(super) struct Registration {
    directory: Directory,
    name: String,
    orders: mpsc::UnboundedSender<Order>,
}

impl Directory {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a worker, in place of any earlier one with its name.
    pub(super) fn register(
        &self,
        hello: v1::HolderHello,
        orders: mpsc::UnboundedSender<Order>,
    ) -> Result<Registration, Status> {
        if !hello.lists_work_folders {
            return Err(Status::failed_precondition(
                "the worker is older than 0.6.0",
            ));
        }
        let secret = hello.secret.try_into();
        let secret =
            secret.map_err(|_| Status::invalid_argument("the secret has a wrong length"))?;
        let folders = hello.folders.into_iter();
        let files = folders.map(|listing| (listing.folder, listing.names.into_iter().collect()));
        let worker = Worker {
            machine: hello.machine,
            files: files.collect(),
            num_unknown_files: BTreeMap::new(),
            probes: BTreeMap::new(),
            plans: BTreeMap::new(),
            fetching: BTreeSet::new(),
            failed_at: None,
            is_leaving: false,
            name: hello.worker.clone(),
            address: hello.address,
            waiting: BTreeMap::new(),
            next_order: 0,
            secret,
            orders: orders.clone(),
        };
        if worker.files.keys().all(|it| names::is_inputs_folder(it)) {
            // This may be a new machine with the name of a lost one.
            self.may_have_lost.notify_one();
        }
        let mut state = self.lock();
        state.since.get_or_insert_with(Instant::now);
        state.unsettle(&hello.worker);
        state.workers.insert(hello.worker.clone(), worker);
        state.unsettle(&hello.worker);
        self.changed.notify_one();
        Ok(Registration {
            directory: self.clone(),
            name: hello.worker,
            orders,
        })
    }

    /// Asks a worker to send one of its stored files, and returns the stream.
    pub(super) async fn request_file(
        &self,
        worker: &str,
        key: &v1::FileKey,
    ) -> Result<impl Stream<Item = Chunk> + Unpin + use<>, Status> {
        let order = v1::SendFile {
            key: Some(key.clone()),
            ..v1::SendFile::default()
        };
        self.request(worker, order).await
    }

    /// Asks a worker to send a file or a job's outputs, and returns the stream.
    pub(super) async fn request(
        &self,
        worker: &str,
        order: v1::SendFile,
    ) -> Result<impl Stream<Item = Chunk> + Unpin + use<>, Status> {
        // The caller limits the time for storing outputs.
        let is_timed = order.store.is_none();
        let transfer = muster_security::random::<16>();
        let transfer = transfer.map_err(|error| Status::internal(error.to_string()))?;
        let (sender, mut receiver) = mpsc::channel(chunks::QUEUED_CHUNKS);
        let offline = || Status::not_found(format!("worker {worker} is not connected"));
        let orders = {
            let mut state = self.lock();
            state.transfers.retain(|_, sender| !sender.is_closed());
            state.transfers.insert(transfer.to_vec(), sender);
            let worker = state.workers.get(worker).ok_or_else(offline)?;
            let transfer = transfer.to_vec();
            worker.send(Order::Send(v1::SendFile { transfer, ..order }));
            worker.orders.clone()
        };
        let first = tokio::select! {
            first = receiver.recv() => first,
            () = orders.closed() => None,
            () = tokio::time::sleep(RELAY_TIMEOUT), if is_timed => None,
        };
        let first = first.ok_or_else(offline)??;
        if !first.error.is_empty() {
            return Err(Status::aborted(format!("{worker}: {}", first.error)));
        }
        Ok(tokio_stream::once(Ok(first)).chain(ReceiverStream::new(receiver)))
    }

    /// Has a worker measure or delete the files of jobs, and returns one result for each.
    pub(super) async fn order_job_files(
        &self,
        worker: &str,
        action: v1::JobFilesAction,
        jobs: Vec<v1::JobFiles>,
        used_folders: Vec<v1::UsedFolder>,
    ) -> Result<Vec<v1::JobFilesResult>, Status> {
        let offline = || Status::unavailable(format!("worker {worker} is not connected"));
        let (sender, receiver) = oneshot::channel();
        let num_jobs = jobs.len();
        {
            let mut state = self.lock();
            let known = state.workers.get_mut(worker).ok_or_else(offline)?;
            let id = known.next_order;
            let action = i32::from(action);
            known.next_order += 1;
            known.waiting.insert(id, sender);
            known.send(Order::JobFiles(v1::JobFilesOrder {
                id,
                jobs,
                action,
                used_folders,
            }));
        }
        let results = receiver.await.ok().filter(|it| it.len() == num_jobs);
        results.ok_or_else(offline)
    }

    /// Returns the destination of a transfer that a worker was asked for.
    pub(super) fn take_transfer(&self, transfer: &[u8]) -> Option<ChunkSender> {
        self.lock().transfers.remove(transfer)
    }
}

impl Registration {
    /// Records a report. Returns `false` if another stream has replaced this one.
    pub(super) fn record(&self, report: Report) -> bool {
        let state = &mut *self.directory.lock();
        let worker = state.workers.get_mut(&self.name);
        let Some(worker) = worker.filter(|worker| worker.orders.same_channel(&self.orders)) else {
            return false;
        };
        match report {
            Report::Listing(v1::FolderListing { folder, names }) => {
                let names: BTreeSet<String> = names.into_iter().collect();
                let is_fetched =
                    |(it, name): &(String, String)| *it == folder && names.contains(name);
                worker.fetching.retain(|file| !is_fetched(file));
                state.unsettled.insert(folder.clone());
                let earlier = worker.files.remove(&folder).unwrap_or_default();
                let key = (self.name.clone(), folder.clone());
                if names.is_empty() {
                    worker.num_unknown_files.remove(&folder);
                    state.arrivals.remove(&key);
                } else {
                    let arrivals = state.arrivals.entry(key).or_default();
                    arrivals.retain(|name| names.contains(name));
                    arrivals.extend(names.difference(&earlier).cloned());
                    worker.files.insert(folder, names);
                }
            }
            Report::Probe(probe) => {
                worker.plans.remove(&probe.job);
                worker.probes.insert(probe.job.clone(), probe);
            }
            Report::FetchFailed(failure) => {
                let v1::FileKey { folder, name } = failure.key.unwrap_or_default();
                let reason = failure.reason;
                worker.fetching.remove(&(folder.clone(), name.clone()));
                if failure.is_refused {
                    state.record_refusal(&folder, &self.name);
                } else {
                    tracing::warn!(worker = self.name, "cannot copy {name:?}: {reason:?}");
                    worker.failed_at = Some(Instant::now());
                }
                state.unsettled.insert(folder);
            }
            Report::JobFiles(v1::JobFilesReport { id, results }) => {
                // The caller may have stopped waiting.
                let _ = worker.waiting.remove(&id).map(|it| it.send(results));
            }
            Report::Leaving(_) => {
                worker.is_leaving = true;
                state.unsettle(&self.name);
            }
            Report::Hello(_) => {}
        }
        self.directory.changed.notify_one();
        true
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.directory.lock();
        let worker = state.workers.get(&self.name);
        if worker.is_some_and(|worker| worker.orders.same_channel(&self.orders)) {
            state.unsettle(&self.name);
            state.workers.remove(&self.name);
            state.since = state.since.filter(|_| !state.workers.is_empty());
            self.directory.changed.notify_one();
        }
    }
}
