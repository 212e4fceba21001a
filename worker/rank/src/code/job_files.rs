//! `muster job-files`: measures or deletes the files that jobs have written under this account.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use muster_cluster::error_chain;
use muster_cluster::state::JobFiles;
use muster_proto::frame;
use muster_proto::v1::{self, JobFilesAction};
use muster_storage::cache::{Cache, used_bytes};
use muster_storage::deletion::delete_all;
use muster_trainer::checkpoint;

use super::work_folder::{CACHE_KIND, WorkFolder, cache_key};

/// Reads a worker's order, carries it out, and writes the report.
///
/// # Errors
/// Returns an error if the order cannot be read or the report cannot be written.
pub fn handle_job_files(mut input: impl Read, mut output: impl Write) -> io::Result<()> {
    let order: v1::JobFilesOrder = frame::read(&mut input)?.ok_or(ErrorKind::UnexpectedEof)?;
    let (action, mut report) = (order.action(), v1::JobFilesReport::default());
    for files in order.jobs {
        let files = JobFiles::try_from(files).map_err(io::Error::other)?;
        let mut result = v1::JobFilesResult::default();
        if let Err(error) = handle(&files, action, &mut result) {
            result.error = error.to_string();
        }
        report.results.push(result);
    }
    output.write_all(&frame::encode(&report))?;
    output.flush()
}

fn handle(
    files: &JobFiles,
    action: JobFilesAction,
    result: &mut v1::JobFilesResult,
) -> io::Result<()> {
    for name in files.folder_names() {
        let id = name.rsplit('-').next().unwrap_or_default();
        // A rank could not have created a directory that cannot be located or reached.
        let Ok(work) = WorkFolder::locate(files.job.as_str(), id) else {
            continue;
        };
        let path = work.path();
        let with_path = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
        match action {
            _ if !path.ends_with(name) || path.symlink_metadata().is_err() => {}
            JobFilesAction::Measure => result.work_bytes += used_bytes(path).map_err(with_path)?,
            JobFilesAction::DeleteLocal => delete_all(path)?,
            JobFilesAction::DeleteShared => {}
        }
    }
    if action == JobFilesAction::Measure {
        return Ok(());
    }
    for input in &files.inputs {
        if let Ok(cache) = Cache::for_user() {
            cache.remove_if_unused(CACHE_KIND, &cache_key(input, true));
            cache.remove_if_unused(CACHE_KIND, &cache_key(input, false));
        }
    }
    for folder in &files.folders {
        let path = Path::new(folder);
        if action == JobFilesAction::DeleteShared || !checkpoint::is_bucket(path) {
            let is_gone = checkpoint::remove_job_folder(path, files);
            if !is_gone.map_err(|error| io::Error::other(error_chain(&error)))? {
                result.kept_folders.push(folder.clone());
            }
        }
    }
    Ok(())
}
