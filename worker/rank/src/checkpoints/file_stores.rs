//! Checkpoints whose folder the job's other machines may not see. The leader compares the ranks'
//! views of the folder. Unless it is shared, the workers keep each file on two machines, and the
//! leader removes those copies.

use std::io::{self, ErrorKind};
use std::sync::{Mutex, OnceLock, PoisonError};

use muster_cluster::ids::Step;
use muster_proto::v1::{self, FolderSharing};
use muster_rank_engine::RankError;
use muster_storage::cache::Cache;
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, File, FileKind, FileRef};
use muster_trainer::log_warning;
use v1::store_request::Operation;

use super::folder::Folder;
use super::{CheckpointStore, marker};
use crate::cluster_files::{ClusterFiles, into_result, receive, request};

#[derive(Debug)]
pub(super) struct FileStores {
    folder: Folder,
    files: ClusterFiles,
    /// This machine's view of the folder, once the store is prepared.
    probe: OnceLock<v1::FolderProbe>,
    /// The leader's latest assessment of the folder.
    sharing: Mutex<FolderSharing>,
}

impl FileStores {
    pub(super) fn new(folder: Folder, files: ClusterFiles) -> Self {
        Self {
            folder,
            files,
            probe: OnceLock::new(),
            sharing: Mutex::new(FolderSharing::Unknown),
        }
    }

    /// Returns the current assessment, or the previous one while the daemon or the leader is down.
    fn sharing(&self) -> FolderSharing {
        let mut sharing = self.sharing.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(probe) = self.probe.get() else {
            return *sharing;
        };
        let request = v1::StoreRequest {
            // A shared folder needs nothing from the daemon.
            waits: *sharing != FolderSharing::Shared,
            ..request(Operation::Probe(probe.clone()))
        };
        match self.files.send(&request, None).map(|reply| reply.sharing()) {
            Ok(FolderSharing::Unknown) | Err(_) => {}
            Ok(current) => *sharing = current,
        }
        *sharing
    }

    /// Gives a file to the daemon, and records the machines that keep it.
    fn put(&self, file: &mut FileRef, content: &File<'_>) -> io::Result<()> {
        let put = v1::StoreRequest {
            bytes: file.bytes,
            ..request(Operation::Put(file.name.clone()))
        };
        let reply = self.files.send(&put, Some(content))?;
        file.holders = reply.holders;
        match reply.copy_error.as_str() {
            "" => Ok(()),
            reason => Err(io::Error::other(reason)),
        }
    }

    /// Fetches a file from its holders, and verifies it.
    fn fetch(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        let step = source.step;
        let unreadable = |error: io::Error| {
            let message = format!("cannot fetch the checkpoint of step {step}: {error}");
            match error.kind() {
                ErrorKind::StorageFull => RankError::HostUnusable(message),
                _ => RankError::Fault(message),
            }
        };
        let (stream, reply) = self.files.get(&file.name).map_err(unreadable)?;
        if reply.is_lost {
            return Err(RankError::Damaged {
                history: source.history,
                step,
                reason: format!("every copy of {} is lost or corrupt", file.name),
            });
        }
        if reply.is_missing {
            return Err(RankError::Failed(format!(
                "{}; the checkpoint of step {step} is still valid: start one of these machines and \
                 submit the job again, or start over with --fresh",
                reply.error
            )));
        }
        let download = || {
            let mut copy = Cache::for_user()?.temporary_file()?;
            receive(stream, into_result(reply)?.bytes, &mut copy)?;
            checkpoint::map_download(copy, file)
        };
        download().map_err(unreadable)
    }
}

impl CheckpointStore for FileStores {
    fn prepare(&self, assignment: &v1::Assignment) -> Result<(), String> {
        self.folder.prepare(assignment)?;
        let path = &self.folder.path;
        let folder = &assignment.checkpoint_folder;
        let id = marker::read_or_create(path, assignment.history);
        let id = id.inspect_err(|error| log_warning!(Service, "cannot write to {folder}: {error}"));
        self.probe.get_or_init(|| v1::FolderProbe {
            job: assignment.job.clone(),
            id: id.unwrap_or_default(),
            is_network_file_system: muster_storage::is_network_file_system(path),
            path: folder.clone(),
            history: assignment.history,
            was_private: false,
        });
        self.sharing();
        Ok(())
    }

    fn is_slow(&self) -> bool {
        false
    }

    /// Writes to the folder, to two machines' file stores, or to both.
    fn publish(
        &self,
        step: Step,
        kind: FileKind,
        content: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        let sharing = self.sharing();
        let mut file = match sharing {
            FolderSharing::Shared => return self.folder.publish(step, kind, content),
            FolderSharing::Private => checkpoint::file_ref(step, kind, content),
            _ => self.folder.publish(step, kind, content)?,
        };
        match self.put(&mut file, content) {
            Ok(()) => Ok(file),
            // The job's only machine can still resume from its folder.
            Err(error) if sharing == FolderSharing::OneMachine => {
                log_warning!(Service, "{} is on this machine only: {error}", file.name);
                Ok(file)
            }
            Err(source) => Err(CheckpointError::Io {
                action: "keep two copies of",
                path: file.name.into(),
                source,
            }),
        }
    }

    fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        match self.folder.read(source, file) {
            Err(_) if !file.holders.is_empty() => self.fetch(source, file),
            read => read,
        }
    }

    /// Describes the checkpoint in the folder if it is complete there, and in this worker's file
    /// store if the cluster keeps copies.
    fn describe(&self, metadata: &v1::CheckpointMetadata) -> Result<(), CheckpointError> {
        let files = metadata.manifest.iter().flat_map(|it| &it.files);
        let copied: Vec<_> = files.filter(|file| !file.holders.is_empty()).collect();
        let in_folder = if copied
            .iter()
            .all(|it| self.folder.path.join(&it.name).exists())
        {
            self.folder.describe(metadata)
        } else {
            Ok(())
        };
        if let Some(file) = copied.first() {
            let describe = request(Operation::Describe(metadata.clone()));
            let stored = self.files.send(&describe, None);
            stored.map_err(|source| CheckpointError::Io {
                action: "store the record of",
                path: file.name.clone().into(),
                source,
            })?;
        }
        in_folder
    }

    fn remove_retired(
        &self,
        commit: &v1::CheckpointCommitted,
        previous_step: Step,
    ) -> Result<Vec<String>, CheckpointError> {
        if self.folder.path.exists() {
            self.folder.remove_retired(commit, previous_step)
        } else {
            Ok(Vec::new())
        }
    }

    fn newer_than(
        &self,
        assignment: &v1::Assignment,
    ) -> Result<Option<v1::Found>, CheckpointError> {
        if self.folder.path.exists() {
            self.folder.newer_than(assignment)
        } else {
            Ok(None)
        }
    }
}
