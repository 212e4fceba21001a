//! The files on the coordinators. A new file reaches a majority before it is acknowledged. Each
//! coordinator also copies the files that it has missed, and removes those that no job needs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::copies::{self, StoreFolder};
use muster_cluster::ids::{FolderId, JobName};
use muster_cluster::state::{Job, JobFiles, OUTPUTS_PREFIX};
use muster_coordinator_core::Coordinator;
use muster_filestore::space::Margin;
use muster_filestore::{FileStore, StoredFile, chunks, names, on_thread};
use muster_proto::v1::files_client::FilesClient;
use muster_proto::{address, v1};
use muster_security::{Channel, Connector};
use tokio::task::JoinSet;
use tokio_stream::Stream;
use tonic::{Code, Status};

use crate::driver_handle::Handle;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// Inputs that no open job uses are kept for a week, so that a resubmission sends nothing. While
/// all inputs exceed `MAX_INPUT_BYTES`, they are kept only for an hour.
const INPUT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const MIN_INPUT_RETENTION: Duration = Duration::from_secs(3600);
const MAX_INPUT_BYTES: u64 = 4 << 30;

/// A removed job's input stays if it was used this recently, and after the job: a submission that
/// lists it may be on its way.
const SUBMISSION_TIME: Duration = Duration::from_secs(600);

/// This coordinator's file store, and its access to those of the other members.
#[derive(Clone, Debug)]
pub(super) struct Mirror {
    pub(super) store: FileStore,
    driver: Handle,
    connector: Connector,
}

impl Mirror {
    pub(super) fn open(data: &Path, driver: Handle, connector: Connector) -> Self {
        Self {
            store: FileStore::open(data.join("files")),
            driver,
            connector,
        }
    }

    async fn other_members(&self) -> Result<Vec<FilesClient<Channel>>, Status> {
        let addresses = self.driver.read_local(|coordinator, _| {
            let others = coordinator.members().iter();
            let others = others.filter(|(id, _)| *id != coordinator.options().id);
            others
                .map(|(_, member)| member.address.clone())
                .collect::<Vec<_>>()
        });
        let client = |member: &String| {
            let endpoint = address::endpoint(member).map_err(Status::internal)?;
            Ok(FilesClient::new(self.connector.connect_lazy(&endpoint)))
        };
        addresses.await?.iter().map(client).collect()
    }

    /// Stores a streamed file of `bytes` bytes on this coordinator.
    pub(super) async fn receive(
        &self,
        key: &v1::FileKey,
        bytes: u64,
        content: impl Stream<Item = Result<v1::FileChunk, Status>> + Unpin,
    ) -> Result<(), Status> {
        let margin = if key.name.starts_with(OUTPUTS_PREFIX) {
            Margin::CoordinatorOutputs
        } else {
            Margin::Log
        };
        let _reservation = self.store.reserve(bytes, margin).map_err(|error| {
            Status::resource_exhausted(format!("a coordinator's disk is too full: {error}"))
        })?;
        let to_status = |error| chunks::to_status(&error);
        let incoming = self.store.begin(key).map_err(to_status)?;
        let incoming = chunks::receive(content, incoming, bytes).await?;
        on_thread(|| incoming.finish()).await.map_err(to_status)
    }

    /// Streams a file of this coordinator. The first chunk has its size.
    pub(super) async fn read(
        &self,
        key: &v1::FileKey,
    ) -> Result<Option<impl Stream<Item = v1::FileChunk> + use<>>, Status> {
        let store = self.store.clone();
        let key = key.clone();
        let opened = on_thread(move || store.read(&key)).await;
        let opened = opened.map_err(|error| chunks::to_status(&error))?;
        Ok(opened.map(|(file, bytes)| {
            let header = v1::FileChunk {
                bytes,
                ..v1::FileChunk::default()
            };
            chunks::send(Some(header), tokio::fs::File::from_std(file))
        }))
    }

    /// Makes sure that this coordinator has an intact copy of a file, if any coordinator has one.
    ///
    /// # Errors
    /// Returns `NotFound` if no reachable coordinator has the file.
    pub(super) async fn pull(&self, key: &v1::FileKey) -> Result<(), Status> {
        let store = self.store.clone();
        let stored = key.clone();
        let opened = on_thread(move || store.read(&stored)).await;
        if opened.map_err(|error| chunks::to_status(&error))?.is_some() {
            return Ok(());
        }
        // All members are asked at once, so that an unreachable one delays nothing.
        let mut replies = JoinSet::new();
        for mut member in self.other_members().await? {
            let key = key.clone();
            replies.spawn(async move { member.read(key).await });
        }
        let mut result = Err(Status::not_found("no coordinator has the file"));
        while result.is_err()
            && let Some(reply) = replies.join_next().await
        {
            let Ok(Ok(reply)) = reply else { continue };
            let mut content = reply.into_inner();
            if let Ok(Some(header)) = content.message().await {
                result = self.receive(key, header.bytes, content).await;
            }
        }
        result
    }

