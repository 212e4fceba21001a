//! Lists the checkpoints and outputs that would be lost with some workers, for `muster drain --wait`
//! and `muster nodes --remove`. Only a copy that an online machine has reported counts as safe.
//!
//! The log may lack a job, so each worker is also asked for the files that it holds.
//!
//! This changes nothing: `repair` and `outputs` move the files off drained workers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::copies;
use muster_cluster::ids::{FolderId, WorkerName};
use muster_cluster::state::{FileRef, Job, OUTPUTS_PREFIX, StoredOutputs, WorkFolderState};
use muster_filestore::names;
use muster_proto::{convert, v1};
use tokio::task::JoinSet;
use tonic::Status;

use super::directory::{Directory, State};
use super::mirror::Mirror;
use super::{outputs, unlisted};
use crate::driver_handle::Handle;

/// The number of working directories that are examined at once.
const MAX_LISTINGS: usize = 8;

/// The time limit for a worker to examine one.
const LISTING_TIMEOUT: Duration = Duration::from_secs(120);

const OFFLINE: &str = "the worker is offline";

const NO_ROOM: &str = "the coordinators have no room for them; download them, or add a worker";

const NOT_STORED: &str = "they were not stored when the job ended";

/// The description of outputs that no worker has named.
const ANY_OUTPUTS: &str = "any outputs in its working directory";

/// The leader's contact with a worker. The best comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Offline,
    /// The worker may be restarting, or the leader may be new.
    Expected,
    Online,
}

/// One examination of all jobs.
struct Survey {
    directory: Directory,
    mirror: Mirror,
    /// The workers that are assumed to be lost.
    workers: BTreeMap<WorkerName, Presence>,
    /// The online workers that are not.
    survivors: BTreeSet<String>,
    /// The drained workers that have no process, and whose files are all known.
    vacated: BTreeSet<String>,
    temporary: BTreeSet<String>,
    /// The names of all jobs.
    jobs: BTreeSet<String>,
    /// The working directories that each worker has not stored, by its own record.
    unstored: BTreeMap<String, BTreeSet<String>>,
    found: Vec<v1::OnlyCopy>,
    /// The working directories that may have outputs, on online workers.
    unclear: Vec<WorkFolder>,
}

/// A working directory that its worker has to examine.
struct WorkFolder {
    worker: String,
    order: v1::SendFile,
    /// The recorded reason why its outputs are not stored.
    problem: String,
}

/// Returns the only copies on the requested workers. Working directories are examined last, once
/// nothing is being moved, because that takes a process for each.
pub(super) async fn list(
    driver: &Handle,
    directory: &Directory,
    mirror: &Mirror,
    request: v1::OnlyCopiesRequest,
) -> Result<v1::OnlyCopiesReply, Status> {
    let workers = request.workers.iter().map(|it| convert::worker_name(it));
    let workers: Result<BTreeSet<_>, _> = workers.collect();
    let mut workers = workers.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let read = driver.read_linearizable(move |coordinator, _| {
        let mut drained = BTreeSet::new();
        if request.is_drain {
            drained = outputs::drained_workers(coordinator);
            workers.extend(drained.iter().filter_map(|it| WorkerName::new(it).ok()));
        }
        let mut survivors = coordinator.view().online_workers();
        let presences = workers.into_iter().map(|worker| {
            let silence = Duration::from_millis(coordinator.view().silence_ms(&worker));
            let presence = if survivors.remove(worker.as_str()) {
                Presence::Online
            } else if request.is_drain && silence < outputs::RECONNECT_TIMEOUT {
                Presence::Expected
            } else {
                Presence::Offline
            };
            (worker, presence)
        });
        let workers: BTreeMap<_, _> = presences.collect();
        let resolve_job = Arc::clone(&coordinator.options().resolve_job);
        (
            workers,
            survivors,
            drained,
            coordinator.replicated().snapshot(),
            resolve_job,
            (
                coordinator.replicated().temporary_workers(),
                unlisted::removed_folders(coordinator),
            ),
        )
    });
    let (mut workers, survivors, mut drained, snapshot, resolve_job, (temporary, removed)) =
        read.await?;
    let mut unstored = BTreeMap::new();
    for (worker, presence) in workers
        .iter_mut()
        .filter(|(_, it)| **it == Presence::Online)
    {
        if let Ok(names) = unlisted::unstored_work_folders(directory, worker.as_str()).await {
            unstored.insert(worker.to_string(), &names - &removed);
        } else {
            *presence = Presence::Expected;
            drained.remove(worker.as_str());
        }
    }
    let mut survey = Survey {
        directory: directory.clone(),
        mirror: mirror.clone(),
        workers,
        survivors,
        vacated: drained,
        temporary,
        jobs: BTreeSet::new(),
        unstored,
        found: Vec::new(),
        unclear: Vec::new(),
    };
    let examined = crate::task::spawn_blocking(move || {
        survey.await_file_streams();
        for (job, folder) in snapshot.jobs(&resolve_job) {
            for location in job.locations() {
                survey.vacated.remove(location.worker.as_str());
            }
            survey.add_stored_files(&job);
            survey.add_work_folders(&job, folder);
            survey.jobs.insert(job.spec.name.to_string());
        }
        survey.add_unlisted_files(&removed);
        survey
    });
    let survey = examined
        .await
        .map_err(|it| Status::internal(it.to_string()))?;
    let mut found = survey.found;
    let mut safe = survey.vacated;
    if found.iter().all(|it| !it.problem.is_empty()) {
        found.extend(examine_all(directory, survey.unclear).await);
    } else {
        safe.retain(|worker| survey.unclear.iter().all(|it| it.worker != *worker));
    }
    safe.retain(|worker| found.iter().all(|it| !it.workers.contains(worker)));
    found.sort_by(|a, b| (&a.job, &a.workers).cmp(&(&b.job, &b.workers)));
    Ok(v1::OnlyCopiesReply {
        copies: found,
        safe_workers: safe.into_iter().collect(),
    })
}

