//! Fetches files into the worker's store, and gives new checkpoint files their second copy. Other
//! workers are tried first, and the coordinators last.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use muster_cluster::copies::COORDINATORS;
use muster_filestore::{FileStore, chunks, names, on_thread};
use muster_proto::v1;
use muster_storage::is_out_of_space;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status};

use super::leader::{Client, Leader};
use super::peers;
use super::unstored::Unstored;

/// The time for which a transfer waits for a leader.
const PATIENCE: Duration = Duration::from_secs(5);

/// The time for which files are not fetched from a peer that could not be reached. Each of a
/// checkpoint's many files would otherwise wait for the connection to time out.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(30);

/// The size above which the longest unused inputs are evicted. The newest one always stays.
const MAX_INPUT_BYTES: u64 = 4 << 30;

type FileLock = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub(super) struct Transfers {
    pub(super) worker: String,
    pub(super) store: FileStore,
    pub(super) unstored: Unstored,
    pub(super) leader: Leader,
    /// Has a token for each file that is being stored or sent.
    pub(super) outgoing: TaskTracker,
    /// The size limit of one job's stored outputs; 0 stores none.
    pub(super) max_output_bytes: u64,
    /// Lets concurrent requests for one file share one transfer, by file name.
    locks: Mutex<BTreeMap<String, Weak<FileLock>>>,
    /// The time at which a peer could not be reached, by address.
    unreachable: Mutex<BTreeMap<String, Instant>>,
}

impl Transfers {
    pub(super) fn new(
        worker: &str,
        store: FileStore,
        unstored: Unstored,
        leader: Leader,
        outgoing: TaskTracker,
        max_output_bytes: u64,
    ) -> Self {
        Self {
            worker: worker.to_owned(),
            store,
            unstored,
            leader,
            outgoing,
            max_output_bytes,
            locks: Mutex::default(),
            unreachable: Mutex::default(),
        }
    }

    fn request(&self, job: &str, name: &str) -> v1::FileRequest {
        v1::FileRequest {
            job: job.to_owned(),
            name: name.to_owned(),
            outputs_of: String::new(),
            fork_folder: None,
            worker: self.worker.clone(),
        }
    }

    /// Opens a stored file, if it is there and intact.
    pub(super) async fn read(&self, key: &v1::FileKey) -> io::Result<Option<(File, u64)>> {
        let store = self.store.clone();
        let key = key.clone();
        on_thread(move || store.read(&key)).await
    }

    pub(super) async fn locate(&self, job: &str, name: &str) -> io::Result<v1::FileLocation> {
        let locate = |mut client: Client| {
            let request = self.request(job, name);
            async move { Ok(client.locate(request).await?.into_inner()) }
        };
        let location = self.leader.call(PATIENCE, locate).await;
        location.map_err(|status| to_io(&status))
    }

    /// Opens a file of a job, after fetching it if necessary.
    pub(super) async fn fetch(
        &self,
        job: &str,
        location: &v1::FileLocation,
    ) -> io::Result<(File, u64)> {
        let key = location.key.clone().unwrap_or_default();
        let lock = self.lock_of(&key.name);
        let _guard = lock.lock().await;
        if let Some(found) = self.read(&key).await? {
            return Ok(found);
        }
        let mut fetched = self.fetch_once(job, &key, &location.peers).await;
        if fetched.as_ref().is_err_and(is_out_of_space) {
            self.evict_inputs(0, &key).await?;
            fetched = self.fetch_once(job, &key, &location.peers).await;
        }
        fetched.map_err(|error| self.explain(error))?;
        let found = self.read(&key).await?.ok_or(ErrorKind::NotFound)?;
        self.evict_inputs(MAX_INPUT_BYTES, &key).await?;
        Ok(found)
    }

