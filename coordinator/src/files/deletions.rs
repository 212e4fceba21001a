//! The leader's task that has each machine delete the files of removed jobs, and records in the log
//! when it has. A machine that is offline gets its orders when it returns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_cluster::command::RemovalCommand;
use muster_cluster::retirement::KeepReason;
use muster_cluster::state::JobFiles;
use muster_coordinator_core::catalog::MEMBER_PREFIX;
use muster_filestore::names;
use muster_proto::v1::{self, JobFilesAction};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::directory::Directory;
use super::mirror::{Mirror, open_inputs};
use crate::driver_handle::Handle;
use crate::removal;

/// The number of jobs in one order.
pub(super) const MAX_ORDER_LEN: usize = 100;

const INTERVAL: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
const ORDER_TIMEOUT: Duration = Duration::from_secs(900);

/// The failures that are not reported, because a rank or a follower may just be a moment late.
const NUM_SILENT_FAILURES: u32 = 1;

/// The number of leftovers that are remembered. The log has all of them.
const MAX_LEFTOVERS: usize = 1000;

/// The size limit of the other jobs' folders in one order, which must fit into a message.
const MAX_USED_FOLDER_BYTES: usize = 1 << 20;

/// A handle to the task. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Deletions {
    pub(super) driver: Handle,
    pub(super) directory: Directory,
    pub(super) mirror: Mirror,
    /// Notified after a removal.
    pub(super) changed: Arc<Notify>,
    pub(super) failures: Arc<Mutex<Failures>>,
    pub(super) leftovers: Arc<Mutex<Leftovers>>,
}

/// The folders that deletions have kept, each with the record of its job, oldest first.
type Leftovers = VecDeque<(Arc<JobFiles>, v1::Leftover)>;

/// The last failure of each deletion, by its key and machine.
type Failures = BTreeMap<(String, String), Failure>;

#[derive(Debug)]
pub(super) struct Failure {
    reason: String,
    /// Whether the machine only has to be waited for.
    is_postponed: bool,
    count: u32,
    retry_at: Instant,
}

impl Deletions {
    /// Runs until the future is dropped.
    pub(super) async fn run(self) {
        let mut tasks = JoinSet::<String>::new();
        let mut busy = BTreeSet::new();
        loop {
            tokio::select! {
                Some(Ok(machine)) = tasks.join_next() => { busy.remove(&machine); }
                _ = tokio::time::timeout(INTERVAL, self.changed.notified()) => {}
            }
            let mut due = self.due().await.unwrap_or_default();
            due.retain(|machine, _| !busy.contains(machine));
            if due.is_empty() {
                continue;
            }
            let Ok(used_folders) = self.used_folders().await else {
                continue;
            };
            for (machine, jobs) in due {
                busy.insert(machine.clone());
                tasks.spawn(self.clone().carry_out(machine, jobs, used_folders.clone()));
            }
        }
    }

    /// Describes a deletion, with the reasons why machines are not making progress.
    pub(super) fn status(
        &self,
        files: &JobFiles,
        online: &BTreeSet<String>,
    ) -> v1::PendingDeletion {
        let mut status = v1::PendingDeletion {
            files: Some(files.into()),
            ..v1::PendingDeletion::default()
        };
        let failures = self.failures();
        for machine in &files.machines {
            let failure = failures.get(&(files.key(), machine.clone()));
            let problem = match (unreachable_reason(machine, online), failure) {
                (Some(reason), _) => reason.to_owned(),
                (None, Some(failure)) if failure.count > NUM_SILENT_FAILURES => {
                    status.has_failed |= !failure.is_postponed;
                    format!(
                        "the deletion failed and will be retried: {}",
                        failure.reason
                    )
                }
                (None, _) => continue,
            };
            status.problems.insert(machine.clone(), problem);
        }
        status
    }

    /// Returns the folders that were kept of the removed jobs that `is_selected` accepts.
    pub(super) fn leftovers_of(
        &self,
        is_selected: impl Fn(&JobFiles) -> bool,
    ) -> Vec<v1::Leftover> {
        let leftovers = self
            .leftovers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let selected = leftovers.iter().filter(|(files, _)| is_selected(files));
        selected.map(|(_, leftover)| leftover.clone()).collect()
    }

