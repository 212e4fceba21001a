//! Discovery of the current user's clusters on this machine. Each cluster writes a small file while
//! it runs, so that commands can find it without a coordinator address. The process holds a lock on
//! the file, so an unlocked file is known to be stale.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use muster_security::{Connector, Login};
use serde::{Deserialize, Serialize};

use crate::client::{Client, Options};
use crate::error::Error;
use crate::user::state_folder;

/// The subdirectory of the state directory that holds the files.
const RUNNING_DIR: &str = "running";

/// The name prefix of a file that is still being written.
const TEMP_PREFIX: &str = ".";

/// The prefix of `LocalCluster::what` for a single-job run, followed by the job's name.
const TRAIN_PREFIX: &str = "train ";

/// A cluster on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCluster {
    /// The subcommand that started the cluster, such as `up` or `train JOB_NAME`.
    pub what: String,
    /// The addresses of its coordinators.
    pub coordinators: Vec<String>,
    /// The time at which the cluster wrote its file, in milliseconds since the Unix epoch.
    since_ms: u128,
    #[serde(default)]
    access: Access,
}

/// The way in which its user connects to a local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Access {
    /// With the user's stored login, if there is one.
    #[default]
    Stored,
    Plaintext,
    /// With the login in this file.
    Login(PathBuf),
}

impl LocalCluster {
    /// Returns a client that calls this cluster at `addresses`, with the cluster's own login if it
    /// has one.
    ///
    /// # Errors
    /// Returns an error if an address is invalid, or the login cannot be read.
    pub fn client(&self, addresses: Vec<String>, options: Options) -> Result<Client, Error> {
        let login = match &self.access {
            Access::Stored => return Client::new(addresses, options),
            Access::Plaintext => None,
            Access::Login(path) => Login::load(path).map_err(|error| Error::Refused {
                code: tonic::Code::Unauthenticated,
                reason: error.to_string(),
            })?,
        };
        let connector = login.map(Connector::with_login).unwrap_or_default();
        Client::with_connector(addresses, options, connector)
    }

    /// Whether the cluster keeps running after a job finishes.
    fn is_persistent(&self) -> bool {
        !self.what.starts_with(TRAIN_PREFIX)
    }

    /// Whether this is the temporary cluster of a local run of `job`.
    #[must_use]
    pub fn is_running_job(&self, job: &str) -> bool {
        self.what.strip_prefix(TRAIN_PREFIX) == Some(job)
    }
}

impl std::fmt::Display for LocalCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            what, coordinators, ..
        } = self;
        write!(f, "`muster {what}` at {}", coordinators.join(","))
    }
}

/// The kind of cluster that a command looks for when it has no coordinator address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// Any cluster is suitable.
    Any,
    /// The command refers to this job.
    Job(&'a str),
    /// The command has a lasting effect, so it needs a long-running cluster.
    LongRunning,
}

/// A guard that keeps a cluster discoverable until it is dropped.
#[derive(Debug)]
pub struct Announcement {
    path: PathBuf,
    _lock: File,
}

impl Drop for Announcement {
    fn drop(&mut self) {
        // If this fails, the next command that finds the file unlocked removes it.
        let _ = fs::remove_file(&self.path);
    }
}

/// Publishes the coordinator addresses of the cluster that `muster <what>` started, until the
/// returned value is dropped. If the file cannot be written, the cluster is reachable only by its
/// address.
#[must_use]
pub fn announce(what: &str, coordinators: &[String]) -> Option<Announcement> {
    publish(what, coordinators, Access::Stored)
}

/// Like [`announce`], but other commands then connect as `client` does, regardless of the user's
/// stored logins. Only the path of a login is published.
#[must_use]
pub fn announce_for(what: &str, coordinators: &[String], client: &Client) -> Option<Announcement> {
    let access = match client.connector().login().and_then(Login::path) {
        Some(path) => Access::Login(std::path::absolute(path).ok()?),
        None => Access::Plaintext,
    };
    publish(what, coordinators, access)
}

fn publish(what: &str, coordinators: &[String], access: Access) -> Option<Announcement> {
    let folder = state_folder().ok()??.join(RUNNING_DIR);
    let announcement = write(&folder, what, coordinators, access);
    announcement
        .inspect_err(|error| {
            let folder = folder.display();
            tracing::debug!(
                "{folder}: {error}; other commands will not discover this cluster automatically"
            );
        })
        .ok()
}

fn write(
    folder: &Path,
    what: &str,
    coordinators: &[String],
    access: Access,
) -> io::Result<Announcement> {
    let cluster = LocalCluster {
        what: what.to_owned(),
        coordinators: coordinators.to_vec(),
        since_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis(),
        access,
    };
    fs::create_dir_all(folder)?;
    let name = format!("{}{}.json", host_prefix(), std::process::id());
    let temp_path = folder.join(format!("{TEMP_PREFIX}{name}"));
    let path = folder.join(name);
    // Users may share the folder, so only the file is private.
    let mut file = muster_security::files::private_options()
        .truncate(true)
        .open(&temp_path)?;
    file.lock()?;
    file.write_all(&serde_json::to_vec(&cluster)?)?;
    // Rename last, so that no command sees the file unlocked.
    fs::rename(&temp_path, &path)?;
    Ok(Announcement { path, _lock: file })
}

