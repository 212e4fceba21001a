//! The files of the kernel cache: locking, integrity checks and cleanup.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, SystemTime};

use muster_rank_engine::audit::Hash;
use muster_trainer::device::store;
use muster_trainer::log_warning;

/// The maximum time to wait for another rank's tuning before this rank tunes for itself.
const LOCK_TIMEOUT: Duration = Duration::from_mins(30);

/// The time after which an unused directory is removed, so that caches of old builds and devices do
/// not accumulate.
const MAX_UNUSED_AGE: Duration = Duration::from_hours(60 * 24);

/// A cache directory that this process has locked.
#[derive(Debug)]
pub(super) struct Folder {
    path: PathBuf,
    /// The hash of a warm-up gradient for each job whose kernels are cached.
    jobs: BTreeMap<String, Hash>,
    _lock: File,
}

impl Folder {
    /// Waits for the lock, and opens a private copy of the cache.
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&path)?;
        let lock = lock_file(&path.join("lock"))?;
        remove_stale_files(&path);
        let working_copy = path.join(unique_name()?);
        // This lock is held until the process exits. If another process can acquire it, the working
        // copy is stale.
        let liveness = File::create(working_copy.with_extension("lock"))?;
        liveness.lock()?;
        std::mem::forget(liveness);
        let working_copy = working_copy.with_extension("db");
        let mut jobs = cached_jobs(&path).unwrap_or_default();
        if !jobs.is_empty() && fs::copy(path.join("known.db"), &working_copy).is_err() {
            jobs.clear();
        }
        store::open(&working_copy);
        if store::is_empty() {
            // The file holds no kernels, regardless of what `known.jobs` lists.
            jobs.clear();
        }
        Ok(Self {
            path,
            jobs,
            _lock: lock,
        })
    }

    /// Returns the path of the directory.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a job's gradient hash if the job's kernels are cached.
    pub(super) fn job_hash(&self, job: &str) -> Option<Hash> {
        self.jobs.get(job).copied()
    }

    /// Saves this process's copy as the shared cache, which then includes the kernels of `job`.
    pub(super) fn save(&mut self, job: &str, hash: Hash) -> io::Result<()> {
        if store::is_empty() {
            return Err(io::Error::other("tuning produced no kernels"));
        }
        let next = |name: &str| self.path.join(format!("next.{name}"));
        let [db, jobs] = ["known.db", "known.jobs"].map(next);
        remove_if_exists(&db)?;
        store::save(&db).map_err(io::Error::other)?;
        self.jobs.insert(job.to_owned(), hash);
        let mut text = format!("{}\n", digest(&db)?);
        for (job, hash) in &self.jobs {
            text += &format!("{} {job}\n", blake3::Hash::from(*hash));
        }
        fs::write(&jobs, text)?;
        // Between the two renames the files do not match, so the cache reads as empty.
        fs::rename(&db, self.path.join("known.db"))?;
        fs::rename(&jobs, self.path.join("known.jobs"))
    }
}

/// Opens a temporary cache that no other process uses.
pub(super) fn open_temporary() {
    let name = unique_name().unwrap_or_else(|_| format!("run-{}", std::process::id()));
    let file = std::env::temp_dir().join(format!("muster-kernels-{name}.db"));
    store::open(&file);
}

/// Locks a file until the returned handle is dropped.
fn lock_file(path: &Path) -> io::Result<File> {
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    if lock.try_lock().is_ok() {
        return Ok(lock);
    }
    tracing::info!("waiting for another rank on this machine to compile and tune kernels");
    let (sender, receiver) = channel();
    thread::Builder::new()
        .name("kernels".to_owned())
        .spawn(move || {
            // If the waiter has timed out, the lock is released immediately.
            let _ = sender.send(lock.lock().map(|()| lock));
        })?;
    receiver.recv_timeout(LOCK_TIMEOUT).unwrap_or_else(|_| {
        let minutes = LOCK_TIMEOUT.as_secs() / 60;
        let message = format!("another rank did not finish tuning within {minutes} minutes");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    })
}

/// Returns a name that is unique to this process.
fn unique_name() -> io::Result<String> {
    let mut random = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let random = u64::from_le_bytes(random);
    Ok(format!("run-{}-{random:016x}", std::process::id()))
}

/// Removes the files of processes that have exited. Returns true if no running process uses the
/// directory. Files that cannot be removed are harmless: they belong to another user or an
/// unreachable machine.
fn remove_stale_files(folder: &Path) -> bool {
    let Ok(entries) = fs::read_dir(folder) else {
        return false;
    };
    let mut have_all_exited = true;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let names: Vec<String> = names.filter(|name| name.starts_with("run-")).collect();
    for name in &names {
        let Some(stem) = name.strip_suffix(".lock") else {
            continue;
        };
        let liveness = folder.join(name);
        let has_exited = File::open(&liveness).is_ok_and(|liveness| liveness.try_lock().is_ok());
        if has_exited {
            let files = names.iter().filter(|name| name.starts_with(stem));
            for file in files.filter(|file| *file != name).chain([name]) {
                let _ = fs::remove_file(folder.join(file));
            }
        }
        have_all_exited &= has_exited;
    }
    have_all_exited
}

/// Removes sibling cache directories that have not been opened for a long time, unless a running
/// process uses them.
pub(super) fn remove_unused(current: &Path, now: SystemTime) {
    let Some(entries) = current.parent().and_then(|root| fs::read_dir(root).ok()) else {
        return;
    };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path != current && is_unused(&path, now).unwrap_or(false) {
            let removed = muster_storage::deletion::delete_all(&path);
            let path = path.display();
            match removed {
                Ok(()) => tracing::info!(%path, "removed an unused kernel cache"),
                Err(error) => {
                    log_warning!(Service, %path, %error, "cannot remove an unused kernel cache");
                }
            }
        }
    }
}

/// Whether `path` is a cache directory that has not been opened for a long time. Opening a cache
/// creates files, which updates the directory's modification time.
fn is_unused(path: &Path, now: SystemTime) -> io::Result<bool> {
    let opened = fs::metadata(path)?.modified()?;
    let is_old = now
        .duration_since(opened)
        .is_ok_and(|age| age > MAX_UNUSED_AGE);
    if !is_old || !path.join("known.jobs").is_file() {
        return Ok(false);
    }
    let lock = File::open(path.join("lock"))?;
    Ok(lock.try_lock().is_ok() && remove_stale_files(path))
}

/// Returns the jobs whose kernels are in `known.db`, or `None` if `known.jobs` does not match that
/// file.
fn cached_jobs(folder: &Path) -> Option<BTreeMap<String, Hash>> {
    let text = fs::read_to_string(folder.join("known.jobs")).ok()?;
    let mut lines = text.lines();
    if lines.next()? != digest(&folder.join("known.db")).ok()? {
        return None;
    }
    let job = |line: &str| {
        let (hash, job) = line.split_once(' ')?;
        Some((job.to_owned(), blake3::Hash::from_hex(hash).ok()?.into()))
    };
    lines.map(job).collect()
}

fn digest(file: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut File::open(file)?, &mut hasher)?;
    Ok(hasher.finalize().to_hex().to_string())
}

fn remove_if_exists(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
