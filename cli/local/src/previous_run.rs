//! Crash-safe replacement of a job's previous run for `--fresh`. A run is everything in the job's
//! directory, even if a crash or power failure left it incomplete. The previous run is moved to a
//! backup directory before the new one starts. It is restored if the new run completes no step, and
//! deleted once the new run has completed or has a periodic checkpoint.
//!
//! ```text
//! JOB/*  --entry by entry-->  JOB/replacing/  --one rename-->  JOB/replaced/  --one rename-->  JOB/removed/
//!        <--entry by entry--                  <--one rename--
//! ```
//! `replaced` is therefore always complete, no matter when the command is interrupted. The next
//! command moves back anything in `replacing` and deletes anything in `removed`. Mount points and
//! the checkpoints of other jobs stay in `removed`, and each command warns of them.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use muster_cluster::ids::FolderId;
use muster_cluster::retirement::KeepReason;
use muster_job::checkpoint::{self, DeletionRecord, Description};
use muster_proto::JobState;
use muster_proto::event::{Event, EventKind};
use muster_runs::failure::Failure;
use muster_storage::deletion::{self, Entry};

/// The subdirectory that holds the previous run.
const BACKUP_DIR: &str = "replaced";

/// The subdirectory that holds the previous run while it is being backed up or restored.
const STAGING_DIR: &str = "replacing";

/// The subdirectory that holds a run while it is being deleted.
const TRASH_DIR: &str = "removed";

/// The subdirectory that holds a run's checkpoint folder, unless the job names another place.
const CHECKPOINTS_DIR: &str = "checkpoints";

/// The entries of the job's directory that are not part of a run.
const RESERVED_ENTRIES: [&str; 4] = ["lock", BACKUP_DIR, STAGING_DIR, TRASH_DIR];

/// The backup of a run that a newer run replaces.
#[derive(Debug)]
pub(crate) struct PreviousRun {
    /// The job's directory.
    folder: PathBuf,
}

/// Follows the events of a run, to tell when it can stand in for the run that it replaces.
#[derive(Debug, Default)]
pub(crate) struct OwnProgress {
    /// The step and the folder of the submission's first checkpoint.
    checkpoint: Option<(u64, PathBuf)>,
    last_step: u64,
}

impl OwnProgress {
    /// Returns the run's checkpoint folder if it has completed, or has trained on after a
    /// checkpoint. The checkpoint of a failure or a stop has no later step.
    pub(crate) fn record(&mut self, event: &EventKind) -> Option<PathBuf> {
        match event {
            EventKind::Submitted { .. } => *self = Self::default(),
            EventKind::Checkpoint { step, path, .. } => {
                self.checkpoint.get_or_insert((*step, path.into()));
            }
            // A checkpoint is committed in the background, so either event may come first.
            EventKind::Step { step, .. } => self.last_step = *step,
            EventKind::Finished { state, path, .. }
                if *state == JobState::Completed && !path.is_empty() =>
            {
                return Some(path.into());
            }
            _ => {}
        }
        let (step, folder) = self.checkpoint.as_ref()?;
        (*step < self.last_step).then(|| folder.clone())
    }
}

impl PreviousRun {
    /// Moves the last run, if any, to the backup directory. As an exception, if a backup already
    /// exists and the last run has not replaced it, keeps that backup and deletes the last run.
    pub(crate) fn back_up(folder: &Path) -> Result<Option<Self>, Failure> {
        let previous = Self::open(folder)?;
        let exists = previous.move_to_backup();
        let exists = exists.map_err(|error| previous.to_failure(&error))?;
        Ok(exists.then_some(previous))
    }

    /// Whether a job's directory has a backup, or a part of one.
    pub(crate) fn is_set_aside(folder: &Path) -> bool {
        folder.join(BACKUP_DIR).exists() || folder.join(STAGING_DIR).exists()
    }

    /// Deletes the last run, for jobs that never resume from it.
    pub(crate) fn discard(folder: &Path) -> Result<(), Failure> {
        let previous = Self::open(folder)?;
        let result = previous.remove_current();
        result.map_err(|error| previous.to_failure(&error))
    }

    /// Implements `back_up`. Returns whether a backup exists afterwards.
    fn move_to_backup(&self) -> io::Result<bool> {
        let backup_dir = self.backup_dir();
        let staging_dir = self.folder.join(STAGING_DIR);
        if backup_dir.exists() {
            let mut progress = OwnProgress::default();
            let events = self
                .read_events(&self.folder)
                .filter(|event| event.history > 0);
            let Some(latest_checkpoints) = events
                .filter_map(|event| progress.record(&event.what))
                .last()
            else {
                self.remove_checkpoints(&self.folder, &self.checkpoint_folders(&backup_dir));
                self.remove_current()?;
                return Ok(true);
            };
            // The last run exited before it could delete the backup, so delete the backup here.
            self.remove(&latest_checkpoints);
        }
        let entries = self.entries()?;
        if !entries.iter().any(|entry| is_coordinator_folder(entry)) {
            return Ok(false);
        }
        fs::create_dir(&staging_dir)?;
        let result =
            move_all(&entries, &staging_dir).and_then(|()| fs::rename(&staging_dir, &backup_dir));
        if result.is_err() {
            // An entry could not be moved, for example a mount point. Put the run back as it was.
            self.recover()?;
        }
        result.map(|()| true)
    }

