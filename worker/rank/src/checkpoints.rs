//! The place where a rank keeps its job's checkpoints. A rank chooses one [`CheckpointStore`] when
//! it starts:
//!
//! - `folder`: a folder that needs no copies, with `private_folder`.
//! - `bucket`: a URL.
//! - `file_stores`: a folder that other machines may not see, with `marker`. The workers then keep
//!   the files.
//! - `launcher`: the folder on a run's first node, through that node's `server`.
//!
//! `commits` describes each committed checkpoint, and removes the files that it retires.

mod bucket;
mod commits;
#[cfg(test)]
mod conformance;
mod file_stores;
mod folder;
mod launcher;
mod marker;
mod private_folder;
mod server;

use std::fmt::Debug;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use muster_cluster::ids::Step;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{
    self, Bytes, CheckpointError, File, FileKind, FileRef, StreamedFile,
};
use v1::rank_report::Report;

use crate::shared::Shared;
use bucket::Bucket;
pub(crate) use commits::Commits;
use file_stores::FileStores;
use folder::Folder;
pub(crate) use folder::folder_of;
use launcher::Launcher;
pub use server::{CHECKPOINT_SERVER_ENV_VAR, CheckpointServer};

/// One job's folder in one kind of location. All methods block.
pub(crate) trait CheckpointStore: Debug + Send + Sync {
    /// Prepares the folder for a process that is about to train.
    ///
    /// # Errors
    /// Returns the problem and its remedy if this machine cannot write checkpoints.
    fn prepare(&self, assignment: &v1::Assignment) -> Result<(), String>;

    /// Whether requests can take so long that neither training nor directives may wait for them.
    fn is_slow(&self) -> bool;

    /// Writes a file durably. Idempotent.
    fn publish(
        &self,
        step: Step,
        kind: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError>;

    /// Reads a file of `source`, and verifies its hash.
    fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError>;

    /// Opens a file to be read in parts, if that is faster than [`Self::read`].
    fn stream(&self, _file: &FileRef) -> Option<StreamedFile> {
        None
    }

    /// Writes the description of a committed checkpoint beside its files. Idempotent.
    fn describe(&self, metadata: &v1::CheckpointMetadata) -> Result<(), CheckpointError>;

    /// Removes the files that a commit retires. `previous_step` is that of the commit before it.
    /// Returns the names of the files that stay because the job has no record of them.
    fn remove_retired(
        &self,
        commit: &v1::CheckpointCommitted,
        previous_step: Step,
    ) -> Result<Vec<String>, CheckpointError>;

    /// Returns the described checkpoints, if one is newer than the world's first step.
    fn newer_than(&self, assignment: &v1::Assignment)
    -> Result<Option<v1::Found>, CheckpointError>;
}

/// Returns the store to which a rank at `host` writes.
pub(crate) fn open(shared: &Arc<Shared>, folder: &str, host: IpAddr) -> Arc<dyn CheckpointStore> {
    let path = Path::new(folder);
    if let Some(launcher) = Launcher::for_folder(path) {
        return Arc::new(launcher);
    }
    // The machines of a launcher's run either share the folder or use its server.
    let is_launched = std::env::var_os("MUSTER_TREE").is_some();
    let may_be_private = path.is_absolute() && !host.is_loopback() && !is_launched;
    open_directly(shared, path, may_be_private)
}

/// Returns the store that has the checkpoint from which a rank starts. It differs from the job's own
/// if the checkpoint was imported, or if `checkpoint.folder` has changed.
pub(crate) fn open_source(shared: &Arc<Shared>, source: &v1::Manifest) -> Arc<dyn CheckpointStore> {
    if let Some(launcher) = Launcher::for_folder(Path::new(&source.folder_now)) {
        return Arc::new(launcher);
    }
    let has_holders = source.files.iter().any(|file| !file.holders.is_empty());
    open_directly(shared, folder_of(source), has_holders)
}

fn open_directly(
    shared: &Arc<Shared>,
    path: &Path,
    uses_workers: bool,
) -> Arc<dyn CheckpointStore> {
    let folder = Folder::new(path);
    if checkpoint::is_bucket(path) {
        Arc::new(Bucket::new(folder, shared))
    } else if uses_workers {
        Arc::new(FileStores::new(folder, shared.files.clone()))
    } else {
        Arc::new(folder)
    }
}

/// Reports checkpoints that are newer than the one from which a new world starts. If the leader's
/// log has lost them, it adopts them and restarts the job.
pub(crate) fn report_newer(
    shared: &Shared,
    store: &dyn CheckpointStore,
    assignment: &v1::Assignment,
) {
    if assignment.generation == 0 || assignment.recovery.is_some() {
        return;
    }
    match store.newer_than(assignment) {
        Ok(Some(found)) => shared.update(|control| control.report(Report::NewerCheckpoints(found))),
        Ok(None) => {}
        Err(error) => tracing::warn!(
            error = muster_cluster::error_chain(&error),
            "cannot check whether the job's folder has newer checkpoints"
        ),
    }
}
