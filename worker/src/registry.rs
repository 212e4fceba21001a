//! The process registry: on-disk records of a worker's rank processes, one JSON file per process. A
//! record is written before its process starts, and deleted once the coordinator no longer needs
//! reports about that process. A restarted daemon uses the records to adopt running processes and
//! to report exited ones.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_proto::{convert, v1};
use muster_worker_core::agent::{ProcessKey, process_key};
use serde::{Deserialize, Serialize};

use crate::limits::RankGroup;
use crate::process_handle::{ProcessHandle, ProcessIdentity};
use crate::state_folder::replace_file;

/// The environment variable that holds the secret with which a rank authenticates to its worker.
pub(crate) const TOKEN_ENV_VAR: &str = "MUSTER_RANK_TOKEN";

/// The extension of the file that holds a process's [`Entry`].
const RECORD_EXTENSION: &str = "json";

/// The extension of the file that holds the offset up to which a process's log has been forwarded.
const LOG_OFFSET_EXTENSION: &str = "told";

/// The persisted state of one process.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    /// The key from the process's latest assignment, with its generation and rank.
    pub(crate) key: v1::RankKey,
    pub(crate) token: String,
    /// `None` if the daemon exited before it could record the process's pid and start time.
    pub(crate) process: Option<ProcessIdentity>,
    /// The boot of the machine in which the process started; `None` in files from older releases.
    pub(crate) boot_id: Option<String>,
    /// The control group that limits the process, if any.
    pub(crate) group: Option<RankGroup>,
    /// The exit status, once the process has exited.
    pub(crate) exit: Option<Exit>,
}

/// The exit status of a process.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Exit {
    pub(crate) reason: String,
    /// The signal that terminated the process, if known.
    pub(crate) signal: Option<u32>,
    /// The exit code of the process, if known.
    pub(crate) exit_code: Option<u32>,
    pub(crate) log_tail: String,
    /// An explanation of why a replacement process would fail in the same way, with a suggested
    /// fix; empty if a replacement might succeed.
    pub(crate) permanent_failure_reason: String,
    /// Whether a full disk kept the process from starting. This is not stored.
    pub(crate) is_disk_full: bool,
}

/// An [`Entry`] as it is stored. The field names are the keys of the file, which daemons of other
/// releases read too.
#[derive(Serialize, Deserialize)]
struct Record {
    boot_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cgroup: Option<RankGroup>,
    exit_code: Option<u32>,
    exited: Option<String>,
    generation: u64,
    history: u64,
    job: String,
    log_tail: Option<String>,
    pid: Option<u32>,
    process: u64,
    rank: u32,
    repeats: Option<String>,
    signal: Option<u32>,
    started: Option<u64>,
    token: String,
}

/// Compares two tokens in constant time. Every local user can reach the rank listener.
pub(crate) fn is_same_token(expected: &[u8], token: &[u8]) -> bool {
    let differences = expected.iter().zip(token).map(|(a, b)| a ^ b);
    expected.len() == token.len() && differences.fold(0, |all, bits| all | bits) == 0
}

impl Entry {
    /// Opens a handle to the process. Returns `None` if it has exited or never started.
    ///
    /// # Errors
    /// Returns an error if the system call fails.
    pub(crate) fn open(&self) -> io::Result<Option<ProcessHandle>> {
        if self.exit.is_some() {
            return Ok(None);
        }
        let process = self.process;
        let process =
            process.or_else(|| ProcessIdentity::find_by_env_var(TOKEN_ENV_VAR, &self.token));
        let Some(process) = process else {
            return Ok(None);
        };
        // After a reboot, another process may have the same pid and start time. The token is only a
        // fallback, because reading another account's environment requires CAP_SYS_PTRACE.
        let is_same_boot = self.boot_id.is_some() && self.boot_id == boot_id();
        let handle = process.open()?;
        Ok(handle.filter(|_| is_same_boot || process.has_env_var(TOKEN_ENV_VAR, &self.token)))
    }

