//! The RPCs behind `muster du` and `muster rm`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::command::RemovalCommand;
use muster_cluster::ids::JobName;
use muster_cluster::state::JobFiles;
use muster_coordinator_core::catalog::{Catalog, CatalogEntry};
use muster_filestore::{chunks, names, on_thread};
use muster_proto::v1;
use tokio::task::JoinSet;
use tonic::Status;

use super::deletions::{Deletions, MAX_ORDER_LEN};
use super::inspection::inspect;
use crate::access::Principal;
use crate::event_files::EventFiles;
use crate::logs::Logs;
use crate::removal;

/// The time limit for a worker to measure its files.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(30);

/// Measures and removes the files of jobs.
#[derive(Clone)]
pub(super) struct DiskUse {
    pub(super) deletions: Deletions,
    pub(super) event_files: EventFiles,
    pub(super) logs: Logs,
}

impl DiskUse {
    pub(super) async fn read(
        &self,
        caller: &Principal,
        request: v1::DiskUseRequest,
    ) -> Result<v1::DiskUseReply, Status> {
        let driver = &self.deletions.driver;
        let read = driver.read_linearizable(|it, _| {
            (
                Arc::clone(&it.state().deletions),
                it.view().online_workers(),
            )
        });
        let (deletions, online) = read.await?;
        let mut pending = Vec::from_iter(deletions.values().cloned());
        pending.retain(|files| caller.can_access_job_of(&files.owner));
        let mut reply = v1::DiskUseReply::default();
        if !request.deletions_only {
            let catalog = removal::catalog(driver).await?;
            let mut selected = BTreeSet::new();
            for typed in &request.jobs {
                let name = caller.resolve_job(driver, typed).await?;
                // A repeated command must not move on to another user's job with that name.
                let is_pending = pending.iter().any(|files| is_named(files, typed, caller));
                if let Some(entry) = JobName::new(&name)
                    .ok()
                    .and_then(|it| catalog.jobs.get(&it))
                    && (!is_pending || is_named(&entry.files, typed, caller))
                {
                    caller.check_job(&name, &entry.files.owner)?;
                    selected.insert(entry.files.job.clone());
                } else if !pending.iter().any(|files| may_have_meant(typed, files)) {
                    let message = format!("no job named {typed:?}; run `muster ps` to list jobs");
                    return Err(Status::not_found(message));
                }
            }
            let mut entries = Vec::from_iter(catalog.jobs.values());
            entries.retain(|it| caller.can_access_job_of(&it.files.owner));
            if !request.jobs.is_empty() {
                entries.retain(|it| selected.contains(&it.files.job));
                pending.retain(|files| request.jobs.iter().any(|it| may_have_meant(it, files)));
            }
            reply.jobs = self.measure_here(&entries).await?;
            for (row, entry) in reply.jobs.iter_mut().zip(&entries) {
                row.obstacle = obstacle(&catalog, entry, &selected, caller).unwrap_or_default();
            }
            reply.unmeasured_workers = self
                .measure_workers(&entries, &online, &mut reply.jobs)
                .await;
        }
        let statuses = pending
            .iter()
            .map(|files| self.deletions.status(files, &online));
        reply.deletions = statuses.collect();
        reply.leftovers = self.deletions.leftovers_of(|files| {
            let is_named = request
                .jobs
                .iter()
                .any(|typed| may_have_meant(typed, files));
            caller.can_access_job_of(&files.owner) && (is_named || request.jobs.is_empty())
        });
        Ok(reply)
    }

