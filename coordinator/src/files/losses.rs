//! The leader's task that finds the files whose copies are all gone. It marks them as lost in the
//! log, and tells the hooks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::command::Command;
use muster_cluster::copies::{self, COORDINATORS, LOST};
use muster_cluster::ids::JobName;
use muster_cluster::state::{FileRef, Job};
use muster_filestore::names;
use tonic::Status;

use super::directory::Directory;
use super::mirror::Mirror;
use crate::driver_handle::Handle;

/// The time between two searches. A file must be missing in both, because a worker's listing may
/// arrive after the commit of its file. It also limits the rate of searches, which read every job.
const INTERVAL: Duration = Duration::from_secs(3);

/// A checkpoint or an archive of outputs that lacks a file.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Loss {
    job: JobName,
    description: String,
    /// The folder in the file stores.
    folder: String,
    file: String,
    holders: Vec<String>,
}

/// Runs until the future is dropped.
pub(super) async fn run(driver: Handle, directory: Directory, mirror: Mirror) {
    loop {
        directory.may_have_lost.notified().await;
        if let Err(status) = check(&driver, &directory, &mirror).await {
            tracing::debug!("cannot look for lost files: {}", status.message());
        }
    }
}

async fn check(driver: &Handle, directory: &Directory, mirror: &Mirror) -> Result<(), Status> {
    tokio::time::sleep(INTERVAL).await;
    let suspected = search(driver, directory, mirror).await?;
    if suspected.is_empty() {
        return Ok(());
    }
    tokio::time::sleep(INTERVAL).await;
    let confirmed = search(driver, directory, mirror).await?;
    let mut by_job: BTreeMap<&JobName, Vec<&Loss>> = BTreeMap::new();
    for loss in suspected.intersection(&confirmed) {
        by_job.entry(&loss.job).or_default().push(loss);
    }
    for (job, losses) in by_job {
        let text = describe(job, &losses);
        tracing::error!(job = job.as_str(), "{text}");
        // This fails only if there are no hooks.
        let _ = driver.lost_files.send((job.to_string(), text));
        let holders = losses
            .iter()
            .map(|it| (it.file.clone(), vec![LOST.to_owned()]));
        let command = Command::RecordHolders {
            job: job.clone(),
            holders: holders.collect(),
        };
        driver.apply(None, None, command).await?;
        // If a copy has appeared in the meantime, the repair records it again.
        (directory.lock().unsettled).extend(losses.iter().map(|it| it.folder.clone()));
    }
    Ok(())
}

fn describe(job: &JobName, losses: &[&Loss]) -> String {
    let kinds = BTreeSet::from_iter(losses.iter().map(|it| it.description.as_str()));
    let holders = losses.iter().flat_map(|it| &it.holders);
    let holders = BTreeSet::from_iter(holders.map(String::as_str));
    format!(
        "job {job} has lost {}; the last copy was on {}",
        Vec::from_iter(kinds).join(" and "),
        Vec::from_iter(holders).join(" and ")
    )
}

async fn search(
    driver: &Handle,
    directory: &Directory,
    mirror: &Mirror,
) -> Result<BTreeSet<Loss>, Status> {
    let read = driver.read_linearizable(|it, _| {
        let registered = it.state().nodes.keys().map(ToString::to_string);
        let resolve_job = Arc::clone(&it.options().resolve_job);
        (
            BTreeSet::from_iter(registered),
            it.replicated().snapshot(),
            resolve_job,
        )
    });
    let (registered, snapshot, resolve_job) = read.await?;
    let search = Search {
        directory: directory.clone(),
        mirror: mirror.clone(),
        registered,
    };
    let losses = crate::task::spawn_blocking(move || {
        let jobs = snapshot.jobs(&resolve_job);
        jobs.flat_map(|(job, _)| search.losses_of(&job)).collect()
    });
    losses
        .await
        .map_err(|error| Status::internal(error.to_string()))
}

struct Search {
    directory: Directory,
    mirror: Mirror,
    /// The workers that have not been removed.
    registered: BTreeSet<String>,
}

impl Search {
    fn losses_of(&self, job: &Job) -> Vec<Loss> {
        let mut losses = Vec::new();
        let mut examine = |folder: &str, files: &[FileRef], describe: &dyn Fn() -> String| {
            let folder = names::manifest_folder(folder);
            for file in files.iter().filter(|file| self.is_gone(&folder, file)) {
                losses.push(Loss {
                    job: job.spec.name.clone(),
                    description: describe(),
                    folder: folder.clone(),
                    file: file.name.clone(),
                    holders: file.holders.clone(),
                });
            }
        };
        for manifest in copies::checkpoints(job) {
            let describe = || format!("the checkpoint of step {}", manifest.step);
            examine(&manifest.folder, &manifest.files, &describe);
        }
        for stored in &job.outputs.stored {
            let describe = || format!("the outputs of {}", stored.worker);
            examine(&stored.folder, stored.file.as_slice(), &describe);
            examine(&stored.folder, &stored.parts, &describe);
        }
        losses
    }

    /// Whether each holder of a file was removed, or reports that it does not have the file.
    fn is_gone(&self, folder: &str, file: &FileRef) -> bool {
        // A file without holders is in a shared folder or a bucket.
        if file.holders.is_empty() || copies::is_lost(&file.holders) {
            return false;
        }
        let key = names::key(folder, &file.name);
        let state = self.directory.lock();
        let may_return = |holder: &String| {
            holder == COORDINATORS
                || self.registered.contains(holder) && !state.workers.contains_key(holder)
        };
        // The stream of a machine that vanished may still seem to be open.
        let has_file = |holder: &String| {
            self.registered.contains(holder)
                && state.workers.get(holder).is_some_and(|it| it.has(&key))
        };
        // The recorded holders come first, because a large cluster has many other workers.
        !file.holders.iter().any(|it| may_return(it) || has_file(it))
            && !state.workers.keys().any(has_file)
            && !self.mirror.store.contains(&key)
    }
}
