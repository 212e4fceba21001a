//! Deletes the logs of exited processes once they exceed the limits in the cluster's policy.
//!
//! The coordinators store their own copy of each job's output. A log that is still being forwarded
//! is read through an open file, so deleting it loses no line.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use muster_proto::v1::LogRetention;
use muster_worker_core::agent::ProcessKey;
use tokio::task::JoinHandle;

use crate::tail::{log_path, process_of_log};

const MIN_INTERVAL_MS: u64 = 1_000;
const MAX_INTERVAL_MS: u64 = 60_000;

/// The age below which a log is always kept. Its process may have started after the sweep did.
const MIN_AGE: Duration = Duration::from_secs(1);

/// Schedules the sweeps of a worker's log folder. It does nothing until it is given limits.
#[derive(Debug, Default)]
pub(crate) struct LogSweeper {
    limits: LogRetention,
    /// The start of the last sweep, and its task.
    last: Option<(Instant, JoinHandle<()>)>,
}

impl LogSweeper {
    pub(crate) fn set_limits(&mut self, limits: LogRetention) {
        self.limits = limits;
    }

    /// Starts a sweep on a blocking thread if one is due. The logs of `running` are kept.
    pub(crate) fn poll<'a>(
        &mut self,
        folder: &Path,
        running: impl Iterator<Item = &'a ProcessKey>,
    ) {
        let limits = self.limits;
        let max_age_ms = self.limits.max_age_ms.unwrap_or(u64::MAX);
        let interval = Duration::from_millis(max_age_ms.clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS));
        let is_due = (self.last.as_ref()).is_none_or(|(started_at, task)| {
            task.is_finished() && started_at.elapsed() >= interval
        });
        if limits == LogRetention::default() || !is_due {
            return;
        }
        let running = running.map(|(job, process)| log_path(&folder.join(job), *process));
        let folder = folder.to_owned();
        let running = running.collect();
        let now = SystemTime::now();
        let task = crate::task::spawn_blocking(move || {
            if let Err(error) = sweep(&folder, &running, limits, now) {
                tracing::warn!(folder = %folder.display(), %error, "cannot delete old rank logs");
            }
        });
        self.last = Some((Instant::now(), task));
    }
}

/// Deletes the logs that are too old, and then the oldest of those that exceed the size limit.
fn sweep(
    folder: &Path,
    running: &BTreeSet<PathBuf>,
    limits: LogRetention,
    now: SystemTime,
) -> io::Result<()> {
    let mut logs = Vec::new();
    let mut result = Ok(());
    for job in list(folder, fs::FileType::is_dir)? {
        // An unreadable folder must not keep the other jobs' logs.
        let files = list(&job, fs::FileType::is_file).unwrap_or_else(|error| {
            result = Err(error);
            Vec::new()
        });
        for path in files {
            if process_of_log(&path).is_some()
                && !running.contains(&path)
                && let Ok(metadata) = fs::symlink_metadata(&path)
            {
                // A job can set its log's modification time, but not its change time.
                let changed_s = u64::try_from(metadata.ctime()).unwrap_or_default();
                let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(changed_s + 1);
                let age = now.duration_since(metadata.modified()?.min(changed));
                let age = age.unwrap_or_default();
                logs.push((age, metadata.len(), path));
            }
        }
    }
    logs.sort();
    let mut total_bytes = 0u64;
    for (age, num_bytes, path) in logs {
        total_bytes = total_bytes.saturating_add(num_bytes);
        let is_expired = (limits.max_age_ms).is_some_and(|ms| age > Duration::from_millis(ms));
        let is_excess = limits.max_bytes.is_some_and(|max| total_bytes > max);
        if (is_expired || is_excess) && age > MIN_AGE {
            result = result.and(fs::remove_file(&path));
            // This fails unless the job's folder is now empty.
            let _ = path.parent().map(fs::remove_dir);
        }
    }
    result
}

/// Lists the entries of one type, without following links. A missing folder is empty.
fn list(folder: &Path, is_wanted: fn(&fs::FileType) -> bool) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let has_type = |entry: &&fs::DirEntry| entry.file_type().is_ok_and(|kind| is_wanted(&kind));
    let wanted = entries.iter().filter(has_type);
    Ok(wanted.map(fs::DirEntry::path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the files that remain of these, each given with its age in seconds.
    fn remaining(files: &[(&'static str, u64)], limits: LogRetention) -> Vec<&'static str> {
        let root = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        let folder = root.path().join("logs");
        for (name, age_s) in files {
            let path = folder.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, [0; 100]).unwrap();
            let file = fs::File::open(&path).unwrap();
            file.set_modified(now - Duration::from_secs(*age_s))
                .unwrap();
        }
        let running = [folder.join("running/p1.log")].into();
        sweep(&folder, &running, limits, now).unwrap();
        for job in list(&folder, fs::FileType::is_dir).unwrap() {
            assert!(fs::read_dir(job).unwrap().next().is_some());
        }
        let names = files.iter().map(|(name, _)| *name);
        names.filter(|name| folder.join(name).exists()).collect()
    }

    #[test]
    fn only_old_logs_of_exited_processes_expire() {
        let limits = LogRetention {
            max_age_ms: Some(60_000),
            max_bytes: None,
        };
        let files = [
            ("gone/p1.log", 90),
            ("a/p1.log", 90),
            ("a/p2.log", 30),
            ("a/notes.log", 90),
            ("running/p1.log", 90),
        ];
        let expected = ["a/p2.log", "a/notes.log", "running/p1.log"];
        assert_eq!(remaining(&files, limits), expected);
        assert!(remaining(&[], limits).is_empty());
    }

    #[test]
    fn oldest_logs_above_the_size_limit_are_deleted() {
        let limits = |max_bytes| LogRetention {
            max_age_ms: None,
            max_bytes: Some(max_bytes),
        };
        let files = [("a/p1.log", 30), ("b/p1.log", 20), ("new/p1.log", 0)];
        assert_eq!(remaining(&files, limits(250)), ["b/p1.log", "new/p1.log"]);
        assert_eq!(remaining(&files, limits(1)), ["new/p1.log"]);
    }
}
