//! The files that the cluster stores itself: the inputs of jobs, and checkpoints whose folder is
//! not shared. Only their names and holders are in the Raft log.
//!
//! 1. `service`: the `Files` gRPC service.
//! 2. `mirror`: the files on the coordinators, which all keep the same ones.
//! 3. `directory`: the leader's view of the files on the workers.
//! 4. `repair`: the leader's task that keeps each checkpoint file on two machines; `plans`: its
//!    answer to whether a job's checkpoint folder is shared; `upload`: its copies to the
//!    coordinators.
//! 5. `records`: the manifests that workers keep beside the files, for a log that has lost them.
//! 6. `outputs`: the leader's task that has the outputs of programs stored; `worker_outputs`: its
//!    part for one worker.
//! 7. `only_copies`: the files that would be lost with some workers; `unlisted`: those that no job
//!    lists. `losses`: the leader's task that reports the files that are gone.
//!
//! `disk_use` measures and removes jobs, and `deletions` has each machine delete their files.
//! `retention_plan` chooses the jobs that retention removes. Before a removal, `inspection` looks
//! for work that is newer than a job's record.

mod deletions;
mod directory;
mod disk_use;
mod inspection;
mod losses;
mod mirror;
mod only_copies;
mod outputs;
mod plans;
mod records;
mod repair;
mod retention_plan;
mod service;
mod unlisted;
mod upload;
mod worker_outputs;

use std::path::Path;
use std::sync::Arc;

use muster_security::Connector;

use crate::access::Gate;
use crate::driver_handle::Handle;
use crate::event_files::EventFiles;
use crate::logs::Logs;
use deletions::Deletions;
use directory::Directory;
use disk_use::DiskUse;
use mirror::Mirror;
pub(crate) use records::Records;
pub(crate) use retention_plan::{OutdatedRecords, RetentionPlan, RetentionPlanner};
pub(crate) use service::FilesService;

/// Returns the service, and the work that must run beside it.
pub(crate) fn open(
    data: &Path,
    driver: Handle,
    connector: Connector,
    logs: Logs,
    gate: Option<Gate>,
    event_files: EventFiles,
) -> (FilesService, impl Future<Output = ()> + use<>) {
    let mirror = Mirror::open(data, driver.clone(), connector);
    let directory = Directory::default();
    let deletions = Deletions {
        driver: driver.clone(),
        directory: directory.clone(),
        mirror: mirror.clone(),
        changed: Arc::default(),
        failures: Arc::default(),
        leftovers: Arc::default(),
    };
    let deletion = Box::pin(deletions.clone().run());
    let disk_use = DiskUse {
        deletions,
        event_files,
        logs: logs.clone(),
    };
    let outputs = outputs::run(
        driver.clone(),
        directory.clone(),
        mirror.clone(),
        logs.clone(),
    );
    let repair = repair::run(driver.clone(), directory.clone(), mirror.clone(), logs);
    let losses = losses::run(driver.clone(), directory.clone(), mirror.clone());
    let maintenance = mirror.clone().maintain();
    let service = FilesService {
        disk_use,
        driver,
        mirror,
        directory,
        gate,
    };
    (service, async {
        tokio::join!(outputs, repair, losses, maintenance, deletion);
    })
}