impl Survey {
    /// Treats a worker as expected until it has listed its files, which follows its heartbeats.
    fn await_file_streams(&mut self) {
        let state = self.directory.lock();
        for (worker, presence) in &mut self.workers {
            if !state.workers.contains_key(worker.as_str()) {
                *presence = Presence::Expected.min(*presence);
                self.vacated.remove(worker.as_str());
            }
        }
    }

    fn add_stored_files(&mut self, job: &Job) {
        let checkpoints = job.stored_checkpoints().map(|manifest| {
            let kind = format!("the checkpoint of step {}", manifest.step);
            (kind, &manifest.folder, Vec::from_iter(&manifest.files))
        });
        let archives = job.outputs.stored.iter().map(|stored| {
            let kind = format!("the stored outputs of {}", stored.worker);
            (kind, &stored.folder, stored.files().collect())
        });
        let mut seen = BTreeSet::new();
        for (kind, folder, files) in checkpoints.chain(archives) {
            let mut names = Vec::new();
            let mut holders = BTreeMap::new();
            // A file without holders is in a shared folder or a bucket.
            for file in files.into_iter().filter(|file| !file.holders.is_empty()) {
                let key = names::key(&names::manifest_folder(folder), &file.name);
                let only = self.only_holders(job, file, &key);
                if !only.is_empty() && seen.insert((folder, &file.name)) {
                    names.push(file.name.as_str());
                    holders.extend(only);
                }
            }
            let Some(presence) = holders.values().max() else {
                continue;
            };
            let files = match names.len() {
                1 => format!("{kind} ({})", names[0]),
                count => format!("{kind} ({} and {} more)", names[0], count - 1),
            };
            self.found.push(v1::OnlyCopy {
                job: job.spec.name.to_string(),
                problem: copy_problem(&self.directory.lock(), *presence, folder, names[0]),
                workers: holders.into_keys().collect(),
                files,
            });
        }
    }

    /// Returns the lost workers that have a file, unless another machine keeps it.
    fn only_holders(
        &self,
        job: &Job,
        file: &FileRef,
        key: &v1::FileKey,
    ) -> BTreeMap<String, Presence> {
        let state = self.directory.lock();
        let holders =
            self.workers
                .iter()
                .filter(|(name, presence)| match state.workers.get(name.as_str()) {
                    Some(worker) if **presence == Presence::Online => worker.has(key),
                    _ => file.holders.iter().any(|it| it == name.as_str()),
                });
        let holders = holders.map(|(name, presence)| (name.to_string(), *presence));
        let holders: BTreeMap<_, _> = holders.collect();
        let mut survivors = self.survivors.iter().filter_map(|it| state.workers.get(it));
        if holders.is_empty() || survivors.any(|it| !it.is_leaving && it.has(key)) {
            return BTreeMap::new();
        }
        drop(state);
        // The coordinators delete their copy of a repaired file unless the log lists it.
        let is_repaired = copies::checkpoint_files(job).any(|it| std::ptr::eq(it, file));
        let is_listed = copies::needs_coordinators(file) || !is_repaired;
        if is_listed && self.mirror.store.contains(key) {
            return BTreeMap::new();
        }
        holders
    }

    /// Adds the files that the workers report, but that no job lists. `removed` are the names of the
    /// folders that are about to be deleted.
    fn add_unlisted_files(&mut self, removed: &BTreeSet<String>) {
        let search = unlisted::Search {
            state: &self.directory.lock(),
            mirror: &self.mirror,
            jobs: &self.jobs,
            survivors: &self.survivors,
            removed,
        };
        for (worker, work_folders) in &self.unstored {
            self.found.extend(search.only_copies(worker, work_folders));
        }
    }