    /// Retries the deletions with these keys at once.
    pub(super) fn retry(&self, keys: &[String]) {
        self.failures().retain(|(key, _), _| !keys.contains(key));
        self.changed.notify_one();
    }

    /// Returns the folders that the remaining jobs use.
    async fn used_folders(&self) -> Result<Vec<v1::UsedFolder>, Status> {
        let catalog = removal::catalog(&self.driver).await?;
        let mut num_bytes = 0;
        let places = catalog.places().into_iter().take_while(|(owner, path)| {
            num_bytes += owner.len() + path.len();
            num_bytes <= MAX_USED_FOLDER_BYTES
        });
        let folders = places.map(|(owner, path)| v1::UsedFolder {
            owner: owner.to_owned(),
            path: path.to_owned(),
        });
        Ok(folders.collect())
    }

    fn failures(&self) -> MutexGuard<'_, Failures> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the next deletions of each machine.
    async fn due(&self) -> Option<BTreeMap<String, Vec<Arc<JobFiles>>>> {
        let read = self.driver.read_local(|coordinator, _| {
            let deletions = &coordinator.state().deletions;
            (coordinator.is_leader() && !deletions.is_empty())
                .then(|| (Arc::clone(deletions), coordinator.view().online_workers()))
        });
        let (deletions, online) = read.await.ok()?.unwrap_or_default();
        let mut failures = self.failures();
        let now = Instant::now();
        failures.retain(|(key, machine), _| {
            deletions.contains_key(key) && unreachable_reason(machine, &online).is_none()
        });
        let mut due: BTreeMap<String, Vec<Arc<JobFiles>>> = BTreeMap::new();
        for (key, files) in &*deletions {
            let machines = files.machines.iter();
            for machine in machines.filter(|it| unreachable_reason(it, &online).is_none()) {
                let failure = failures.get(&(key.clone(), machine.clone()));
                if failure.is_none_or(|it| it.retry_at <= now) {
                    let jobs = due.entry(machine.clone()).or_default();
                    jobs.push(Arc::clone(files));
                    jobs.truncate(MAX_ORDER_LEN);
                }
            }
        }
        Some(due)
    }

    /// Gives a machine one order, and records the results. Returns the machine.
    async fn carry_out(
        self,
        machine: String,
        jobs: Vec<Arc<JobFiles>>,
        used_folders: Vec<v1::UsedFolder>,
    ) -> String {
        let order = Box::pin(self.order(&machine, &jobs, used_folders));
        let results = tokio::time::timeout(ORDER_TIMEOUT, order).await;
        let results = results.unwrap_or_else(|_| Err(Status::unavailable("it does not answer")));
        let results = results.unwrap_or_else(|status| {
            let result = v1::JobFilesResult {
                error: status.message().to_owned(),
                is_postponed: status.code() == Code::Unavailable,
                ..v1::JobFilesResult::default()
            };
            vec![result; jobs.len()]
        });
        let mut keys = Vec::new();
        for (files, result) in jobs.iter().zip(results) {
            for folder in &result.kept {
                self.record_leftover(files, &machine, folder);
            }
            if result.error.is_empty() {
                keys.push(files.key());
            } else {
                self.record_failure(files, &machine, result);
            }
        }
        if !keys.is_empty() {
            let machine = machine.clone();
            let done = removal::command(RemovalCommand::Deleted { machine, keys });
            if self.driver.apply(None, None, done).await.is_err() {
                tokio::time::sleep(INTERVAL).await;
            }
        }
        machine
    }

