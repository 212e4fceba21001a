//! The place where a rank keeps its job's checkpoints. A rank chooses one [`CheckpointStore`] when
//! it starts:
//!
//! - `folder`: a folder that needs no copies, with `private_folder`.
//! - `bucket`: a URL.
//! - `file_stores`: a folder that other machines may not see, with `marker`. The workers then keep
//!   the files.
//! - `launcher`: the folder on a run's first node, through that node's `server`.
//!
//! `commits` describes each committed checkpoint, and removes the files that it retires. `rescue`
//! saves the state when there is no coordinator to commit it.

mod bucket;
mod commits;
#[cfg(test)]
mod conformance;
mod file_stores;
mod folder;
mod launcher;
mod marker;
mod private_folder;
mod rescue;
mod server;
mod store;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use muster_proto::{RankStart, v1};
use muster_trainer::checkpoint;
use muster_trainer::log_warning;
use v1::rank_report::Report;

use crate::shared::Shared;
use bucket::Bucket;
pub(crate) use commits::Commits;
use file_stores::FileStores;
use folder::Folder;
pub use folder::folder_of;
use launcher::Launcher;
pub(crate) use rescue::{is_state_superseded, watch_first_node};
pub use server::{CHECKPOINT_SERVER_ENV_VAR, CheckpointServer};
pub(crate) use store::CheckpointStore;

/// The variable that is set on the first node of a run without a cluster.
pub const LOCAL_RUN_ENV_VAR: &str = "MUSTER_TREE_LOCAL_RUN";

/// Whether this rank is on any node of a run without a cluster.
pub(crate) fn is_in_local_run() -> bool {
    let names = [
        LOCAL_RUN_ENV_VAR,
        rescue::FIRST_NODE_ENV_VAR,
        CHECKPOINT_SERVER_ENV_VAR,
    ];
    names.iter().any(|name| std::env::var_os(name).is_some())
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
    if assignment.start() != RankStart::FirstWorld {
        return;
    }
    match store.newer_than(assignment) {
        Ok(Some(found)) => shared.update(|control| control.report(Report::NewerCheckpoints(found))),
        Ok(None) => {}
        Err(error) => log_warning!(
            Service,
            error = muster_cluster::error_chain(&error),
            "cannot check whether the job's folder has newer checkpoints"
        ),
    }
}
