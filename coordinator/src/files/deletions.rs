//! The leader's task that has each machine delete the files of removed jobs, and records in the log
//! when it has. A machine that is offline gets its orders when it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_cluster::command::RemovalCommand;
use muster_cluster::state::JobFiles;
use muster_coordinator_core::catalog::MEMBER_PREFIX;
use muster_filestore::names;
use muster_proto::v1::{self, JobFilesAction};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::Status;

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

/// A handle to the task. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Deletions {
    pub(super) driver: Handle,
    pub(super) directory: Directory,
    pub(super) mirror: Mirror,
    /// Notified after a removal.
    pub(super) changed: Arc<Notify>,
    pub(super) failures: Arc<Mutex<Failures>>,
}

/// The last failure of each deletion, by its key and machine.
type Failures = BTreeMap<(String, String), Failure>;

#[derive(Debug)]
pub(super) struct Failure {
    reason: String,
    count: u32,
    retry_at: Instant,
}

impl Deletions {
    /// Runs until the future is dropped.
    pub(super) async fn run(self) {
        let (mut tasks, mut busy) = (JoinSet::<String>::new(), BTreeSet::new());
        loop {
            tokio::select! {
                Some(Ok(machine)) = tasks.join_next() => { busy.remove(&machine); }
                _ = tokio::time::timeout(INTERVAL, self.changed.notified()) => {}
            }
            for (machine, jobs) in self.due().await.unwrap_or_default() {
                if busy.insert(machine.clone()) {
                    tasks.spawn(self.clone().carry_out(machine, jobs));
                }
            }
        }
    }

    /// Returns the reason why a machine is not making progress with a deletion.
    pub(super) fn problem(
        &self,
        key: &str,
        machine: &str,
        online: &BTreeSet<String>,
    ) -> Option<String> {
        let failures = self.failures();
        let failure = failures.get(&(key.to_owned(), machine.to_owned()));
        let failure = failure.filter(|it| it.count > NUM_SILENT_FAILURES);
        let unreachable = unreachable_reason(machine, online).map(str::to_owned);
        unreachable
            .or(failure.map(|it| format!("the deletion failed and will be retried: {}", it.reason)))
    }

    fn failures(&self) -> MutexGuard<'_, Failures> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the next deletions of each machine.
    async fn due(&self) -> Option<BTreeMap<String, Vec<Arc<JobFiles>>>> {
        let read = self.driver.read_local(|coordinator, _| {
            let deletions = &coordinator.state().deletions;
            (coordinator.is_leader() && !deletions.is_empty())
                .then(|| (Arc::clone(deletions), coordinator.online_workers()))
        });
        let (deletions, online) = read.await.ok()?.unwrap_or_default();
        let (mut failures, now) = (self.failures(), Instant::now());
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
    async fn carry_out(self, machine: String, jobs: Vec<Arc<JobFiles>>) -> String {
        let errors =
            tokio::time::timeout(ORDER_TIMEOUT, Box::pin(self.order(&machine, &jobs))).await;
        let errors = errors.unwrap_or_else(|_| Err(Status::unavailable("it does not answer")));
        let errors = errors.unwrap_or_else(|it| vec![Some(it.message().to_owned()); jobs.len()]);
        let mut keys = Vec::new();
        for (files, error) in jobs.iter().zip(errors) {
            match error {
                Some(reason) => self.record_failure(files, &machine, reason),
                None => keys.push(files.key()),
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

    fn record_failure(&self, files: &JobFiles, machine: &str, reason: String) {
        let (mut failures, key) = (self.failures(), (files.key(), machine.to_owned()));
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
                count,
                retry_at,
            },
        );
    }

    /// Returns the error of each job's deletion on a machine, if it has failed.
    async fn order(
        &self,
        machine: &str,
        jobs: &[Arc<JobFiles>],
    ) -> Result<Vec<Option<String>>, Status> {
        if let Some(member) = machine.strip_prefix(MEMBER_PREFIX) {
            let keys = Vec::from_iter(jobs.iter().map(|files| files.key()));
            self.mirror.delete_on(member.to_owned(), keys).await?;
            return Ok(vec![None; jobs.len()]);
        }
        let read = (self.driver).read_local(|it, _| (open_inputs(it), it.online_workers()));
        let (used, online) = read.await?;
        let (worker, action) = match machine {
            JobFiles::SHARED_STORAGE => (self.any_of(&online), JobFilesAction::DeleteShared),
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
        let results = self
            .directory
            .order_job_files(worker, action, order)
            .await?;
        let errors = results.into_iter().map(|it| it.error);
        Ok(errors.map(|it| (!it.is_empty()).then_some(it)).collect())
    }

    /// Picks a worker at random, because only some may have the credentials of a bucket.
    fn any_of<'a>(&self, online: &'a BTreeSet<String>) -> &'a str {
        let (state, mut able) = (self.directory.lock(), Vec::from_iter(online));
        able.retain(|name| {
            state
                .workers
                .get(*name)
                .is_some_and(|it| it.handles_job_files)
        });
        let number = muster_security::random().map_or(0, usize::from_le_bytes);
        let worker = able.get(number % able.len().max(1)).copied();
        worker.or(online.first()).map_or("", String::as_str)
    }

    fn is_fetching(&self, worker: &str, files: &JobFiles) -> bool {
        let folders = Vec::from_iter(files.folders.iter().map(|it| names::manifest_folder(it)));
        let state = self.directory.lock();
        let worker = state.workers.get(worker);
        worker.is_some_and(|it| it.fetching.iter().any(|file| folders.contains(&file.0)))
    }
}

fn unreachable_reason(machine: &str, online: &BTreeSet<String>) -> Option<&'static str> {
    match machine {
        JobFiles::SHARED_STORAGE => online.is_empty().then_some("no worker is online"),
        _ if machine.starts_with(MEMBER_PREFIX) || online.contains(machine) => None,
        _ => Some("it is offline, and deletes them when it returns"),
    }
}