    fn record_leftover(&self, files: &Arc<JobFiles>, machine: &str, folder: &v1::KeptFolder) {
        let mut leftovers = self
            .leftovers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let key = files.key();
        // Every machine reports a shared folder.
        if leftovers
            .iter()
            .any(|(_, it)| it.key == key && it.folder.as_ref() == Some(folder))
        {
            return;
        }
        let job = files.job.as_str();
        let reason = KeepReason::from(folder.reason());
        tracing::warn!(
            job,
            machine,
            "keeping {:?} of a removed job: {reason}",
            folder.path
        );
        let leftover = v1::Leftover {
            job: job.to_owned(),
            key,
            machine: machine.to_owned(),
            folder: Some(folder.clone()),
        };
        leftovers.push_back((Arc::clone(files), leftover));
        if leftovers.len() > MAX_LEFTOVERS {
            leftovers.pop_front();
        }
    }

    fn record_failure(&self, files: &JobFiles, machine: &str, result: v1::JobFilesResult) {
        let reason = result.error;
        let mut failures = self.failures();
        let key = (files.key(), machine.to_owned());
        let earlier = failures.get(&key).map_or(0, |it| it.count);
        if earlier == NUM_SILENT_FAILURES {
            let job = files.job.as_str();
            tracing::warn!(
                job,
                machine,
                "cannot delete a removed job's files: {reason:?}"
            );
        }
        let retry_at = Instant::now() + (INTERVAL * 2u32.saturating_pow(earlier)).min(MAX_BACKOFF);
        let count = earlier + 1;
        failures.insert(
            key,
            Failure {
                reason,
                is_postponed: result.is_postponed,
                count,
                retry_at,
            },
        );
    }

    /// Returns the result of each job's deletion on a machine.
    async fn order(
        &self,
        machine: &str,
        jobs: &[Arc<JobFiles>],
        used_folders: Vec<v1::UsedFolder>,
    ) -> Result<Vec<v1::JobFilesResult>, Status> {
        if let Some(member) = machine.strip_prefix(MEMBER_PREFIX) {
            let keys = Vec::from_iter(jobs.iter().map(|files| files.key()));
            self.mirror.delete_on(member.to_owned(), keys).await?;
            return Ok(vec![v1::JobFilesResult::default(); jobs.len()]);
        }
        let read = (self.driver).read_local(|it, _| (open_inputs(it), it.view().online_workers()));
        let (used, online) = read.await?;
        let (worker, action) = match machine {
            JobFiles::SHARED_STORAGE => (
                any_of(&self.directory, &online),
                JobFilesAction::DeleteShared,
            ),
            worker => (worker, JobFilesAction::DeleteLocal),
        };
        let mut order = Vec::new();
        for files in jobs {
            if self.is_fetching(worker, files) {
                return Err(Status::unavailable("it is still copying a checkpoint"));
            }
            let mut files = v1::JobFiles::from(&**files);
            files.inputs.retain(|input| !used.contains(input));
            order.push(files);
        }
        self.directory
            .order_job_files(worker, action, order, used_folders)
            .await
    }

    fn is_fetching(&self, worker: &str, files: &JobFiles) -> bool {
        let folders = Vec::from_iter(files.folders.iter().map(|it| names::manifest_folder(it)));
        let state = self.directory.lock();
        let worker = state.workers.get(worker);
        worker.is_some_and(|it| it.fetching.iter().any(|file| folders.contains(&file.0)))
    }
}

/// Picks a worker at random, because only some may have the credentials of a bucket.
pub(super) fn any_of<'a>(directory: &Directory, online: &'a BTreeSet<String>) -> &'a str {
    let state = directory.lock();
    let mut able = Vec::from_iter(online);
    able.retain(|name| state.workers.contains_key(*name));
    let number = muster_security::random().map_or(0, usize::from_le_bytes);
    let worker = able.get(number % able.len().max(1)).copied();
    worker.or(online.first()).map_or("", String::as_str)
}

fn unreachable_reason(machine: &str, online: &BTreeSet<String>) -> Option<&'static str> {
    match machine {
        JobFiles::SHARED_STORAGE => online.is_empty().then_some("no worker is online"),
        _ if machine.starts_with(MEMBER_PREFIX) || online.contains(machine) => None,
        _ => Some("it is offline, and deletes them when it returns"),
    }
}
