//! Asks the workers for work that is newer than its job's record, before the job is removed. A
//! deletion would keep such files anyway, but a resubmission finds them through that record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_cluster::ids::JobName;
use muster_cluster::job::is_url;
use muster_coordinator_core::catalog::CatalogEntry;
use muster_proto::v1::{self, JobFilesAction};
use tokio::task::JoinSet;

use super::deletions::{MAX_ORDER_LEN, any_of};
use super::directory::Directory;

/// The time limit for a worker to answer one order.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The answers of the workers that are online.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    /// The place of each job's newer work, as a clause.
    pub(super) newer: BTreeMap<JobName, String>,
    /// Whether a worker has not answered.
    pub(super) is_incomplete: bool,
}

/// Inspects the files of these jobs. Every worker is asked, because the log may have lost the
/// worlds that used it.
pub(super) async fn inspect(
    directory: &Directory,
    jobs: &[&CatalogEntry],
    online: &BTreeSet<String>,
) -> Inspection {
    let owned = |entry: &&CatalogEntry| (entry.files.job.clone(), v1::JobFiles::from(&entry.files));
    let mut tasks = JoinSet::new();
    let mut ask = |worker: &str, action, jobs| {
        tasks.spawn(ask_worker(
            directory.clone(),
            worker.to_owned(),
            action,
            jobs,
        ));
    };
    for worker in online {
        ask(
            worker,
            JobFilesAction::InspectLocal,
            jobs.iter().map(owned).collect(),
        );
    }
    let in_buckets = jobs
        .iter()
        .filter(|entry| entry.files.folders.iter().any(|it| is_url(it)));
    let in_buckets = in_buckets.map(owned).collect();
    ask(
        any_of(directory, online),
        JobFilesAction::InspectShared,
        in_buckets,
    );

    let mut all = Inspection::default();
    for one in tasks.join_all().await {
        all.newer.extend(one.newer);
        all.is_incomplete |= one.is_incomplete;
    }
    for entry in jobs.iter().filter(|entry| entry.has_lost_checkpoint) {
        let finding = "it has adopted a checkpoint that is newer than its last recorded run";
        all.newer
            .insert(entry.files.job.clone(), finding.to_owned());
    }
    all
}

async fn ask_worker(
    directory: Directory,
    worker: String,
    action: JobFilesAction,
    jobs: Vec<(JobName, v1::JobFiles)>,
) -> Inspection {
    let mut inspection = Inspection::default();
    for chunk in jobs.chunks(MAX_ORDER_LEN) {
        let files = chunk.iter().map(|(_, files)| files.clone()).collect();
        let order = directory.order_job_files(&worker, action, files, Vec::new());
        let Ok(Ok(results)) = tokio::time::timeout(TIMEOUT, order).await else {
            inspection.is_incomplete = true;
            break;
        };
        for ((job, _), result) in chunk.iter().zip(results) {
            if let Some(folder) = result
                .kept
                .iter()
                .find(|it| it.reason() == v1::KeepReason::Newer)
            {
                let finding = format!(
                    "{worker} has found work in {:?} that is newer than the job's record, as after \
                     a restore",
                    folder.path
                );
                inspection.newer.insert(job.clone(), finding);
            }
            if let Some(found) = result.newer_checkpoints {
                let mut state = directory.lock();
                state
                    .newer_checkpoints
                    .insert(job.clone(), (worker.clone(), found));
            }
        }
    }
    inspection
}
