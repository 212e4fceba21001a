//! The records that workers keep beside a job's checkpoint files. After a commit, a rank has its own
//! worker store one, and the leader sends one to every holder. The leader reads one back if its log
//! lacks that commit. A record counts only on a worker that accepts the jobs of its owner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_cluster::command::{Command, FoundCheckpoints, Submission};
use muster_cluster::copies::RecordName;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::job::{JobSpec, source};
use muster_filestore::names;
use muster_proto::v1;
use prost::Message as _;
use tokio_stream::StreamExt as _;
use tonic::Status;

use super::directory::Directory;
use crate::driver_handle::Handle;

/// The time limit for a worker to send a record.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The size limit of a record, which must fit into a log entry.
const MAX_BYTES: usize = 1 << 20;

/// The leader's access to the records on the workers.
#[derive(Clone, Debug)]
pub(crate) struct Records {
    pub(super) driver: Handle,
    pub(super) directory: Directory,
}

/// The newest record in one folder, and the workers that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) key: v1::FileKey,
    name: RecordName,
    workers: Vec<String>,
}

/// Returns the order to store a job's record in `folder`, unless the job has no checkpoint.
pub(super) fn order(folder: &str, record: &FoundCheckpoints) -> Option<v1::StoreRecord> {
    let content = v1::Found::from(record).encode_to_vec();
    let name = names::record(RecordName::of(&record.manifests)?, &content);
    let key = Some(names::key(folder, &name));
    Some(v1::StoreRecord { key, content })
}

impl Records {
    /// Adds the numbers of the checkpoint files that each worker keeps although no job lists them.
    pub(crate) fn add_unknown_files(&self, nodes: &mut [v1::NodeView]) {
        let state = self.directory.lock();
        for node in nodes {
            if let Some(worker) = state.workers.get(&node.worker) {
                node.unknown_files.clone_from(&worker.num_unknown_files);
            }
        }
    }

    /// Returns the newest record that the log lacks, for each of a job name's folders that has one.
    pub(super) async fn unknown(&self, job: &JobName) -> Result<Vec<Candidate>, Status> {
        let mut all: BTreeMap<(String, RecordName, String), Vec<String>> = BTreeMap::new();
        let prefix = names::job_folder(job.as_str(), "");
        for (name, worker) in &self.directory.lock().workers {
            let folders = worker.files.range(prefix.clone()..);
            let folders = folders.take_while(|(folder, _)| folder.starts_with(&prefix));
            let folders = folders.filter(|(folder, _)| names::job_of(folder) == Some(job.as_str()));
            for (folder, files) in folders {
                let records = files
                    .iter()
                    .filter_map(|it| Some((RecordName::parse(it)?, it)));
                for (record, file) in records {
                    let workers = all.entry((folder.clone(), record, file.clone()));
                    workers.or_default().push(name.clone());
                }
            }
        }
        if all.is_empty() {
            return Ok(Vec::new());
        }
        let steps: BTreeSet<_> = all.keys().map(|(_, record, _)| record.step).collect();
        let job = job.clone();
        let read = move |it: &muster_coordinator_core::Coordinator, _| {
            it.replicated().commits(&job, &steps)
        };
        let commits = self.driver.read_linearizable(read).await?;
        let mut newest = BTreeMap::new();
        for ((folder, name, file), workers) in all {
            if !name.is_seen(&commits) {
                let key = names::key(&folder, &file);
                newest.insert(folder, Candidate { key, name, workers });
            }
        }
        Ok(newest.into_values().collect())
    }

    /// Reads a record. Returns `None` if it is invalid, or if no worker that has it may hold the
    /// files of `owner`.
    async fn read(
        &self,
        candidate: &Candidate,
        owner: &str,
    ) -> Result<Option<FoundCheckpoints>, Status> {
        let mut workers = candidate.workers.clone();
        let user = owner.to_owned();
        let workers = self.driver.read_local(move |coordinator, _| {
            let node = |name: &str| coordinator.state().nodes.get(&WorkerName::new(name).ok()?);
            let is_registered = workers.iter().all(|name| node(name).is_some());
            workers.retain(|name| node(name).is_some_and(|node| node.accepts_jobs_of(&user)));
            (workers, is_registered)
        });
        let (workers, is_registered) = workers.await?;
        let mut result = if is_registered {
            Ok(None)
        } else {
            Err(Status::unavailable("a worker is still registering"))
        };
        for worker in workers {
            let download = self.download(&worker, &candidate.key);
            let timed_out = |_| Err(Status::unavailable(format!("{worker} does not answer")));
            let content = tokio::time::timeout(READ_TIMEOUT, download).await;
            match content.unwrap_or_else(timed_out) {
                Ok(content) => return Ok(decode(candidate, &content)),
                Err(status) => result = Err(status),
            }
        }
        result
    }

    async fn download(&self, worker: &str, key: &v1::FileKey) -> Result<Vec<u8>, Status> {
        let mut chunks = self.directory.request_file(worker, key).await?;
        let mut content = Vec::new();
        while let Some(chunk) = chunks.next().await.transpose()? {
            content.extend(chunk.data);
            if chunk.is_last || content.len() > MAX_BYTES {
                return Ok(content);
            }
        }
        Err(Status::unavailable(format!("{worker} has disconnected")))
    }