/// Returns the file name prefix for this machine. Machines may share a home directory.
fn host_prefix() -> String {
    let machine = rustix::system::uname();
    prefix_for_host(&machine.nodename().to_string_lossy())
}

/// Returns the host name followed by `@`. No host name contains `@`, so one machine's prefix never
/// matches another machine's files.
fn prefix_for_host(machine: &str) -> String {
    format!("{machine}@")
}

/// Returns the current user's clusters on this machine, best match for the purpose first.
#[must_use]
pub fn find(purpose: Purpose<'_>) -> Vec<LocalCluster> {
    match state_folder() {
        Ok(Some(state)) => find_in(&state.join(RUNNING_DIR), purpose),
        _ => Vec::new(),
    }
}

fn find_in(folder: &Path, purpose: Purpose<'_>) -> Vec<LocalCluster> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let local_entries = entries.filter(|entry| {
        let name = entry.file_name();
        name.to_string_lossy().starts_with(&host_prefix())
    });
    let mut clusters: Vec<LocalCluster> = local_entries
        .filter_map(|entry| read(&entry.path()))
        .collect();
    if let Purpose::LongRunning = purpose {
        clusters.retain(LocalCluster::is_persistent);
    }
    clusters.sort_by_key(|cluster| {
        let priority = match purpose {
            Purpose::Job(job) if cluster.is_running_job(job) => 0,
            // A single-job run has no other jobs.
            Purpose::Job(_) if !cluster.is_persistent() => 2,
            _ => 1,
        };
        (priority, std::cmp::Reverse(cluster.since_ms))
    });
    clusters
}

/// Reads a cluster's file, if the process that wrote it is still running.
fn read(path: &Path) -> Option<LocalCluster> {
    let file = File::open(path).ok()?;
    if file.metadata().ok()?.uid() != rustix::process::geteuid().as_raw() {
        return None;
    }
    if file.try_lock_shared().is_ok() {
        // The lock is free, so the process that wrote the file has exited without removing it.
        let _ = fs::remove_file(path);
        return None;
    }
    serde_json::from_reader(file).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_commands(folder: &Path, purpose: Purpose<'_>) -> Vec<String> {
        let matches = find_in(folder, purpose).into_iter();
        matches.map(|cluster| cluster.what).collect()
    }

    #[test]
    fn cluster_is_found_while_its_process_runs() {
        let folder = tempfile::tempdir().unwrap();
        let addresses = ["127.0.0.1:4600".to_owned()];
        assert!(find_commands(folder.path(), Purpose::Any).is_empty());
        let announcement = write(folder.path(), "up", &addresses, Access::Stored).unwrap();
        let [cluster] = &find_in(folder.path(), Purpose::Any)[..] else {
            panic!("expected exactly one cluster");
        };
        assert_eq!(cluster.to_string(), "`muster up` at 127.0.0.1:4600");
        // A crash unlocks the file but does not remove it.
        let path = announcement.path.clone();
        let text = fs::read(&path).unwrap();
        drop(announcement);
        assert!(find_commands(folder.path(), Purpose::Any).is_empty());
        fs::write(&path, text).unwrap();
        assert!(find_commands(folder.path(), Purpose::Any).is_empty());
        assert!(!path.exists());
    }

    #[test]
    fn hosts_with_a_common_name_prefix_have_separate_files() {
        let other = prefix_for_host("node.cluster");
        assert!(!other.starts_with(&prefix_for_host("node")));
    }

    #[test]
    fn single_job_run_is_preferred_only_for_its_own_job() {
        let folder = tempfile::tempdir().unwrap();
        let announce_at = |what: &str, since_ms: u128| {
            let cluster = LocalCluster {
                what: what.to_owned(),
                coordinators: Vec::new(),
                since_ms,
                access: Access::Stored,
            };
            let path = folder
                .path()
                .join(format!("{}{since_ms}.json", host_prefix()));
            let mut file = File::create(path).unwrap();
            file.lock().unwrap();
            file.write_all(&serde_json::to_vec(&cluster).unwrap())
                .unwrap();
            file
        };
        let _running = [
            announce_at("train a", 1),
            announce_at("up", 2),
            announce_at("train b", 3),
        ];
        assert_eq!(
            find_commands(folder.path(), Purpose::Any),
            ["train b", "up", "train a"]
        );
        let for_job_a = find_commands(folder.path(), Purpose::Job("a"));
        assert_eq!(for_job_a, ["train a", "up", "train b"]);
        assert_eq!(find_commands(folder.path(), Purpose::LongRunning), ["up"]);
    }
}