    fn encode(&self) -> Vec<u8> {
        let exit = self.exit.as_ref();
        let record = Record {
            job: self.key.job.clone(),
            history: self.key.history,
            generation: self.key.generation,
            rank: self.key.rank,
            process: self.key.process,
            token: self.token.clone(),
            pid: self.process.map(|process| process.pid),
            started: self.process.map(|process| process.start_time),
            boot_id: self.boot_id.clone(),
            cgroup: self.group.clone(),
            exited: exit.map(|exit| exit.reason.clone()),
            signal: exit.and_then(|exit| exit.signal),
            exit_code: exit.and_then(|exit| exit.exit_code),
            log_tail: exit.map(|exit| exit.log_tail.clone()),
            repeats: exit.map(|exit| exit.permanent_failure_reason.clone()),
        };
        let json = serde_json::to_string(&record).expect("a record has only strings and integers");
        format!("{json}\n").into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let record: Record = serde_json::from_slice(bytes).ok()?;
        let process = record.pid.zip(record.started);
        let exit = record.exited.map(|reason| Exit {
            is_disk_full: false,
            reason,
            signal: record.signal,
            exit_code: record.exit_code,
            log_tail: record.log_tail.unwrap_or_default(),
            permanent_failure_reason: record.repeats.unwrap_or_default(),
        });
        Some(Self {
            key: v1::RankKey {
                job: record.job,
                history: record.history,
                generation: record.generation,
                rank: record.rank,
                process: record.process,
            },
            token: record.token,
            process: process.map(|(pid, start_time)| ProcessIdentity { pid, start_time }),
            boot_id: record.boot_id,
            group: record.cgroup,
            exit,
        })
    }
}

/// The files for all of a worker's processes.
#[derive(Debug)]
pub(crate) struct ProcessRegistry {
    folder: PathBuf,
    entries: Mutex<BTreeMap<ProcessKey, Entry>>,
}