    /// Waits until a majority of the coordinators has a file that this one has.
    pub(super) async fn replicate(&self, key: &v1::FileKey) -> Result<(), Status> {
        let members = self.other_members().await?;
        let mut num_missing = members.len().div_ceil(2);
        let mut pulls = JoinSet::new();
        for mut member in members {
            let key = key.clone();
            pulls.spawn(async move { member.pull(key).await });
        }
        let mut reason = String::new();
        while num_missing > 0 {
            match pulls.join_next().await {
                Some(Ok(Ok(_))) => num_missing -= 1,
                Some(Ok(Err(status))) => status.message().clone_into(&mut reason),
                Some(Err(_)) => {}
                None => {
                    return Err(Status::unavailable(format!(
                        "cannot store the file on a majority of the coordinators: {reason}"
                    )));
                }
            }
        }
        pulls.detach_all();
        Ok(())
    }

    /// Has the member with this id, if there still is one, [delete](Self::delete) its files.
    pub(super) async fn delete_on(&self, id: String, keys: Vec<String>) -> Result<(), Status> {
        let member = self.driver.read_local(move |coordinator, _| {
            let mut members = coordinator.members().iter();
            let (id, member) = members.find(|(other, _)| other.0.to_string() == id)?;
            Some((id == coordinator.options().id, member.address.clone()))
        });
        match member.await? {
            None => Ok(()),
            Some((true, _)) => self.delete(keys).await,
            Some((false, member)) => {
                let endpoint = address::endpoint(&member).map_err(Status::internal)?;
                let mut client = FilesClient::new(self.connector.connect_lazy(&endpoint));
                client
                    .delete(v1::DeleteFilesRequest { keys })
                    .await
                    .map(drop)
            }
        }
    }

    /// Deletes the files of the removed jobs with these keys, as this coordinator's log lists them.
    pub(super) async fn delete(&self, keys: Vec<String>) -> Result<(), Status> {
        let read = self.driver.read_local(move |coordinator, now| {
            let find = |key: &String| coordinator.state().deletions.get(key).cloned();
            let jobs: Option<Vec<Arc<JobFiles>>> = keys.iter().map(find).collect();
            (
                jobs,
                open_inputs(coordinator),
                coordinator.state().wall_clock.to_stamp_ms(now.wall_ms),
            )
        });
        let (jobs, used, now_ms) = read.await?;
        let store = self.store.clone();
        let jobs =
            jobs.ok_or_else(|| Status::unavailable("its log does not have the removal yet"))?;
        let deleted = on_thread(move || {
            for files in jobs {
                for folder in &files.folders {
                    store.remove_folder(&names::manifest_folder(folder))?;
                }
                let age = Duration::from_millis(now_ms.saturating_sub(files.inputs_used_ms));
                store.remove_inputs(
                    &files.owner,
                    &(&files.inputs - &used),
                    age.min(SUBMISSION_TIME),
                )?;
            }
            Ok(())
        });
        deleted.await.map_err(|error| chunks::to_status(&error))
    }

    /// Deletes the folder of a file that has just arrived, if its job is being deleted. This
    /// coordinator may have deleted that folder once already. Returns whether the file is gone.
    pub(super) async fn discard_if_removed(&self, key: &v1::FileKey) -> Result<bool, Status> {
        let folder = key.folder.clone();
        let read = self.driver.read_local(move |coordinator, _| {
            let deletions = coordinator.state().deletions.values();
            let mut folders = deletions.flat_map(|files| &files.folders);
            folders.any(|it| names::manifest_folder(it) == folder)
        });
        if !read.await? {
            return Ok(false);
        }
        let store = self.store.clone();
        let folder = key.folder.clone();
        let removed = on_thread(move || store.remove_folder(&folder)).await;
        removed.map_err(|error| chunks::to_status(&error))?;
        Ok(true)
    }

