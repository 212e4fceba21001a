//! A worker's state directory. It records which daemon holds the lock, the address that ranks
//! connect to, and the current incarnation (numbered run of the worker). The worker's processes are
//! recorded by [`crate::registry`].

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_proto::v1;
use muster_storage::durable;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::process_handle::ProcessIdentity;

/// The time to wait for an earlier daemon to release the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The state directory, locked against other daemons for the lifetime of this value.
#[derive(Debug)]
pub(crate) struct StateFolder {
    folder: PathBuf,
    /// The kernel releases the lock when this process exits for any reason.
    _lock: File,
}

/// One numbered run of a worker, which can span several daemon restarts. Within an incarnation, a
/// process is treated as lost only with proof that it exited.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Incarnation {
    /// The incarnation number, which is higher than all earlier ones.
    pub(crate) number: u64,
    /// The numerics class of its ranks: the machine properties that affect their results, including
    /// the canary (the hash of a small fixed computation).
    pub(crate) class: v1::NumericsClass,
    /// The address at which other machines reach its ranks; `None` in files from older releases.
    pub(crate) host: Option<IpAddr>,
}

impl Incarnation {
    /// Writes the incarnation to the worker's directory.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        let line = json!({
            "incarnation": self.number,
            "build": self.class.build,
            "canary": self.class.canary,
            "libc": self.class.libc,
            "cpu": self.class.cpu,
            "host": self.host.map(|host| host.to_string()),
        });
        durable::write(
            &folder.join(INCARNATION_FILE),
            format!("{line}\n").as_bytes(),
        )
    }
}

/// The file that holds the worker's [`Incarnation`], as JSON.
pub(crate) const INCARNATION_FILE: &str = "life";
/// The file that a daemon locks. It holds that daemon's pid.
const LOCK_FILE: &str = "lock";
/// The file that holds the rank listener's address, and the daemon's pid and start time.
const RANK_LISTENER_FILE: &str = "door";
/// The file that exists while a coordinator has accepted the daemon, for readiness probes.
const READY_FILE: &str = "ready";
/// The directory that holds the process records.
const REGISTRY_DIR: &str = "ranks";
/// The directory that holds the ranks' logs, with one subdirectory per job.
const LOGS_DIR: &str = "logs";

/// Returns a worker's state directory inside a directory that is shared by many workers, for
/// example on a network file system. Older releases used the shared directory itself for a single
/// worker; those files are moved to the first worker that calls this function.
///
/// # Errors
/// Returns an error if the files from an older release cannot be moved.
pub fn worker_state_folder(worker: &str, shared: &Path) -> io::Result<PathBuf> {
    let worker_folder = shared.join("worker").join(worker);
    if worker_folder.join(INCARNATION_FILE).exists() || !shared.join(INCARNATION_FILE).exists() {
        return Ok(worker_folder);
    }
    let lock = open_lock(shared)?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        // A daemon from the older release is still using the directory.
        Err(Errno::WOULDBLOCK) => return Ok(worker_folder),
        Err(error) => return Err(error.into()),
    }
    fs::create_dir_all(worker_folder.join(LOGS_DIR))?;
    let migrate = |name: &Path| match fs::rename(shared.join(name), worker_folder.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    // Move only subdirectories: plain files belong to a coordinator that shares the directory.
    for entry in fs::read_dir(shared.join(LOGS_DIR)).into_iter().flatten() {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            migrate(&Path::new(LOGS_DIR).join(entry.file_name()))?;
        }
    }
    // Move the incarnation last: until it has moved, the next daemon repeats the migration.
    for name in [RANK_LISTENER_FILE, REGISTRY_DIR, INCARNATION_FILE] {
        migrate(Path::new(name))?;
    }
    fs::remove_file(shared.join(LOCK_FILE))?;
    Ok(worker_folder)
}

/// Opens the lock file that restricts a directory to one daemon. It is opened for writing because
/// NFS requires that for an exclusive lock (flock(2)).
fn open_lock(folder: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        // The file may contain the pid of the daemon that holds the lock.
        .truncate(false)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(folder.join(LOCK_FILE))
}

