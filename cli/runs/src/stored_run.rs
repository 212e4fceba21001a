//! Reads the job, the events and the output of a local run from its directory, without a coordinator.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use muster_cluster::error_chain;
use muster_cluster::ids::JobName;
use muster_coordinator::{StoredJob, read_stored_job, read_stored_output};
use muster_proto::{JobState, v1};
use muster_storage::TemporaryFolder;
use serde::de::IgnoredAny;

use crate::failure::Failure;
use crate::lock::is_in_use;
use crate::past_runs;
use crate::project::claim::Claim;
use crate::state::state_folder;

/// A local run, whether or not it is running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRun {
    pub name: String,
    pub folder: PathBuf,
}

impl StoredRun {
    #[must_use]
    pub fn new(name: &str, folder: &Path) -> Self {
        Self {
            name: name.to_owned(),
            folder: folder.to_owned(),
        }
    }

    /// Returns the run with this name, or else the torchrun script.
    #[must_use]
    pub fn find(name: &str, state: Option<&Path>) -> Option<Self> {
        let state = std::path::absolute(state_folder(state).ok()?).ok()?;
        let mut kinds = ["train", "run"].into_iter();
        kinds.find_map(|kind| Self::find_in(&state.join(kind), name))
    }

    #[must_use]
    pub fn find_in(runs_dir: &Path, name: &str) -> Option<Self> {
        JobName::new(name).ok()?;
        Some(Self::new(name, &runs_dir.join(name))).filter(|run| !run.members().is_empty())
    }

    /// Returns the folder from which the run was started.
    #[must_use]
    pub fn project_folder(&self) -> Option<PathBuf> {
        Claim::read(&self.folder).map(|(claim, _)| claim.project.folder)
    }

    /// Returns all runs.
    #[must_use]
    pub fn list(state: Option<&Path>) -> Vec<Self> {
        let folders = past_runs::folders(state).into_iter();
        folders
            .filter_map(|folder| Self::find(folder.file_name()?.to_str()?, state))
            .collect()
    }

    /// Returns the job as a restarted coordinator would report it.
    ///
    /// # Errors
    /// Returns an error if the log cannot be read, or does not have the job.
    pub fn read(&self) -> Result<StoredJob, Failure> {
        let scratch = TemporaryFolder::new("muster-log-")?;
        let job = read_stored_job(
            &JobName::new(&self.name).map_err(|error| self.unreadable(&error))?,
            &self.members(),
            &self.folder.join("checkpoints"),
            scratch.path(),
            &muster_job::resolver(),
        );
        let job = job.map_err(|error| self.unreadable(&error))?;
        let mut job = job.ok_or_else(|| past_runs::unknown_job_error(&self.name))?;
        job.view.queue = None;
        if job.view.outcome.is_none() && !is_in_use(&self.folder) {
            job.view = v1::JobView {
                state: JobState::Interrupted.to_string(),
                reason: past_runs::KILLED_REASON.to_owned(),
                world_size: 0,
                ranks: Vec::new(),
                standbys: Vec::new(),
                rank_time: None,
                ..job.view
            };
        }
        Ok(job)
    }

    /// Iterates over the events, oldest first.
    ///
    /// # Errors
    /// Returns an error if the event file cannot be opened.
    pub fn events(
        &self,
    ) -> Result<impl Iterator<Item = Result<v1::EventRecord, Failure>>, Failure> {
        self.events_at(0)
    }

    /// Returns the offset of the last `count` events, which is 0 if there are no more than that.
    ///
    /// # Errors
    /// Returns an error if the event file cannot be read.
    pub fn offset_of_last_events(&self, count: usize) -> Result<u64, Failure> {
        const CHUNK_BYTES: u64 = 64 << 10;
        let search = || {
            let file = self.open_events()?;
            let mut end = file.metadata()?.len();
            let mut num_to_skip = count;
            while end > 0 {
                let start = end.saturating_sub(CHUNK_BYTES);
                let mut bytes = vec![0; (end - start) as usize];
                file.read_exact_at(&mut bytes, start)?;
                for position in memchr::memrchr_iter(b'\n', &bytes) {
                    if num_to_skip == 0 {
                        return Ok(start + position as u64 + 1);
                    }
                    num_to_skip -= 1;
                }
                end = start;
            }
            Ok(0)
        };
        search().map_err(|error: io::Error| self.unreadable(&error))
    }

    fn open_events(&self) -> io::Result<File> {
        let file = format!("events/{}.jsonl", self.name);
        let files = self.members().into_iter().map(|data| data.join(&file));
        let longest = files.max_by_key(|path| path.metadata().map_or(0, |it| it.len()));
        File::open(longest.unwrap_or_default())
    }

    /// Like [`Self::events`], from the event at an offset, which gets the number 0.
    ///
    /// # Errors
    /// Returns an error if the event file cannot be opened.
    pub fn events_at(
        &self,
        offset: u64,
    ) -> Result<impl Iterator<Item = Result<v1::EventRecord, Failure>>, Failure> {
        let mut file = self
            .open_events()
            .map_err(|error| self.unreadable(&error))?;
        file.seek(SeekFrom::Start(offset))?;
        let lines = BufReader::new(file).split(b'\n');
        // Skip lines that a crash left truncated.
        let is_truncated = |line: &Vec<u8>| serde_json::from_slice::<IgnoredAny>(line).is_err();
        let lines = lines.filter(move |line| !line.as_ref().is_ok_and(is_truncated));
        Ok((0..).zip(lines).map(|(seq, line)| {
            let line = line.map_err(|error| self.unreadable(&error))?;
            Ok(v1::EventRecord {
                seq,
                json: String::from_utf8_lossy(&line).into_owned(),
            })
        }))
    }

    /// Returns the stored output of the ranks, oldest first. It starts as late as `is_enough` allows.
    ///
    /// # Errors
    /// Returns an error if the stored output cannot be read.
    pub fn output(
        &self,
        is_enough: &dyn Fn(&[v1::LogRecord]) -> bool,
    ) -> Result<Vec<v1::LogRecord>, Failure> {
        let mut lines = Vec::new();
        for data in self.members() {
            lines.extend(
                read_stored_output(&data, &self.name, is_enough)
                    .map_err(|error| self.unreadable(&error))?,
            );
        }
        lines.sort_by_key(|line| line.seq);
        lines.dedup_by_key(|line| line.seq);
        Ok(lines)
    }

    /// Returns the data directories of the run's coordinators.
    fn members(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        paths.filter(|path| path.join("events").is_dir()).collect()
    }

    fn unreadable(&self, error: &dyn std::error::Error) -> Failure {
        let folder = self.folder.display();
        Failure::bad_input(format!(
            "cannot read the run in {folder}: {}",
            error_chain(error)
        ))
    }
}
