//! Staging area for events received with a snapshot. `incoming-INDEX/JOB@OFFSET` holds the events
//! that follow the first OFFSET bytes of the job's file. Staged events are made durable before the
//! snapshot takes effect, and moving them into the job files is idempotent.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use muster_history::EventFile;

use super::{EventFileLengths, EventFilesError, file_path, io_error};
use crate::disk::Disk;

/// The name prefix of staging directories.
const STAGING_PREFIX: &str = "incoming-";

/// Returns the staging directory for the snapshot at log index `index`.
pub(crate) fn staging_folder(events: &Path, index: u64) -> PathBuf {
    events.join(format!("{STAGING_PREFIX}{index}"))
}

/// A file that continues a job's event file from the byte offset given in its name.
pub(crate) struct StagedFile;

impl StagedFile {
    pub(crate) fn name(job: &str, offset: u64) -> String {
        format!("{job}@{offset}")
    }

    fn parse(name: &str) -> Option<(String, u64)> {
        let (job, offset) = name.rsplit_once('@')?;
        Some((job.to_owned(), offset.parse().ok()?))
    }
}

/// Extends the files to at least `lengths` with the events staged for the snapshot at `index`, and
/// removes the events staged for older snapshots. Extra bytes are left to be overwritten when the
/// log is replayed, because truncating thousands of files takes seconds.
pub(super) fn install(
    folder: &Path,
    index: u64,
    lengths: &EventFileLengths,
    disk: &Disk,
) -> Result<(), EventFilesError> {
    let staging = staging_folder(folder, index);
    let staged = list(&staging).map_err(|source| io_error(&staging, source))?;
    for (job, offset) in &staged {
        let path = file_path(folder, job);
        let from = staging.join(StagedFile::name(job, *offset));
        disk.retry(|| append_staged(&path, *offset, &from))
            .map_err(|source| io_error(&path, source))?;
    }
    let files = fs::read_dir(folder).map_err(|source| io_error(folder, source))?;
    let mut found: BTreeMap<String, u64> = BTreeMap::new();
    let mut obsolete = Vec::new();
    for file in files {
        let path = file.map_err(|source| io_error(folder, source))?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.unwrap_or_default();
        if let Some(job) = EventFile::job_of(name) {
            // The files of a removed job may be partly deleted.
            if lengths.contains_key(job) {
                let length = EventFile::open(&file_path(folder, job)).and_then(|file| file.end());
                found.insert(
                    job.to_owned(),
                    length.map_err(|source| io_error(&path, source))?,
                );
            }
        } else if let Some(staged_index) = name.strip_prefix(STAGING_PREFIX) {
            // Keep the events of a newer snapshot, which may still be arriving.
            let staged_index = staged_index.parse().unwrap_or(index);
            if staged_index <= index && path != staging {
                obsolete.push(path);
            }
        }
    }
    for (job, expected) in lengths {
        let found = found.get(job).copied().unwrap_or_default();
        if found < *expected {
            return Err(EventFilesError::Truncated {
                path: file_path(folder, job),
                found,
                expected: *expected,
            });
        }
    }
    if !staged.is_empty() {
        sync(folder).map_err(|source| io_error(folder, source))?;
        obsolete.push(staging);
    }
    for path in obsolete {
        fs::remove_dir_all(&path).map_err(|source| io_error(&path, source))?;
    }
    Ok(())
}

fn list(staging: &Path) -> io::Result<Vec<(String, u64)>> {
    let files = match fs::read_dir(staging) {
        Ok(files) => files,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut staged = Vec::new();
    for file in files {
        let name = file?.file_name();
        staged.extend(name.to_str().and_then(StagedFile::parse));
    }
    Ok(staged)
}

fn append_staged(path: &Path, offset: u64, staged: &Path) -> io::Result<()> {
    let file = EventFile::create(path)?;
    if file.end()? < offset {
        return Err(io::Error::other(format!(
            "the file is shorter than offset {offset}, where the received events start"
        )));
    }
    // This member may have applied and compressed some of the events since it asked for them.
    let mut position = offset.max(file.compressed_end());
    let mut staged = BufReader::with_capacity(1 << 16, File::open(staged)?);
    staged.seek(SeekFrom::Start(position - offset))?;
    file.truncate(position)?;
    while let count @ 1.. = staged.fill_buf()?.len() {
        file.write_at(staged.buffer(), position)?;
        staged.consume(count);
        position += count as u64;
    }
    Ok(())
}

fn sync(folder: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(folder)?)?)
}