    /// Makes a job adopt a record that is newer than its checkpoints, if that is in its current
    /// folder or follows a rewind.
    pub(super) async fn adopt(
        &self,
        job: &JobSpec,
        candidate: &Candidate,
        is_current: bool,
    ) -> Result<(), Status> {
        let Some(found) = self.read(candidate, &job.owner).await? else {
            return Ok(());
        };
        // The record of a rewound job starts in an earlier folder, which `decode` leaves out.
        if !is_current && RecordName::of(&found.manifests).as_ref() == Some(&candidate.name) {
            return Ok(());
        }
        let name = job.name.clone();
        let command = self.driver.read_linearizable(move |coordinator, _| {
            let job = coordinator.job(&name)?;
            let has_lost = coordinator.replicated().has_lost(&job, &found);
            has_lost.then(|| job.adoption_of(found))
        });
        if let Some(command) = command.await? {
            self.driver
                .apply(None, None, Command::Recovery(command))
                .await?;
            let step = candidate.name.step.0;
            tracing::warn!(
                job = job.name.as_str(),
                step,
                "adopted a checkpoint that the log had lost"
            );
        }
        Ok(())
    }

    /// Whether a new job must be stored as `NAME@USER` although no job is called `NAME`. After the
    /// loss of a log, each user must get the name under which the workers have their checkpoints.
    pub(crate) async fn require_suffix(&self, qualified: &JobName) -> Result<bool, Status> {
        if !self.unknown(qualified).await?.is_empty() {
            return Ok(true);
        }
        let user = qualified.user().unwrap_or_default();
        let candidates = self.unknown(&qualified.base()).await?;
        for candidate in &candidates {
            match self.read(candidate, user).await {
                Ok(Some(found)) if found.provenance.is_foreign_to(user) => {}
                Ok(None) => {}
                // `add_to` reports an unreadable record.
                Ok(Some(_)) | Err(_) => return Ok(false),
            }
        }
        Ok(!candidates.is_empty())
    }

    /// Adds the newest checkpoints to a submission that the workers have of a job with the same
    /// name, settings and owner, unless the submitter has found newer ones. Those of another project
    /// need `takes_over`.
    pub(crate) async fn add_to(
        &self,
        submission: &mut Submission,
        spec: &JobSpec,
        takes_over: bool,
    ) -> Result<(), Status> {
        let mut other_folder = None;
        for candidate in self.unknown(&spec.name).await? {
            let found = self.read(&candidate, &spec.owner).await.map_err(|status| {
                Status::unavailable(format!(
                    "the workers may have a checkpoint of this job, but {}; try again, or pass \
                     --fresh to start from step 0",
                    status.message()
                ))
            })?;
            let Some(mut found) = found else { continue };
            found.settings.restore_secrets(spec.table());
            let stamp_ms = submission.found.as_ref().map(|it| it.provenance.stamp_ms);
            let is_usable = found.provenance.owner == spec.owner
                && found.is_resumable_by(spec)
                && Some(found.provenance.stamp_ms) > stamp_ms;
            if !is_usable {
                continue;
            }
            let is_shared = takes_over || spec.checkpoint.folder.is_some();
            if !is_shared && found.settings.has_other_folder(spec.table()) {
                other_folder = found.settings.source().remove(source::FOLDER);
            } else {
                submission.found = Some(Box::new(found));
            }
        }
        if submission.found.is_none() {
            submission.found = self.inspected(spec).await?.map(Box::new);
        }
        let Some(folder) = other_folder.filter(|_| submission.found.is_none()) else {
            return Ok(());
        };
        let name = spec.name.clone();
        let is_new = self.driver.read_local(move |it, _| it.job(&name).is_none());
        if !is_new.await? {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the workers have checkpoints of a job {0} from the project in {folder:?}; pass \
             --take-over if this is that project, or --fresh to start from step 0 and keep them. \
             If your job had another name, such as {0}-2, submit it with that name",
            spec.name
        )))
    }

    /// Returns the checkpoints for which a job's removal was refused, if its log still lacks them.
    async fn inspected(&self, spec: &JobSpec) -> Result<Option<FoundCheckpoints>, Status> {
        let finding = self.directory.lock().newer_checkpoints.remove(&spec.name);
        let Some((worker, found)) = finding else {
            return Ok(None);
        };
        let found = FoundCheckpoints::from(found);
        let name = spec.name.clone();
        let read = self.driver.read_linearizable(move |coordinator, _| {
            let job = coordinator.job(&name)?;
            let node = coordinator
                .state()
                .nodes
                .get(&WorkerName::new(&worker).ok()?)?;
            let is_lost = node.accepts_jobs_of(&job.spec.owner)
                && coordinator.replicated().has_lost(&job, &found);
            is_lost.then_some(found)
        });
        read.await
    }
}

/// Decodes a record, and checks that it describes the files beside it.
fn decode(candidate: &Candidate, content: &[u8]) -> Option<FoundCheckpoints> {
    let mut found = FoundCheckpoints::from(v1::Found::decode(content).ok()?);
    let is_valid = RecordName::of(&found.manifests).as_ref() == Some(&candidate.name);
    (found.manifests).retain(|it| names::manifest_folder(&it.folder) == candidate.key.folder);
    (is_valid && !found.manifests.is_empty()).then_some(found)
}