    /// Returns the backup that an earlier `--fresh` run left behind, if any. If that `--fresh` run
    /// completed no step, restores the backup instead and returns `None`.
    pub(crate) fn load_backup(folder: &Path) -> Result<Option<Self>, Failure> {
        let previous = Self::open(folder)?;
        if !previous.backup_dir().exists() {
            return Ok(None);
        }
        let is_step = |event: Event| matches!(event.what, EventKind::Step { .. });
        if previous.read_events(folder).any(is_step) {
            return Ok(Some(previous));
        }
        previous.restore()?;
        Ok(None)
    }

    /// Restores the backup, replacing a newer run that completed no step.
    pub(crate) fn restore(self) -> Result<(), Failure> {
        if !self.backup_dir().exists() {
            // The user deleted the backup to free disk space.
            return Ok(());
        }
        let result = self.remove_current().and_then(|()| {
            fs::rename(self.backup_dir(), self.folder.join(STAGING_DIR))?;
            self.recover()
        });
        result.map_err(|error| self.to_failure(&error))
    }

    /// Opens a job's directory after cleaning up any interrupted move or deletion.
    fn open(folder: &Path) -> Result<Self, Failure> {
        let previous = Self {
            folder: folder.to_owned(),
        };
        let result = previous.recover();
        result.map_err(|error| previous.to_failure(&error))?;
        Ok(previous)
    }

    /// Rolls back an interrupted move and completes an interrupted deletion.
    fn recover(&self) -> io::Result<()> {
        let staging_dir = self.folder.join(STAGING_DIR);
        if staging_dir.exists() {
            move_all(&list(&staging_dir)?, &self.folder)?;
            fs::remove_dir(&staging_dir)?;
        }
        self.empty_trash();
        Ok(())
    }

    /// Deletes a part of a run. Returns the checkpoint folders of other jobs, which are kept.
    fn delete(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let job = self.job_name();
        deletion::delete(path, |entry| is_other_jobs_checkpoints(entry, &job))
    }

    fn empty_trash(&self) {
        match self.delete(&self.folder.join(TRASH_DIR)) {
            Ok(kept) => {
                for path in kept {
                    warn_of_kept(&path, KeepReason::OtherJob);
                }
            }
            Err(error) => tracing::warn!("{error}"),
        }
    }

    /// Moves a part of a run beside whatever earlier deletions have left in the trash.
    fn move_to_trash(&self, path: &Path) -> io::Result<()> {
        let trash_dir = self.folder.join(TRASH_DIR);
        // This creates no directory, because the disk may be full.
        let mut destination = trash_dir.clone();
        let mut number = 0;
        while destination.symlink_metadata().is_ok() {
            number += 1;
            destination = trash_dir.join(number.to_string());
        }
        fs::rename(path, destination)
    }

    /// Permanently deletes the backed-up run and its checkpoints, wherever they are stored. `new`
    /// is the newer run's checkpoint directory, which is kept.
    pub(crate) fn remove(&self, new: &Path) {
        let backup_dir = self.backup_dir();
        self.remove_checkpoints(&backup_dir, &BTreeSet::from([new.to_owned()]));
        // Rename first, so that a partly deleted run is never mistaken for a complete one.
        match self.move_to_trash(&backup_dir) {
            Ok(()) => self.empty_trash(),
            // The user deleted the backup to free disk space.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!("cannot delete {backup_dir:?}: {error}"),
        }
    }

    /// Deletes the checkpoint folders of the run in `run`, apart from those in `kept`.
    fn remove_checkpoints(&self, run: &Path, kept: &BTreeSet<PathBuf>) {
        let newest = self.read_events(run).map(|it| it.history).max();
        let record = NewestHistory(newest.unwrap_or_default());
        for old in self.checkpoint_folders(run).difference(kept) {
            match checkpoint::remove_folder(old, &record) {
                Ok(None) => {}
                Ok(Some(reason)) => warn_of_kept(old, reason),
                Err(error) => tracing::warn!("{error}"),
            }
        }
    }

    /// Returns the folder that now has the backed-up run's checkpoints, if it has any.
    pub(crate) fn kept_checkpoints(&self) -> Option<PathBuf> {
        let backup_dir = self.backup_dir();
        let original = self.checkpoint_folders(&backup_dir).pop_last()?;
        match original.strip_prefix(&self.folder) {
            Ok(name) => Some(backup_dir.join(name)),
            Err(_) => Some(original),
        }
    }