    /// Keeps this coordinator's files in step with the others' and with the jobs.
    pub(super) async fn maintain(self) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            for result in [self.remove_unused().await, self.pull_missing().await] {
                if let Err(status) = result {
                    tracing::warn!("cannot update the stored files: {}", status.message());
                }
            }
        }
    }

    async fn pull_missing(&self) -> Result<(), Status> {
        let mut missing = Vec::new();
        for mut member in self.other_members().await? {
            let Ok(reply) = member.list(v1::ListFilesRequest {}).await else {
                continue;
            };
            for listing in reply.into_inner().folders {
                let keys = listing.names.iter();
                let keys = keys.map(|name| names::key(&listing.folder, name));
                missing.extend(keys.filter(|key| !self.store.contains(key)));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let needed = self.driver.read_local(|coordinator, _| {
            let inputs = open_inputs(coordinator);
            let mut jobs = Jobs::default();
            missing.retain(|key| match jobs.of(coordinator, &key.folder) {
                Some(job) => copies::checkpoint_files(job)
                    .any(|file| file.name == key.name && copies::needs_coordinators(file)),
                None => inputs.contains(&key.name),
            });
            missing
        });
        // Outputs that do not fit must not keep a checkpoint from being copied.
        let mut result = Ok(());
        for key in needed.await? {
            match self.pull(&key).await {
                // The file may have been retired in the meantime.
                Err(status) if status.code() != Code::NotFound => result = Err(status),
                _ => {}
            }
        }
        result
    }

    async fn remove_unused(&self) -> Result<(), Status> {
        let to_status = |error| chunks::to_status(&error);
        let store = self.store.clone();
        let files = on_thread(move || Ok(store.files(|_| true)));
        let files = files.await.map_err(to_status)?;
        if files.is_empty() {
            return Ok(());
        }
        let unused = self
            .driver
            .read_local(|coordinator, _| unused(coordinator, files));
        let unused = unused.await?;
        let store = self.store.clone();
        let removed = on_thread(move || unused.iter().try_for_each(|key| store.remove(key)));
        removed.await.map_err(to_status)
    }
}

/// Finds the jobs of folders. Each is looked up once, because an ended job must be decoded.
#[derive(Default)]
struct Jobs(BTreeMap<String, Option<Arc<Job>>>);

impl Jobs {
    fn of(&mut self, coordinator: &Coordinator, folder: &str) -> Option<&Arc<Job>> {
        let find = || coordinator.job(&JobName::new(names::job_of(folder)?).ok()?);
        self.0
            .entry(folder.to_owned())
            .or_insert_with(find)
            .as_ref()
    }
}

pub(super) fn open_inputs(coordinator: &Coordinator) -> BTreeSet<String> {
    let jobs = coordinator.state().open_jobs();
    let inputs = jobs.flat_map(|(_, job)| job.inputs());
    inputs.map(str::to_owned).collect()
}

/// Returns the files to remove. `files` are ordered from the longest unused.
fn unused(coordinator: &Coordinator, files: Vec<StoredFile>) -> Vec<v1::FileKey> {
    // Without a leader, this coordinator's state may be far behind its files.
    if coordinator.leader().is_none() {
        return Vec::new();
    }
    let is_input = |file: &StoredFile| names::is_inputs_folder(&file.key.folder);
    let inputs = files.iter().filter(|file| is_input(file));
    let mut input_bytes: u64 = inputs.map(|file| file.bytes).sum();
    let used = open_inputs(coordinator);
    let (inputs, mut checkpoints): (Vec<_>, Vec<_>) = files.into_iter().partition(is_input);
    // The commit that lists a new file may not have been applied here yet.
    checkpoints.retain(|file| file.unused_for > MAINTENANCE_INTERVAL);
    let is_unused = |file: &StoredFile| {
        let retention = if input_bytes > MAX_INPUT_BYTES {
            MIN_INPUT_RETENTION
        } else {
            INPUT_RETENTION
        };
        let is_expired = file.unused_for > retention && !used.contains(&file.key.name);
        input_bytes -= if is_expired { file.bytes } else { 0 };
        is_expired
    };
    let unused = inputs.into_iter().filter(is_unused).map(|file| file.key);
    let mut unused: Vec<v1::FileKey> = unused.collect();
    let mut folders: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for StoredFile { key, .. } in checkpoints {
        folders.entry(key.folder).or_default().insert(key.name);
    }
    for (folder, files) in folders {
        let removals = unneeded_checkpoint_files(coordinator, &folder, &files);
        unused.extend(
            removals
                .iter()
                .flatten()
                .map(|name| names::key(&folder, name)),
        );
    }
    unused
}

/// Returns the files in a job's folder that are retired, or that have moved to two workers.
fn unneeded_checkpoint_files(
    coordinator: &Coordinator,
    folder: &str,
    files: &BTreeSet<String>,
) -> Option<Vec<String>> {
    let job = coordinator.job(&JobName::new(names::job_of(folder)?).ok()?)?;
    let steps = files.iter().filter_map(|name| copies::step_of(name));
    let id = FolderId::of_folder(folder)?;
    let store_folder = StoreFolder {
        job: &job,
        id,
        is_current: id == coordinator.replicated().storage_ids(&job).folder,
        commits: &coordinator
            .replicated()
            .commits(&job.spec.name, &steps.collect()),
    };
    // These files share a disk with the log, so they are never newer than it.
    let mut removals = store_folder.clean_up(files, files).removals;
    let manifests =
        copies::checkpoints(&job).filter(|it| names::manifest_folder(&it.folder) == folder);
    let moved = manifests.flat_map(|manifest| &manifest.files);
    let moved = moved.chain(job.outputs.files_in(id));
    let moved = moved.filter(|it| files.contains(&it.name) && !copies::needs_coordinators(it));
    removals.extend(moved.map(|file| file.name.clone()));
    Some(removals)
}