impl ProcessRegistry {
    /// Reads the files left by an earlier daemon, and removes invalid ones.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or read.
    pub(crate) fn load(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        let mut entries = BTreeMap::new();
        for file in fs::read_dir(folder)? {
            let path = file?.path();
            if path
                .extension()
                .is_none_or(|extension| extension != RECORD_EXTENSION)
            {
                continue;
            }
            let entry = fs::read(&path).ok();
            let entry = entry.and_then(|bytes| Entry::decode(&bytes));
            let entry = entry.filter(|entry| is_valid_job_name(&entry.key.job));
            match entry {
                Some(entry) => drop(entries.insert(process_key(&entry.key), entry)),
                None => {
                    tracing::warn!(
                        "{} is not a valid process record; removing it",
                        path.display()
                    );
                    let _ = fs::remove_file(&path);
                }
            }
        }
        Ok(Self {
            folder: folder.to_owned(),
            entries: Mutex::new(entries),
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ProcessKey, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, (job, process): &ProcessKey, extension: &str) -> PathBuf {
        self.folder.join(format!("{job}-p{process}.{extension}"))
    }

    /// Returns the file that stores the read offset of a process's log.
    pub(crate) fn offset_file(&self, process_key: &ProcessKey) -> PathBuf {
        self.path(process_key, LOG_OFFSET_EXTENSION)
    }

    /// Returns all entries, sorted by job and process number.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.lock().values().cloned().collect()
    }

    /// Records a process that is about to start.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. The process must not be started in that
    /// case.
    pub(crate) fn add(&self, key: &v1::RankKey, token: &str) -> io::Result<()> {
        // The job name becomes part of a file name.
        convert::job_name(&key.job).map_err(io::Error::other)?;
        let entry = Entry {
            key: key.clone(),
            token: token.to_owned(),
            process: None,
            boot_id: boot_id(),
            group: None,
            exit: None,
        };
        let process_key = process_key(key);
        replace_file(&self.path(&process_key, RECORD_EXTENSION), &entry.encode())?;
        self.lock().insert(process_key, entry);
        Ok(())
    }

    fn update(&self, process_key: &ProcessKey, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.lock();
        let Some(entry) = entries.get_mut(process_key) else {
            return;
        };
        let old = entry.clone();
        change(entry);
        if *entry == old {
            return;
        }
        if let Err(error) = replace_file(&self.path(process_key, RECORD_EXTENSION), &entry.encode())
        {
            let (job, process) = process_key;
            tracing::warn!("cannot update the file for process {process} of job {job}: {error}");
        }
    }

    /// Records the control group in which a process is about to start.
    pub(crate) fn record_group(&self, process_key: &ProcessKey, group: Option<RankGroup>) {
        self.update(process_key, |entry| entry.group = group);
    }

    /// Returns the control group that limits a process, if any.
    pub(crate) fn group(&self, process_key: &ProcessKey) -> Option<RankGroup> {
        self.lock().get(process_key)?.group.clone()
    }

    /// Records that a process has started.
    pub(crate) fn record_start(&self, process_key: &ProcessKey, process: ProcessIdentity) {
        self.update(process_key, |entry| entry.process = Some(process));
    }

    /// Records the key from a process's latest assignment.
    pub(crate) fn record_assignment(&self, key: &v1::RankKey) {
        self.update(&process_key(key), |entry| entry.key = key.clone());
    }

    /// Records that a process has exited.
    pub(crate) fn record_exit(&self, process_key: &ProcessKey, exit: Exit) {
        self.update(process_key, |entry| entry.exit = Some(exit));
    }

    /// Removes the files of every process for which `is_needed` returns `false`.
    pub(crate) fn retain(&self, is_needed: impl Fn(&ProcessKey) -> bool) {
        self.lock().retain(|process_key, _| {
            let is_needed = is_needed(process_key);
            if !is_needed {
                for extension in [RECORD_EXTENSION, LOG_OFFSET_EXTENSION] {
                    // The file may never have been written.
                    let _ = fs::remove_file(self.path(process_key, extension));
                }
            }
            is_needed
        });
    }
}

/// Returns the random id that the kernel chose at boot.
fn boot_id() -> Option<String> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

fn is_valid_job_name(job: &str) -> bool {
    convert::job_name(job).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn key(job: &str, process: u64) -> v1::RankKey {
        v1::RankKey {
            job: job.to_owned(),
            history: 1,
            generation: 2,
            rank: 3,
            process,
        }
    }

    #[test]
    fn next_daemon_reads_the_records_of_the_previous_one() {
        let folder = std::env::temp_dir().join(format!("muster-registry-{}", std::process::id()));
        let registry = ProcessRegistry::load(&folder).unwrap();
        registry.add(&key("job", 7), "secret").unwrap();
        registry.add(&key("job", 8), "other").unwrap();
        assert!(registry.add(&key("../job", 9), "").is_err());
        let identity = ProcessIdentity {
            pid: 77,
            start_time: 4711,
        };
        registry.record_start(&process_key(&key("job", 7)), identity);
        let new_key = v1::RankKey {
            generation: 5,
            ..key("job", 7)
        };
        registry.record_assignment(&new_key);
        let exit = Exit {
            signal: Some(9),
            exit_code: None,
            reason: "signal 9".to_owned(),
            log_tail: "a\nb".to_owned(),
            permanent_failure_reason: "raise the limit".to_owned(),
            is_disk_full: false,
        };
        registry.record_exit(&process_key(&key("job", 8)), exit.clone());
        let file = folder.join("job-p7.json");
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "only the owner may read the token");

        fs::write(folder.join("torn.json"), "{\"job\":").unwrap();
        fs::write(folder.join("job-p9.new"), "").unwrap();
        let reloaded = ProcessRegistry::load(&folder).unwrap();
        let running_entry = Entry {
            key: new_key,
            token: "secret".to_owned(),
            process: Some(identity),
            boot_id: boot_id(),
            group: None,
            exit: None,
        };
        let exited_entry = Entry {
            key: key("job", 8),
            token: "other".to_owned(),
            process: None,
            boot_id: boot_id(),
            group: None,
            exit: Some(exit),
        };
        assert_eq!(reloaded.entries(), [running_entry.clone(), exited_entry]);
        assert!(!folder.join("torn.json").exists());
        reloaded.retain(|(_, process)| *process == 7);
        assert_eq!(
            ProcessRegistry::load(&folder).unwrap().entries(),
            [running_entry]
        );
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn stored_format_is_stable() {
        let stored = concat!(
            r#"{"boot_id":"b","exit_code":null,"exited":"signal 9","generation":2,"history":1,"#,
            r#""job":"job","log_tail":"a","pid":77,"process":7,"rank":3,"repeats":"","signal":9,"#,
            r#""started":4711,"token":"t"}"#,
            "\n"
        );
        let entry = Entry::decode(stored.as_bytes()).unwrap();
        assert_eq!(entry.encode(), stored.as_bytes());

        // Other releases write fewer keys, or more.
        let other =
            br#"{"job":"job","history":1,"generation":2,"rank":3,"process":7,"token":"t","new":1}"#;
        assert_eq!(Entry::decode(other).unwrap().key, key("job", 7));
    }

    #[test]
    fn process_whose_token_is_not_visible_is_adopted_only_in_the_same_boot() {
        let is_adopted = |boot_id: Option<String>| {
            let entry = Entry {
                key: key("job", 7),
                token: "not in the environment".to_owned(),
                process: ProcessIdentity::from_pid(std::process::id()),
                boot_id,
                group: None,
                exit: None,
            };
            entry.open().unwrap().is_some()
        };
        let boots = [boot_id(), Some("earlier".to_owned()), None];
        assert_eq!(boots.map(is_adopted), [true, false, false]);
    }
}