    /// Returns advice on freeing the backup's disk space. It is shown if the newer run cannot write
    /// a checkpoint because the disk is full.
    pub(crate) fn disk_space_hint(&self) -> Option<String> {
        let backup_dir = self.backup_dir();
        let checkpoints = self.checkpoint_folders(&backup_dir).into_iter();
        let paths = std::iter::once(backup_dir).chain(checkpoints);
        let paths = paths.filter(|path| path.is_dir());
        let paths: Vec<String> = paths.map(|path| path.display().to_string()).collect();
        (!paths.is_empty()).then(|| {
            format!(
                "the previous run still takes up disk space; to discard it and free the \
                 space, remove {}",
                paths.join(" and ")
            )
        })
    }

    /// Returns the checkpoint directories that the run's own coordinator assigned to the job. Skips
    /// events with `history` 0, which describe checkpoints that the run adopted from another
    /// cluster.
    fn checkpoint_folders(&self, run: &Path) -> BTreeSet<PathBuf> {
        let prefix = format!("{}-", self.job_name());
        let local_events = self.read_events(run).filter(|event| event.history > 0);
        let folders = local_events.filter_map(|event| match event.what {
            EventKind::Checkpoint { path, .. } => Some(PathBuf::from(path)),
            _ => None,
        });
        let belongs_to_job = |folder: &PathBuf| {
            let name = folder.file_name().unwrap_or_default();
            name.to_string_lossy().starts_with(&prefix)
        };
        folders.filter(belongs_to_job).collect()
    }

    fn backup_dir(&self) -> PathBuf {
        self.folder.join(BACKUP_DIR)
    }

    /// Returns the directory entries that belong to the current run.
    fn entries(&self) -> io::Result<Vec<PathBuf>> {
        let mut entries = list(&self.folder)?;
        entries.retain(|entry| {
            !RESERVED_ENTRIES
                .iter()
                .any(|reserved| entry.ends_with(reserved))
        });
        Ok(entries)
    }

    /// Deletes the current run. Whatever must stay is moved out of the next run's way.
    fn remove_current(&self) -> io::Result<()> {
        let mut leftovers = self.entries()?;
        leftovers.retain(|entry| !self.delete(entry).is_ok_and(|kept| kept.is_empty()));
        if leftovers.is_empty() {
            return Ok(());
        }
        let trash_dir = self.folder.join(TRASH_DIR);
        fs::create_dir_all(&trash_dir)?;
        let destination = tempfile::Builder::new()
            .prefix("run-")
            .tempdir_in(trash_dir)?;
        let moved = move_all(&leftovers, &destination.keep());
        self.empty_trash();
        moved
    }

    fn job_name(&self) -> String {
        let name = self.folder.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Reads the events stored by a run's coordinators.
    fn read_events(&self, run: &Path) -> impl Iterator<Item = Event> + use<> {
        let file = format!("events/{}.jsonl", self.job_name());
        let logs = list(run).unwrap_or_default().into_iter();
        let logs = logs.filter(|entry| is_coordinator_folder(entry));
        let files = logs.filter_map(move |log| fs::File::open(log.join(&file)).ok());
        // Skip lines that were truncated by a crash.
        files
            .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
            .filter_map(|line| serde_json::from_str(&line).ok())
    }

    fn to_failure(&self, error: &io::Error) -> Failure {
        Failure::failed(format!(
            "{}: cannot move the previous run aside: {error}; remove that directory, or \
             choose another with --state",
            self.folder.display()
        ))
    }
}

/// The newest history in a run's events. A copy of the job's directory has the same checkpoint
/// folder, and may have been resumed since.
struct NewestHistory(u64);

impl DeletionRecord for NewestHistory {
    fn objection(&self, checkpoint: &Description) -> Option<KeepReason> {
        (checkpoint.manifest.history.0 > self.0).then_some(KeepReason::Newer)
    }
}

/// Whether an entry of a job's directory is a coordinator's data directory.
fn is_coordinator_folder(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("coordinator") && entry.is_dir()
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(folder)?
        .map(|entry| Ok(entry?.path()))
        .collect()
}

fn move_all(entries: &[PathBuf], destination: &Path) -> io::Result<()> {
    for entry in entries {
        if let Some(name) = entry.file_name() {
            fs::rename(entry, destination.join(name))?;
        }
    }
    Ok(())
}

/// Whether an entry is the checkpoint folder of a job that was pointed at this job's directory.
fn is_other_jobs_checkpoints(entry: Entry<'_>, job: &str) -> bool {
    let owner = entry.name().rsplit_once('-').map(|(owner, _id)| owner);
    entry.is_folder
        && entry
            .path
            .parent()
            .is_some_and(|it| it.ends_with(CHECKPOINTS_DIR))
        && FolderId::of_folder(entry.name()).is_some()
        && owner != Some(job)
}

fn warn_of_kept(path: &Path, reason: KeepReason) {
    tracing::warn!("keeping {path:?}: {reason}");
}