    fn add_work_folders(&mut self, job: &Job, folder: FolderId) {
        let folder_name = format!("{}-{folder}", job.spec.name);
        for (worker, presence) in &self.workers {
            let unstored = self.unstored.get(worker.as_str());
            let state = match job.work_folder_state(folder, worker) {
                // The log has lost the world that ran there.
                WorkFolderState::Safe if unstored.is_some_and(|it| it.contains(&folder_name)) => {
                    WorkFolderState::Unrecorded
                }
                state => state,
            };
            let can_list = *presence == Presence::Online
                && self.directory.lock().workers.contains_key(worker.as_str());
            let (files, problem) = match (state, presence) {
                // The caller waits for a worker's processes itself.
                (WorkFolderState::Safe, _) | (WorkFolderState::InUse, Presence::Online) => continue,
                (WorkFolderState::InUse | WorkFolderState::Due, Presence::Offline) => {
                    (ANY_OUTPUTS.to_owned(), OFFLINE.to_owned())
                }
                (WorkFolderState::InUse | WorkFolderState::Due, _) | (_, Presence::Expected) => {
                    (ANY_OUTPUTS.to_owned(), String::new())
                }
                _ if can_list => {
                    let is_temporary = self.temporary.contains(worker.as_str());
                    self.unclear
                        .push(WorkFolder::new(job, folder, worker, state, is_temporary));
                    continue;
                }
                (WorkFolderState::Unstored(entry), _) => {
                    (describe(&entry.skipped), storing_problem(entry))
                }
                (WorkFolderState::Unrecorded, _) => (ANY_OUTPUTS.to_owned(), NOT_STORED.to_owned()),
                (WorkFolderState::Unknown, _) => {
                    self.vacated.remove(worker.as_str());
                    continue;
                }
            };
            self.found.push(v1::OnlyCopy {
                job: job.spec.name.to_string(),
                workers: vec![worker.to_string()],
                files,
                problem,
            });
        }
    }
}

impl WorkFolder {
    fn new(
        job: &Job,
        folder: FolderId,
        worker: &WorkerName,
        state: WorkFolderState<'_>,
        is_temporary: bool,
    ) -> Self {
        let store = v1::StoreOutputs {
            lists_only: true,
            includes_project_copy: is_temporary,
            ..v1::StoreOutputs::default()
        };
        let folder = names::job_folder(job.spec.name.as_str(), folder);
        Self {
            worker: worker.to_string(),
            order: outputs::order(job, &folder, store),
            problem: match state {
                WorkFolderState::Unstored(entry) => storing_problem(entry),
                _ => NOT_STORED.to_owned(),
            },
        }
    }

    /// Asks the worker for the directory's outputs. Returns `None` if it has none.
    async fn examine(self, directory: Directory) -> Option<v1::OnlyCopy> {
        let job = self.order.job.clone();
        let listing = outputs::send(&directory, &self.worker, self.order);
        let listing = tokio::time::timeout(LISTING_TIMEOUT, listing).await;
        let listing = listing.unwrap_or_else(|_| Err(Status::unavailable("it did not reply")));
        let (files, problem) = match listing {
            Ok(reply) if reply.skipped.is_empty() => return None,
            Ok(reply) => (describe(&reply.skipped), self.problem),
            Err(status) => {
                let problem = format!("cannot ask the worker: {}", status.message());
                (ANY_OUTPUTS.to_owned(), problem)
            }
        };
        Some(v1::OnlyCopy {
            job,
            workers: vec![self.worker],
            files,
            problem,
        })
    }
}

async fn examine_all(directory: &Directory, folders: Vec<WorkFolder>) -> Vec<v1::OnlyCopy> {
    let mut found = Vec::new();
    let mut tasks = JoinSet::new();
    for folder in folders {
        if tasks.len() == MAX_LISTINGS {
            found.extend(tasks.join_next().await.and_then(Result::ok).flatten());
        }
        tasks.spawn(folder.examine(directory.clone()));
    }
    found.extend(tasks.join_all().await.into_iter().flatten());
    found
}

/// Describes the outputs in a working directory, given their names if those are known.
fn describe(names: &str) -> String {
    if names.is_empty() {
        ANY_OUTPUTS.to_owned()
    } else {
        format!("the outputs in its working directory ({names})")
    }
}

fn storing_problem(entry: &StoredOutputs) -> String {
    if entry.problem.is_empty() {
        "the worker has --max-stored-outputs 0".to_owned()
    } else {
        format!("not all are stored: {}", entry.problem)
    }
}

/// Returns the reason why a file cannot be copied from its best holder; empty if it can.
fn copy_problem(state: &State, presence: Presence, folder: &str, name: &str) -> String {
    let refusing = state.refusing_holders(&names::manifest_folder(folder));
    let is_refused = name.starts_with(OUTPUTS_PREFIX) && refusing.contains(copies::COORDINATORS);
    let failure = state.upload_failure.as_ref();
    match failure.filter(|it| it.is_repeated && it.is_recent()) {
        _ if presence == Presence::Offline => OFFLINE.to_owned(),
        _ if is_refused => NO_ROOM.to_owned(),
        Some(failure) => format!("cannot copy it to the coordinators: {}", failure.reason),
        None => String::new(),
    }
}