    /// Returns a row for each job, with the sizes that this coordinator knows.
    async fn measure_here(&self, entries: &[&CatalogEntry]) -> Result<Vec<v1::JobDiskUse>, Status> {
        let keys = Vec::from_iter(entries.iter().map(|it| it.key.to_string()));
        let this = self.clone();
        let measured = on_thread(move || {
            let size = |key: &String| this.event_files.stored_bytes(key) + this.logs.num_bytes(key);
            let stored = this.deletions.mirror.store.files(|_| true);
            Ok((Vec::from_iter(keys.iter().map(size)), stored))
        });
        let (history, stored) = measured.await.map_err(|it| chunks::to_status(&it))?;
        // The size of each input and of each job's folder, until a job is charged for it.
        let mut sizes: BTreeMap<String, u64> = BTreeMap::new();
        for file in stored {
            if names::is_inputs_folder(&file.key.folder) {
                *sizes.entry(file.key.name).or_default() = file.bytes;
            } else {
                *sizes.entry(file.key.folder).or_default() += file.bytes;
            }
        }
        let rows = entries.iter().zip(history).map(|(entry, history_bytes)| {
            let files = &entry.files;
            let folders = files.folders.iter().map(|it| names::manifest_folder(it));
            let store_bytes: u64 = folders.filter_map(|it| sizes.remove(&it)).sum();
            v1::JobDiskUse {
                job: files.job.to_string(),
                owner: files.owner.clone(),
                state: entry.state.to_owned(),
                key: files.key(),
                submitted_ms: files.submitted_ms,
                checkpoint_bytes: entry.folder_bytes.saturating_add(store_bytes),
                input_bytes: files.inputs.iter().filter_map(|it| sizes.remove(it)).sum(),
                history_bytes,
                folders: entry.used_folders.iter().cloned().collect(),
                imported_folders: entry.imported_folders.iter().cloned().collect(),
                ..v1::JobDiskUse::default()
            }
        });
        Ok(rows.collect())
    }

    /// Adds the sizes on the workers to `rows`. Returns the workers that have not reported all.
    async fn measure_workers(
        &self,
        entries: &[&CatalogEntry],
        online: &BTreeSet<String>,
        rows: &mut [v1::JobDiskUse],
    ) -> Vec<String> {
        let mut unmeasured = BTreeSet::new();
        let mut orders: BTreeMap<String, Vec<(usize, v1::JobFiles)>> = BTreeMap::new();
        for (index, entry) in entries.iter().enumerate() {
            let mut files = v1::JobFiles::from(&entry.files);
            let machines = &entry.files.machines;
            files.machines.clear();
            unmeasured.extend(machines.difference(online).cloned());
            for worker in machines.intersection(online) {
                let jobs = orders.entry(worker.clone()).or_default();
                jobs.push((index, files.clone()));
            }
        }
        let mut tasks = JoinSet::new();
        let deadline = tokio::time::Instant::now() + MEASURE_TIMEOUT;
        for (worker, jobs) in orders {
            let directory = self.deletions.directory.clone();
            let (indices, jobs): (Vec<usize>, Vec<v1::JobFiles>) = jobs.into_iter().unzip();
            tasks.spawn(async move {
                let mut results = Vec::new();
                let action = v1::JobFilesAction::Measure;
                for chunk in jobs.chunks(MAX_ORDER_LEN) {
                    let order =
                        directory.order_job_files(&worker, action, chunk.to_vec(), Vec::new());
                    let Ok(Ok(more)) = tokio::time::timeout_at(deadline, order).await else {
                        break;
                    };
                    results.extend(more);
                }
                (worker, indices, results)
            });
        }
        for (worker, indices, results) in tasks.join_all().await {
            if results.len() < indices.len() || results.iter().any(|it| !it.error.is_empty()) {
                unmeasured.insert(worker);
            }
            for (index, result) in indices.into_iter().zip(results) {
                let row = &mut rows[index];
                row.checkpoint_bytes = row.checkpoint_bytes.saturating_add(result.store_bytes);
                row.work_bytes = row.work_bytes.saturating_add(result.work_bytes);
                row.image_bytes = row.image_bytes.saturating_add(result.image_bytes);
                row.history_bytes = row.history_bytes.saturating_add(result.log_bytes);
            }
        }
        unmeasured.into_iter().collect()
    }

