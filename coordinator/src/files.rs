//! The files that the cluster stores itself: the inputs of jobs, and checkpoints whose folder is
//! not shared. Only their names and holders are in the Raft log.
//!
//! 1. `service`: the `Files` gRPC service.
//! 2. `mirror`: the files on the coordinators, which all keep the same ones.
//! 3. `directory`: the leader's view of the files on the workers.
//! 4. `repair`: the leader's task that keeps each checkpoint file on two machines; `plans`: its
//!    answer to whether a job's checkpoint folder is shared.
//! 5. `records`: the manifests that workers keep beside the files, for a log that has lost them.

mod directory;
mod mirror;
mod plans;
mod records;
mod repair;
mod service;

use std::path::Path;

use muster_security::Connector;

use crate::driver_handle::Handle;
use crate::logs::Logs;
use directory::Directory;
use mirror::Mirror;
pub(crate) use records::Records;
pub(crate) use service::FilesService;

/// Returns the service, and the work that must run beside it.
pub(crate) fn open(
    data: &Path,
    driver: Handle,
    connector: Connector,
    logs: Logs,
) -> (FilesService, impl Future<Output = ()> + use<>) {
    let mirror = Mirror::open(data, driver.clone(), connector);
    let directory = Directory::default();
    let repair = repair::run(driver.clone(), directory.clone(), mirror.clone(), logs);
    let maintenance = mirror.clone().maintain();
    let service = FilesService {
        driver,
        mirror,
        directory,
    };
    (service, async {
        tokio::join!(repair, maintenance);
    })
}