    async fn fetch_once(
        &self,
        job: &str,
        key: &v1::FileKey,
        sources: &[v1::FilePeer],
    ) -> io::Result<()> {
        // The leader relays a file that only a skipped peer has.
        let is_reachable = |peer: &&v1::FilePeer| !self.unreachable().contains_key(&peer.address);
        for source in sources.iter().filter(is_reachable) {
            let peer = source.clone();
            let store = self.store.clone();
            let file = key.clone();
            match on_thread(move || peers::get(&peer, &store, &file)).await {
                Err(error) if !is_out_of_space(&error) => {
                    tracing::warn!("cannot fetch {} from {}: {error}", key.name, source.worker);
                    if matches!(
                        error.kind(),
                        ErrorKind::TimedOut | ErrorKind::HostUnreachable
                    ) {
                        self.unreachable()
                            .insert(source.address.clone(), Instant::now());
                    }
                }
                fetched => {
                    tracing::debug!("fetched {} from {}", key.name, source.worker);
                    return fetched;
                }
            }
        }
        let get = |mut client: Client| async move {
            let content = client.get(self.request(job, &key.name)).await?.into_inner();
            let incoming = self.store.begin(key).map_err(|it| chunks::to_status(&it))?;
            chunks::receive(content, incoming, u64::MAX).await
        };
        let incoming = self.leader.transfer(PATIENCE, get).await;
        let incoming = incoming.map_err(|status| to_io(&status))?;
        on_thread(|| incoming.finish()).await
    }

    /// Copies a stored checkpoint file to a second machine, and returns that holder's name. Returns
    /// `None` if the cluster has no second machine.
    pub(super) async fn add_copy(
        &self,
        plan: &v1::CheckpointPlan,
        key: &v1::FileKey,
    ) -> io::Result<Option<String>> {
        let mut failures = Vec::new();
        for destination in &plan.peers {
            let peer = destination.clone();
            let store = self.store.clone();
            let file = key.clone();
            match on_thread(move || peers::put(&peer, &store, &file)).await {
                Ok(()) => return Ok(Some(destination.worker.clone())),
                Err(error) => failures.push(format!("{}: {error}", destination.worker)),
            }
        }
        if plan.has_remote_coordinators {
            let put = |mut client: Client| async move {
                let found = self.read(key).await.map_err(|it| chunks::to_status(&it))?;
                let (file, bytes) = found.ok_or_else(|| Status::aborted("the file was removed"))?;
                let header = v1::FileChunk {
                    file: Some(self.request(&plan.job, &key.name)),
                    bytes,
                    ..v1::FileChunk::default()
                };
                let content = chunks::send(Some(header), tokio::fs::File::from_std(file));
                client.put(content).await
            };
            match self.leader.transfer(PATIENCE, put).await {
                Ok(_) => return Ok(Some(COORDINATORS.to_owned())),
                Err(status) => failures.push(format!("the coordinators: {}", status.message())),
            }
        }
        if failures.is_empty() {
            Ok(None)
        } else {
            Err(io::Error::other(failures.join("; ")))
        }
    }

    /// Removes the longest unused inputs other than `keep`, until they fit into `max_bytes`.
    async fn evict_inputs(&self, max_bytes: u64, keep: &v1::FileKey) -> io::Result<()> {
        let store = self.store.clone();
        let keep = keep.clone();
        on_thread(move || {
            let inputs = store.files(names::is_inputs_folder);
            let mut bytes: u64 = inputs.iter().map(|file| file.bytes).sum();
            for file in inputs.iter().filter(|file| file.key != keep) {
                if bytes > max_bytes {
                    store.remove(&file.key)?;
                    bytes -= file.bytes;
                }
            }
            Ok(())
        })
        .await
    }

    /// Adds the remedy to the error of a full disk.
    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        if !is_out_of_space(&error) {
            return error;
        }
        let message = format!(
            "the disk with the state folder of {} is full; free up space there, or start that \
             worker with another --state",
            self.worker
        );
        io::Error::new(error.kind(), message)
    }

    fn unreachable(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        let mut peers = self
            .unreachable
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        peers.retain(|_, since| since.elapsed() < UNREACHABLE_BACKOFF);
        peers
    }

    fn lock_of(&self, name: &str) -> Arc<FileLock> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

fn to_io(status: &Status) -> io::Error {
    let kind = match status.code() {
        Code::NotFound => ErrorKind::NotFound,
        Code::ResourceExhausted => ErrorKind::StorageFull,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, status.message())
}