/// Creates or removes the file that readiness probes test.
pub(crate) fn set_ready(folder: &Path, is_ready: bool) {
    let path = folder.join(READY_FILE);
    let result = if is_ready {
        replace_file(&path, b"")
    } else {
        fs::remove_file(&path)
    };
    if let Err(error) = result
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!("cannot update {}: {error}", path.display());
    }
}

impl StateFolder {
    /// Creates the directory if it is missing, and changes nothing that exists.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created.
    pub(crate) fn create(folder: &Path) -> io::Result<()> {
        durable::create_folder(folder.parent().unwrap_or(folder), 0o777)?;
        durable::create_folder(folder, 0o700)
    }

    /// Creates and locks the directory, waiting briefly for an exiting daemon to release the lock.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or another daemon holds the lock. The
    /// message identifies that daemon.
    pub(crate) async fn open(folder: &Path) -> io::Result<Self> {
        Self::create(folder)?;
        let lock = open_lock(folder)?;
        let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
        loop {
            match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => break,
                Err(Errno::WOULDBLOCK) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(LOCK_RETRY_DELAY).await;
                }
                Err(Errno::WOULDBLOCK) => {
                    let text = format!("in use by another worker{}", describe_lock_holder(&lock));
                    return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
                }
                Err(error) => return Err(error.into()),
            }
        }
        lock.set_len(0)?;
        writeln!(&lock, "{}", std::process::id())?;
        set_ready(folder, false);
        // The directory itself keeps its mode if it existed, because it may have other uses.
        for private in [LOGS_DIR, REGISTRY_DIR].map(|name| folder.join(name)) {
            Self::create(&private)?;
            // Some file systems have fixed modes.
            if let Err(error) = fs::set_permissions(&private, Permissions::from_mode(0o700)) {
                tracing::warn!("cannot make {} private: {error}", private.display());
            }
        }
        Ok(Self {
            folder: folder.to_owned(),
            _lock: lock,
        })
    }

    /// Returns the path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.folder
    }

    /// Returns the directory for rank logs.
    pub(crate) fn logs(&self) -> PathBuf {
        self.folder.join(LOGS_DIR)
    }

    /// Returns the directory for the process registry.
    pub(crate) fn ranks(&self) -> PathBuf {
        self.folder.join(REGISTRY_DIR)
    }

    /// Returns the file from which ranks read the address of this daemon's listener.
    pub(crate) fn rank_listener(&self) -> PathBuf {
        self.folder.join(RANK_LISTENER_FILE)
    }

    /// Writes the address of this daemon's rank listener together with the identity of this
    /// process, because another program may take the port after this process exits.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub(crate) fn publish_rank_listener(&self, address: SocketAddr) -> io::Result<()> {
        let Some(identity) = ProcessIdentity::from_pid(std::process::id()) else {
            return Err(io::Error::other(
                "cannot read this process's entry in /proc",
            ));
        };
        let text = format!("{address} {} {}\n", identity.pid, identity.start_time);
        // Write in place: a rank of another user cannot enter this directory, and reopens the file
        // through an inherited descriptor. A rank that finds the file empty tries again.
        let mut file = File::create(self.rank_listener())?;
        // Some file systems have fixed modes.
        let _ = file.set_permissions(Permissions::from_mode(0o644));
        file.write_all(text.as_bytes())
    }

    /// Returns the worker's latest incarnation, or `None` if none is recorded.
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        let text = fs::read(self.folder.join(INCARNATION_FILE)).ok()?;
        let line: Value = serde_json::from_slice(&text).ok()?;
        let field = |name: &str| line[name].as_str().map(str::to_owned);
        Some(Incarnation {
            number: line["incarnation"].as_u64()?,
            class: v1::NumericsClass {
                build: field("build")?,
                canary: field("canary")?,
                libc: field("libc")?,
                cpu: field("cpu")?,
                gpu: String::new(),
            },
            host: field("host").and_then(|host| host.parse().ok()),
        })
    }
}

