//! Commits the removal of jobs together with their files, for `muster rm` and for retention.

use std::sync::Arc;

use muster_cluster::access::Actor;
use muster_cluster::command::{Command, QueueCommand, RemovalCommand};
use muster_cluster::state::JobFiles;
use muster_coordinator_core::catalog::Catalog;
use muster_proto::v1;
use prost::Message as _;
use tonic::Status;

use crate::driver_handle::Handle;

/// The size above which a removal continues in another log entry.
const MAX_ENTRY_BYTES: usize = 256 << 10;

/// Lists the files of all jobs.
pub(crate) async fn catalog(driver: &Handle) -> Result<Catalog, Status> {
    let read = driver.read_linearizable(|coordinator, _| {
        let options = coordinator.options();
        let parent = options.checkpoints.clone();
        let resolve_job = Arc::clone(&options.resolve_job);
        let snapshot = coordinator.replicated().snapshot();
        move || Catalog::new(&snapshot, &parent, &resolve_job)
    });
    let listing = crate::task::spawn_blocking(read.await?);
    (listing.await).map_err(|error| Status::internal(error.to_string()))
}

/// Commits a plan from [`Catalog::plan`]. Stops at the first log entry that is refused.
pub(crate) async fn commit(
    driver: &Handle,
    actor: Option<Actor>,
    plan: Vec<JobFiles>,
    is_retention: bool,
) -> Result<(), Status> {
    let mut remaining = plan.into_iter();
    while !remaining.as_slice().is_empty() {
        let mut jobs = Vec::new();
        let mut num_bytes = 0;
        while num_bytes < MAX_ENTRY_BYTES
            && let Some(files) = remaining.next()
        {
            num_bytes += v1::JobFiles::from(&files).encoded_len();
            jobs.push(files);
        }
        let removal = command(RemovalCommand::Jobs { jobs, is_retention });
        driver.apply(None, actor.clone(), removal).await?;
    }
    Ok(())
}

pub(crate) fn command(removal: RemovalCommand) -> Command {
    Command::Queue(QueueCommand::Remove(removal))
}
