//! Measures or deletes the files of jobs on this machine. The daemon handles its own file store and
//! logs. A process under the job's account handles every path that a user can influence.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind, Read as _};
use std::process::Stdio;
use std::time::Duration;

use muster_cluster::copies::RecordName;
use muster_cluster::state::JobFiles;
use muster_filestore::{FileStore, names, on_thread};
use muster_proto::frame;
use muster_proto::v1::{self, JobFilesAction};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use crate::child::LaunchOptions;
use crate::isolation::Refusal;
use crate::probe::invoked_name;
use crate::tail::process_of_log;

/// The limits on the process for one user's jobs.
const TIMEOUT: Duration = Duration::from_secs(600);
const MAX_REPORT_BYTES: u64 = 1 << 20;

/// Carries out an order.
pub(super) async fn run(
    order: v1::JobFilesOrder,
    store: FileStore,
    launch: LaunchOptions,
) -> v1::JobFilesReport {
    let action = order.action();
    let mut results = Vec::new();
    let mut by_owner: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, message) in order.jobs.iter().enumerate() {
        let (files, store, launch) = (message.clone(), store.clone(), launch.clone());
        let result = on_thread(move || handle_own_files(files, action, &store, &launch)).await;
        if result.is_ok() {
            by_owner.entry(&message.owner).or_default().push(index);
        }
        results.push(result.unwrap_or_else(|error| failure(&error)));
    }
    for (owner, indices) in by_owner {
        let jobs = Vec::from_iter(indices.iter().map(|index| order.jobs[*index].clone()));
        let part = v1::JobFilesOrder {
            id: order.id,
            action: order.action,
            jobs,
        };
        let found = tokio::time::timeout(TIMEOUT, run_as(owner, &part, &launch)).await;
        let found = found.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let found = found.unwrap_or_else(|error| vec![failure(&error); indices.len()]);
        for (index, found) in indices.into_iter().zip(found) {
            for folder in &found.kept_folders {
                tracing::warn!(
                    "keeping files in {folder:?} that are not a removed job's checkpoints"
                );
            }
            (results[index].error, results[index].work_bytes) = (found.error, found.work_bytes);
        }
    }
    v1::JobFilesReport {
        id: order.id,
        results,
    }
}

fn failure(error: &io::Error) -> v1::JobFilesResult {
    v1::JobFilesResult {
        error: error.to_string(),
        ..v1::JobFilesResult::default()
    }
}

fn handle_own_files(
    message: v1::JobFiles,
    action: JobFilesAction,
    store: &FileStore,
    launch: &LaunchOptions,
) -> io::Result<v1::JobFilesResult> {
    let files = JobFiles::try_from(message).map_err(io::Error::other)?;
    let deletes = action == JobFilesAction::DeleteLocal;
    let is_running = launch.registry.entries().iter().any(|it| {
        it.exit.is_none()
            && it.key.job == files.job.as_str()
            && it.key.process <= files.newest_process
    });
    if is_running && action != JobFilesAction::Measure {
        return Err(io::Error::other("a process of the job is still exiting"));
    }
    let mut result = v1::JobFilesResult::default();
    for folder in BTreeSet::from_iter(files.folders.iter().map(|it| names::manifest_folder(it))) {
        result.store_bytes += store.folder_bytes(&folder);
        if deletes && !has_foreign_record(store, &folder, &files)? {
            store.remove_folder(&folder)?;
        }
    }
    let logs = launch.logs.join(files.job.as_str());
    for entry in fs::read_dir(&logs).into_iter().flatten().flatten() {
        if process_of_log(&entry.path()).is_some_and(|it| it <= files.newest_process) {
            result.log_bytes += entry.metadata().map_or(0, |it| it.len());
            if deletes {
                fs::remove_file(entry.path())?;
            }
        }
    }
    if deletes {
        // This fails if a later job with the same name has a log.
        let _ = fs::remove_dir(logs);
        store.remove_inputs(&files.owner, &files.inputs, Duration::ZERO)?;
    }
    Ok(result)
}

/// Whether a record in a folder of the store names another job.
fn has_foreign_record(store: &FileStore, folder: &str, files: &JobFiles) -> io::Result<bool> {
    for name in store.listing(folder).names {
        if RecordName::parse(&name).is_some()
            && let Some((mut file, _)) = store.read(&names::key(folder, &name))?
        {
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;
            if v1::Found::decode(&content[..]).is_ok_and(|it| it.job_id != files.id.0) {
                tracing::warn!("keeping {folder}, which has the checkpoints of another job");
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Runs `muster job-files` under the account of `owner`.
async fn run_as(
    owner: &str,
    order: &v1::JobFilesOrder,
    launch: &LaunchOptions,
) -> io::Result<Vec<v1::JobFilesResult>> {
    let account = match launch.isolation.account_for(owner).await {
        Ok(account) => account,
        // This user's jobs cannot run here.
        Err(Refusal::Permanent(_)) if order.action() != JobFilesAction::DeleteShared => {
            return Ok(vec![v1::JobFilesResult::default(); order.jobs.len()]);
        }
        Err(Refusal::Temporary(it) | Refusal::Permanent(it)) => return Err(io::Error::other(it)),
    };
    let mut command = Command::new(&launch.program);
    command
        .arg0(invoked_name())
        .arg("job-files")
        .env_remove("MUSTER_TOKEN")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    if let Some(account) = &account {
        account.configure(&mut command, None);
    }
    let (mut child, mut bytes) = (command.spawn()?, Vec::new());
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, output) = pipes.ok_or(ErrorKind::BrokenPipe)?;
    input.write_all(&frame::encode(order)).await?;
    output
        .take(MAX_REPORT_BYTES)
        .read_to_end(&mut bytes)
        .await?;
    let status = child.wait().await?;
    match frame::read::<v1::JobFilesReport>(&mut &bytes[..])? {
        Some(report) if report.results.len() == order.jobs.len() => Ok(report.results),
        _ => Err(io::Error::other(format!(
            "`muster job-files` has failed ({status})"
        ))),
    }
}