/// Atomically replaces a file, making it readable only by its owner. Readers see either the old or
/// the new content, never a partial write.
///
/// # Errors
/// Returns an error if writing or renaming fails.
pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(&temp_path)?.write_all(bytes)?;
    // No fsync is needed: these files describe processes, which do not survive a machine crash.
    fs::rename(&temp_path, path)
}

/// Describes the process that holds the lock, or returns an empty string if the file has no pid.
fn describe_lock_holder(file: &File) -> String {
    let mut text = String::new();
    // 20 bytes is enough for any pid.
    let read = file.take(20).read_to_string(&mut text);
    let pid = read.ok().and_then(|_| text.trim().parse::<u32>().ok());
    pid.map_or_else(String::new, |pid| format!(" (pid {pid})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation() -> Incarnation {
        Incarnation {
            number: 7,
            class: v1::NumericsClass {
                build: "b".to_owned(),
                ..v1::NumericsClass::default()
            },
            host: Some(IpAddr::from([10, 0, 0, 2])),
        }
    }

    #[tokio::test]
    async fn each_worker_gets_its_own_folder_in_a_shared_folder() {
        let shared = tempfile::tempdir().unwrap();
        let folders = ["a", "b"].map(|name| worker_state_folder(name, shared.path()).unwrap());
        assert_ne!(folders[0], folders[1]);
        let first = StateFolder::open(&folders[0]).await.unwrap();
        StateFolder::open(&folders[1]).await.unwrap();
        incarnation().write(first.path()).unwrap();
        assert_eq!(first.incarnation(), Some(incarnation()));
        assert_eq!(worker_state_folder("a", shared.path()).unwrap(), folders[0]);
    }

    #[tokio::test]
    async fn state_of_an_older_release_is_migrated_from_the_shared_folder() {
        let shared = tempfile::tempdir().unwrap();
        let older = StateFolder::open(shared.path()).await.unwrap();
        fs::create_dir_all(shared.path().join("ranks")).unwrap();
        fs::write(shared.path().join("ranks/job-p7.json"), "{}").unwrap();
        let line = r#"{"build":"b","canary":"","cpu":"","incarnation":7,"libc":""}"#;
        fs::write(shared.path().join("life"), line).unwrap();
        for logs in ["logs/of-a-rank", "logs"] {
            let logs = shared.path().join(logs);
            fs::create_dir_all(&logs).unwrap();
            fs::write(logs.join("job.jsonl"), "").unwrap();
        }
        let unmigrated = worker_state_folder("a", shared.path()).unwrap();
        assert!(
            !unmigrated.exists(),
            "nothing is moved while the old daemon is running"
        );
        drop(older);
        // A user may have removed the lock file because it looked stale.
        fs::remove_file(shared.path().join("lock")).unwrap();

        let migrated = StateFolder::open(&worker_state_folder("a", shared.path()).unwrap())
            .await
            .unwrap();
        let expected = Incarnation {
            host: None,
            ..incarnation()
        };
        assert_eq!(migrated.incarnation(), Some(expected));
        assert!(migrated.ranks().join("job-p7.json").exists());
        assert!(migrated.logs().join("of-a-rank/job.jsonl").exists());
        let coordinator_log = shared.path().join("logs/job.jsonl");
        assert!(
            coordinator_log.exists(),
            "the coordinator's log is not moved"
        );
        let other = worker_state_folder("b", shared.path()).unwrap();
        assert!(!other.exists(), "only the first worker gets the old state");
    }

    #[tokio::test]
    async fn lock_that_is_a_symbolic_link_is_not_followed() {
        let state = tempfile::tempdir().unwrap();
        let target = state.path().join("target");
        fs::write(&target, "kept").unwrap();
        std::os::unix::fs::symlink(&target, state.path().join(LOCK_FILE)).unwrap();
        StateFolder::open(state.path()).await.unwrap_err();
        assert_eq!(fs::read_to_string(target).unwrap(), "kept");
    }
}