    pub(super) async fn remove_jobs(
        &self,
        caller: &Principal,
        request: v1::RemoveJobsRequest,
    ) -> Result<(), Status> {
        let driver = &self.deletions.driver;
        let read = driver.read_linearizable(|it, _| {
            (
                Arc::clone(&it.state().deletions),
                it.view().online_workers(),
            )
        });
        let (deletions, online) = read.await?;
        let accessible = |mut keys: Vec<String>| {
            keys.retain(|key| {
                (deletions.get(key)).is_some_and(|it| caller.can_access_job_of(&it.owner))
            });
            keys
        };
        self.deletions.retry(&accessible(request.retried));
        let keys = accessible(request.emptied);
        if !keys.is_empty() {
            let machine = JobFiles::SHARED_STORAGE.to_owned();
            let done = removal::command(RemovalCommand::Deleted { machine, keys });
            driver.apply(None, None, done).await?;
        }
        if request.jobs.is_empty() {
            return Ok(());
        }
        // A key that matches no job is that of a removed one, so a request can be repeated.
        let mut catalog = removal::catalog(driver).await?;
        let mut selected = BTreeSet::new();
        for (name, entry) in &mut catalog.jobs {
            if let Some(submitted_ms) = request.jobs.get(&entry.files.key()) {
                caller.check_job(name.as_str(), &entry.files.owner)?;
                entry.files.submitted_ms = *submitted_ms;
                selected.insert(name.clone());
            }
        }
        for name in &selected {
            if let Some(reason) = obstacle(&catalog, &catalog.jobs[name], &selected, caller) {
                return Err(Status::failed_precondition(reason));
            }
        }
        let mut plan = catalog.plan(&Vec::from_iter(selected), &online);
        if request.includes_newer {
            for files in &mut plan {
                files.progress = None;
            }
        } else {
            let entries = Vec::from_iter(plan.iter().map(|it| &catalog.jobs[&it.job]));
            let mut inspection = inspect(&self.deletions.directory, &entries, &online).await;
            if let Some((job, finding)) = inspection.newer.pop_first() {
                return Err(Status::failed_precondition(format!(
                    "job {job}: {finding}; nothing was deleted. Submit the job again to continue \
                     it, or pass --include-newer to delete that work too"
                )));
            }
        }
        let committed = removal::commit(driver, caller.actor(), plan, false).await;
        self.deletions.changed.notify_one();
        committed
    }
}

/// Whether `typed` names this job, as the caller's own or with its owner.
fn is_named(files: &JobFiles, typed: &str, caller: &Principal) -> bool {
    JobName::from_reference(typed).is_some_and(|name| {
        let user = name.user().or(caller.identity().map(|it| it.name.as_str()));
        name.base() == files.job.base() && user.is_none_or(|user| user == files.owner)
    })
}

/// Whether `typed` may have named this removed job or its array. Its deletion is already
/// committed, so a false match deletes nothing more.
fn may_have_meant(typed: &str, files: &JobFiles) -> bool {
    let base = files.job.base();
    let is_index = |text: &str| {
        text.strip_prefix('-')
            .is_some_and(|it| it.parse::<u64>().is_ok())
    };
    JobName::from_reference(typed).is_some_and(|name| {
        let rest = base.as_str().strip_prefix(name.base().as_str());
        rest.is_some_and(|rest| rest.is_empty() || is_index(rest))
            && name.user().is_none_or(|user| user == files.owner)
    })
}

/// Returns the reason why a job cannot be removed together with `selected`.
fn obstacle(
    catalog: &Catalog,
    entry: &CatalogEntry,
    selected: &BTreeSet<JobName>,
    caller: &Principal,
) -> Option<String> {
    let name = &entry.files.job;
    if let Some(obstacle) = entry.obstacle {
        return Some(format!("job {name} {obstacle}"));
    }
    let reader = catalog.reader_of(entry, selected)?;
    let reader = if caller.can_access_job_of(&reader.owner) {
        format!("job {}", reader.job)
    } else {
        "another user's job".to_owned()
    };
    Some(format!(
        "job {name} has files that {reader} needs; remove it after that job"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_deletion_is_found_by_each_name_that_could_have_removed_it() {
        let message = v1::JobFiles {
            job: "train-3@bob".to_owned(),
            id: vec![1; 16],
            owner: "bob".to_owned(),
            ..v1::JobFiles::default()
        };
        let files = JobFiles::try_from(message).unwrap();
        for typed in [
            "train-3",
            "train-3@bob",
            "bob/train-3",
            "train",
            "bob/train",
        ] {
            assert!(may_have_meant(typed, &files), "{typed}");
        }
        for typed in ["", "tra", "train-", "train-30", "alice/train"] {
            assert!(!may_have_meant(typed, &files), "{typed}");
        }
    }
}
