//! The roster: one file per rank process, written before the process starts and kept until the
//! coordinator needs no more reports about it. This lets the next daemon find every process and
//! every exit.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use muster_proto::{convert, v1};
use muster_worker_core::agent::{Place, place};
use serde_json::{Value, json};

use crate::process_handle::{ProcessHandle, ProcessIdentity};
use crate::state_folder::replace_file;

/// The environment variable that holds a rank's token.
pub(crate) const TOKEN: &str = "MUSTER_RANK_TOKEN";

/// The persisted state of one process.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    /// The last world and rank assigned to the process.
    pub(crate) key: v1::RankKey,
    pub(crate) token: String,
    /// `None` if the daemon exited before it could record the identity.
    pub(crate) process: Option<ProcessIdentity>,
    /// The exit status, once the process has exited.
    pub(crate) exited: Option<Exit>,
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
    pub(crate) repeats: String,
}

impl Entry {
    /// Opens a handle to the process. Returns `None` if it has exited or never started.
    ///
    /// # Errors
    /// Returns an error if the system call fails.
    pub(crate) fn open(&self) -> io::Result<Option<ProcessHandle>> {
        if self.exited.is_some() {
            return Ok(None);
        }
        let process = self.process;
        let process = process.or_else(|| ProcessIdentity::with_variable(TOKEN, &self.token));
        let Some(process) = process else {
            return Ok(None);
        };
        // After a reboot, another process may have the same pid and start time.
        let handle = process.open()?;
        Ok(handle.filter(|_| process.has_variable(TOKEN, &self.token)))
    }

    fn encode(&self) -> Vec<u8> {
        let exited = self.exited.as_ref();
        let line = json!({
            "job": self.key.job,
            "history": self.key.history,
            "generation": self.key.generation,
            "rank": self.key.rank,
            "process": self.key.process,
            "token": self.token,
            "pid": self.process.map(|process| process.pid),
            "started": self.process.map(|process| process.started),
            "exited": exited.map(|exit| &exit.reason),
            "signal": exited.and_then(|exit| exit.signal),
            "exit_code": exited.and_then(|exit| exit.exit_code),
            "log_tail": exited.map(|exit| &exit.log_tail),
            "repeats": exited.map(|exit| &exit.repeats),
        });
        format!("{line}\n").into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let line: Value = serde_json::from_slice(bytes).ok()?;
        let text = |name: &str| line[name].as_str().map(str::to_owned);
        let small = |name: &str| {
            line[name]
                .as_u64()
                .and_then(|number| number.try_into().ok())
        };
        let process = small("pid").zip(line["started"].as_u64());
        let exited = text("exited").map(|reason| Exit {
            reason,
            signal: small("signal"),
            exit_code: small("exit_code"),
            log_tail: text("log_tail").unwrap_or_default(),
            repeats: text("repeats").unwrap_or_default(),
        });
        Some(Self {
            key: v1::RankKey {
                job: text("job")?,
                history: line["history"].as_u64()?,
                generation: line["generation"].as_u64()?,
                rank: small("rank")?,
                process: line["process"].as_u64()?,
            },
            token: text("token")?,
            process: process.map(|(pid, started)| ProcessIdentity { pid, started }),
            exited,
        })
    }
}

/// The files for all of a worker's processes.
#[derive(Debug)]
pub(crate) struct Roster {
    folder: PathBuf,
    entries: Mutex<BTreeMap<Place, Entry>>,
}

impl Roster {
    /// Reads the files left by an earlier daemon, and removes invalid ones.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created or read.
    pub(crate) fn load(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        let mut entries = BTreeMap::new();
        for file in fs::read_dir(folder)? {
            let path = file?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let entry = fs::read(&path).ok();
            let entry = entry.and_then(|bytes| Entry::decode(&bytes));
            let entry = entry.filter(|entry| is_name(&entry.key.job));
            match entry {
                Some(entry) => drop(entries.insert(place(&entry.key), entry)),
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

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Place, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, (job, process): &Place, extension: &str) -> PathBuf {
        self.folder.join(format!("{job}-p{process}.{extension}"))
    }

    /// Returns the file that stores the read offset of a process's log.
    pub(crate) fn offset_file(&self, place: &Place) -> PathBuf {
        self.path(place, "told")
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
            exited: None,
        };
        let place = place(key);
        replace_file(&self.path(&place, "json"), &entry.encode())?;
        self.lock().insert(place, entry);
        Ok(())
    }

    fn update(&self, place: &Place, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.lock();
        let Some(entry) = entries.get_mut(place) else {
            return;
        };
        let old = entry.clone();
        change(entry);
        if *entry == old {
            return;
        }
        if let Err(error) = replace_file(&self.path(place, "json"), &entry.encode()) {
            let (job, process) = place;
            tracing::warn!("cannot update the file for process {process} of job {job}: {error}");
        }
    }

    /// Records that a process has started.
    pub(crate) fn started(&self, place: &Place, process: ProcessIdentity) {
        self.update(place, |entry| entry.process = Some(process));
    }

    /// Records that a process was assigned this world and rank.
    pub(crate) fn assigned(&self, key: &v1::RankKey) {
        self.update(&place(key), |entry| entry.key = key.clone());
    }

    /// Records that a process has exited.
    pub(crate) fn ended(&self, place: &Place, exit: Exit) {
        self.update(place, |entry| entry.exited = Some(exit));
    }

    /// Removes the files of every process for which `is_needed` returns `false`.
    pub(crate) fn keep(&self, is_needed: impl Fn(&Place) -> bool) {
        self.lock().retain(|place, _| {
            let is_needed = is_needed(place);
            if !is_needed {
                for extension in ["json", "told"] {
                    // The file may never have been written.
                    let _ = fs::remove_file(self.path(place, extension));
                }
            }
            is_needed
        });
    }
}

fn is_name(job: &str) -> bool {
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
    fn next_daemon_reads_the_roster_of_the_previous_one() {
        let folder = std::env::temp_dir().join(format!("muster-roster-{}", std::process::id()));
        let roster = Roster::load(&folder).unwrap();
        roster.add(&key("job", 7), "secret").unwrap();
        roster.add(&key("job", 8), "other").unwrap();
        assert!(roster.add(&key("../job", 9), "").is_err());
        let identity = ProcessIdentity {
            pid: 77,
            started: 4711,
        };
        roster.started(&place(&key("job", 7)), identity);
        let assigned = v1::RankKey {
            generation: 5,
            ..key("job", 7)
        };
        roster.assigned(&assigned);
        let exit = Exit {
            signal: Some(9),
            exit_code: None,
            reason: "signal 9".to_owned(),
            log_tail: "a\nb".to_owned(),
            repeats: "raise the limit".to_owned(),
        };
        roster.ended(&place(&key("job", 8)), exit.clone());
        let file = folder.join("job-p7.json");
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "only the owner may read the token");

        fs::write(folder.join("torn.json"), "{\"job\":").unwrap();
        fs::write(folder.join("job-p9.new"), "").unwrap();
        let next = Roster::load(&folder).unwrap();
        let seven = Entry {
            key: assigned,
            token: "secret".to_owned(),
            process: Some(identity),
            exited: None,
        };
        let eight = Entry {
            key: key("job", 8),
            token: "other".to_owned(),
            process: None,
            exited: Some(exit),
        };
        assert_eq!(next.entries(), [seven.clone(), eight]);
        assert!(!folder.join("torn.json").exists());
        next.keep(|(_, process)| *process == 7);
        assert_eq!(Roster::load(&folder).unwrap().entries(), [seven]);
        fs::remove_dir_all(&folder).unwrap();
    }
}
