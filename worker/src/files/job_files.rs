//! Measures, inspects or deletes the files of jobs on this machine. The daemon handles its own file
//! store and logs. A process under the job's account handles every path that a user can influence.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use muster_cluster::copies::RecordName;
use muster_cluster::retirement::KeepReason;
use muster_cluster::state::{JobFiles, folder_name};
use muster_filestore::{FileStore, names, on_thread};
use muster_proto::frame;
use muster_proto::v1::{self, JobFilesAction, KeptFolder};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use super::unstored::Unstored;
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
        let files = message.clone();
        let store = store.clone();
        let launch = launch.clone();
        let result = on_thread(move || handle_own_files(files, action, &store, &launch)).await;
        let result = result.unwrap_or_else(|error| failure(&error));
        if result.error.is_empty() {
            by_owner.entry(&message.owner).or_default().push(index);
        }
        results.push(result);
    }
    for (owner, indices) in by_owner {
        let jobs = Vec::from_iter(indices.iter().map(|index| order.jobs[*index].clone()));
        let part = v1::JobFilesOrder {
            id: order.id,
            action: order.action,
            jobs,
            used_folders: order.used_folders.clone(),
        };
        let found = tokio::time::timeout(TIMEOUT, run_as(owner, part, &launch)).await;
        let found = found.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let found = found.unwrap_or_else(|error| vec![failure(&error); indices.len()]);
        for (index, found) in indices.into_iter().zip(found) {
            let found = on_thread(move || Ok(examine_unreachable(found))).await;
            let found = found.unwrap_or_else(|error| failure(&error));
            let result = &mut results[index];
            result.error = found.error;
            result.work_bytes = found.work_bytes;
            result.image_bytes = found.image_bytes;
            result.newer_checkpoints = found.newer_checkpoints;
            // Only the logs show that a job has run on a worker that now refuses its owner.
            let has_run_here = result.log_bytes > 0;
            let kept = found.kept.into_iter();
            result
                .kept
                .extend(kept.filter(|it| has_run_here || it.reason() != v1::KeepReason::NoAccount));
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

/// Reports a job's working directories by name, because their paths depend on its account.
fn without_account(job: &v1::JobFiles) -> v1::JobFilesResult {
    let names = BTreeSet::from_iter(job.folders.iter().map(|it| folder_name(it)));
    let kept = names
        .into_iter()
        .map(|name| KeptFolder::new(name.as_ref(), KeepReason::NoAccount));
    v1::JobFilesResult {
        kept: kept.collect(),
        ..v1::JobFilesResult::default()
    }
}

/// Settles whether the folders exist that the job's account cannot see. One that does is a failure.
fn examine_unreachable(mut result: v1::JobFilesResult) -> v1::JobFilesResult {
    for folder in std::mem::take(&mut result.kept) {
        let is_unreachable = folder.reason() == v1::KeepReason::Unreachable;
        match is_unreachable.then(|| Path::new(&folder.path).symlink_metadata()) {
            Some(Ok(_)) => {
                result.error = format!("the job's account is denied access to {:?}", folder.path);
            }
            Some(Err(error)) if error.kind() != ErrorKind::PermissionDenied => {}
            Some(Err(_)) | None => result.kept.push(folder),
        }
    }
    result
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
    if is_running && (deletes || action == JobFilesAction::DeleteShared) {
        return Ok(v1::JobFilesResult {
            is_postponed: true,
            ..failure(&io::Error::other("a process of the job is still exiting"))
        });
    }
    let mut result = v1::JobFilesResult::default();
    for folder in BTreeSet::from_iter(files.folders.iter().map(|it| names::manifest_folder(it))) {
        result.store_bytes += store.folder_bytes(&folder);
        if !deletes && action != JobFilesAction::InspectLocal {
            continue;
        }
        match objection(store, &folder, &files)? {
            Some(reason) => result
                .kept
                .push(KeptFolder::new(&store.folder_path(&folder), reason)),
            None if deletes => store.remove_folder(&folder)?,
            None => {}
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
        for folder in &files.folders {
            Unstored::new(&launch.state_folder).remove(folder_name(folder), u64::MAX);
        }
        // This fails if a later job with the same name has a log.
        let _ = fs::remove_dir(logs);
        store.remove_inputs(&files.owner, &files.inputs, Duration::ZERO)?;
    }
    Ok(result)
}

/// Returns the reason why a folder of the store must stay, if there is one.
fn objection(store: &FileStore, folder: &str, files: &JobFiles) -> io::Result<Option<KeepReason>> {
    let mut is_newer = false;
    for name in store.listing(folder).names {
        is_newer |= files.predates_outputs(&name);
        if let Some(record) = RecordName::parse(&name)
            && let Some((mut file, _)) = store.read(&names::key(folder, &name))?
        {
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;
            if v1::Found::decode(&content[..]).is_ok_and(|it| it.job_id != files.id.0) {
                return Ok(Some(KeepReason::OtherJob));
            }
            is_newer |= files.predates_checkpoint(record.history, record.step);
        }
    }
    Ok(is_newer.then_some(KeepReason::Newer))
}

/// Runs `muster job-files` under the account of `owner`.
async fn run_as(
    owner: &str,
    mut order: v1::JobFilesOrder,
    launch: &LaunchOptions,
) -> io::Result<Vec<v1::JobFilesResult>> {
    let account = match launch.isolation.account_for(owner).await {
        Ok(account) => account,
        // This user's jobs cannot run here.
        Err(Refusal::Permanent(_)) if order.action() != JobFilesAction::DeleteShared => {
            return Ok(order.jobs.iter().map(without_account).collect());
        }
        Err(refusal) => return Err(io::Error::other(refusal.into_reason())),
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
        // The user can read the order, which therefore omits the unrelated paths of other users.
        let folders = order.jobs.iter().flat_map(|job| &job.folders);
        let names = BTreeSet::from_iter(folders.map(|it| folder_name(it)));
        order.used_folders.retain(|used| {
            used.owner == owner || used.path.split('/').any(|part| names.contains(part))
        });
    }
    let mut child = command.spawn()?;
    let mut bytes = Vec::new();
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, output) = pipes.ok_or(ErrorKind::BrokenPipe)?;
    input.write_all(&frame::encode(&order)).await?;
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
