//! Finds the files of a worker that the log does not list, from the worker's own reports. A restore
//! from a backup and retention both leave such files.

use std::collections::BTreeSet;

use muster_cluster::copies::RecordName;
use muster_cluster::state::folder_name;
use muster_cluster::text::format_count;
use muster_coordinator_core::Coordinator;
use muster_filestore::{chunks, names};
use muster_proto::v1;
use prost::Message as _;
use tonic::Status;

use super::directory::{Directory, State};
use super::mirror::Mirror;

/// The size limit of a worker's list of working directories.
const MAX_LIST_BYTES: u64 = 16 << 20;

const NO_RECORD: &str = "the cluster has no record of these files";

/// Returns the names of the folders whose jobs a user has removed.
pub(super) fn removed_folders(coordinator: &Coordinator) -> BTreeSet<String> {
    let deletions = coordinator.state().deletions.values();
    let folders = deletions.flat_map(|files| &files.folders);
    folders.map(|it| folder_name(it).to_owned()).collect()
}

/// Asks a worker for the working directories whose outputs it has not stored. Returns `NotFound` if
/// the worker has no stream.
pub(super) async fn unstored_work_folders(
    directory: &Directory,
    worker: &str,
) -> Result<BTreeSet<String>, Status> {
    if !directory.lock().workers.contains_key(worker) {
        return Err(Status::not_found("the worker is not connected"));
    }
    let order = v1::SendFile {
        lists_work_folders: true,
        ..v1::SendFile::default()
    };
    let content = directory.request(worker, order).await?;
    let reply = chunks::receive(content, Vec::<u8>::new(), MAX_LIST_BYTES).await?;
    let reply = v1::UnstoredWorkFolders::decode(&reply[..]);
    let reply = reply.map_err(|error| Status::internal(error.to_string()))?;
    Ok(reply.names.into_iter().collect())
}

/// The facts against which a worker's reports are compared.
pub(super) struct Search<'a> {
    pub(super) state: &'a State,
    pub(super) mirror: &'a Mirror,
    /// The names of all jobs in the log.
    pub(super) jobs: &'a BTreeSet<String>,
    /// The workers whose copies count.
    pub(super) survivors: &'a BTreeSet<String>,
    /// The result of [`removed_folders`].
    pub(super) removed: &'a BTreeSet<String>,
}

impl Search<'_> {
    /// Returns the unlisted files that only `worker` has, given its unstored working directories.
    pub(super) fn only_copies(
        &self,
        worker: &str,
        work_folders: &BTreeSet<String>,
    ) -> Vec<v1::OnlyCopy> {
        let only_copy = |job: &str, files: String| v1::OnlyCopy {
            job: job.to_owned(),
            workers: vec![worker.to_owned()],
            files,
            problem: NO_RECORD.to_owned(),
        };
        let mut found = Vec::new();
        for (job, num_files) in self.stored_files(worker) {
            let count = format_count(num_files, "stored file");
            found.push(only_copy(job, format!("{count} in its state directory")));
        }
        for name in work_folders {
            let (job, _) = name.rsplit_once('-').unwrap_or_default();
            if !self.jobs.contains(job) {
                found.push(only_copy(
                    job,
                    format!("the outputs in its working directory {name}"),
                ));
            }
        }
        found
    }

    /// Returns the job of each folder with unlisted files, and the number of those without a copy.
    fn stored_files(&self, worker: &str) -> Vec<(&str, u64)> {
        let Some(holder) = self.state.workers.get(worker) else {
            return Vec::new();
        };
        let removed = BTreeSet::from_iter(self.removed.iter().map(|it| names::manifest_folder(it)));
        let mut found = Vec::new();
        for (folder, files) in holder.files.iter().filter(|(it, _)| !removed.contains(*it)) {
            let Some(job) = names::job_of(folder) else {
                continue;
            };
            if self.jobs.contains(job) && !holder.num_unknown_files.contains_key(folder) {
                continue;
            }
            let data = files
                .iter()
                .filter(|name| RecordName::parse(name).is_none());
            let count = data
                .filter(|name| !self.has_copy(&names::key(folder, name)))
                .count();
            if count > 0 {
                found.push((job, count as u64));
            }
        }
        found
    }

    /// Whether the coordinators have a file, or a worker that stays.
    fn has_copy(&self, key: &v1::FileKey) -> bool {
        let mut survivors = self
            .survivors
            .iter()
            .filter_map(|it| self.state.workers.get(it));
        survivors.any(|it| !it.is_leaving && it.has(key)) || self.mirror.store.contains(key)
    }
}
