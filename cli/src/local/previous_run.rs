//! Crash-safe replacement of a job's previous run for `--fresh`. A run is everything in the job's
//! directory, in whatever state a power failure or kill left it. The previous run is moved aside
//! before the new one starts. It is restored if the new run completes no step, and deleted once the
//! new run has a checkpoint.
//!
//! ```text
//! JOB/*  --entry by entry-->  JOB/replacing/  --one rename-->  JOB/replaced/  --one rename-->  JOB/removed/
//!        <--entry by entry--                  <--one rename--
//! ```
//! `replaced` is therefore always complete, however the command is interrupted. The next command
//! moves back anything in `replacing` and deletes anything in `removed`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use muster_proto::event::{Event, What};

use crate::failure::Failure;

/// The subdirectory that holds the previous run.
const ASIDE: &str = "replaced";

/// The subdirectory that holds the previous run while it is being moved aside or back.
const MOVING: &str = "replacing";

/// The subdirectory that holds a run while it is being deleted.
const REMOVED: &str = "removed";

/// The entries of the job's directory that are not part of a run.
const KEPT: [&str; 4] = ["lock", ASIDE, MOVING, REMOVED];

/// The run that a newer one replaces.
#[derive(Debug)]
pub(super) struct PreviousRun {
    /// The job's directory.
    folder: PathBuf,
}

impl PreviousRun {
    /// Moves the last run aside, if there is one. If the last run has no checkpoint and itself
    /// replaced an older run, the older run stays aside and the last run is deleted.
    pub(super) fn set_aside(folder: &Path) -> Result<Option<Self>, Failure> {
        let previous = Self::recovered(folder)?;
        let exists = previous.move_aside();
        let exists = exists.map_err(|error| previous.failure(&error))?;
        Ok(exists.then_some(previous))
    }

    /// Deletes the last run, for jobs that never resume from it.
    pub(super) fn discard(folder: &Path) -> Result<(), Failure> {
        let previous = Self::recovered(folder)?;
        let removed = previous.remove_current();
        removed.map_err(|error| previous.failure(&error))
    }

    /// Implements `set_aside`. Returns whether a run is set aside afterwards.
    fn move_aside(&self) -> io::Result<bool> {
        let (aside, underway) = (self.aside(), self.folder.join(MOVING));
        if aside.exists() {
            let Some(own) = self.checkpoints_of(&self.folder).pop_last() else {
                self.remove_current()?;
                return Ok(true);
            };
            // The last run exited before it deleted the run that it replaced.
            self.remove(&own);
        }
        let entries = self.entries()?;
        if !entries.iter().any(|entry| is_coordinator_folder(entry)) {
            return Ok(false);
        }
        fs::create_dir(&underway)?;
        let moved = move_all(&entries, &underway).and_then(|()| fs::rename(&underway, &aside));
        if moved.is_err() {
            // An entry could not be moved, for example a mount point. Put the run back as it was.
            self.recover()?;
        }
        moved.map(|()| true)
    }

    /// Returns the run that the last run replaced, if it is still set aside. If the last run
    /// completed no step, restores the older run and returns `None`.
    pub(super) fn still_kept(folder: &Path) -> Result<Option<Self>, Failure> {
        let previous = Self::recovered(folder)?;
        if !previous.aside().exists() {
            return Ok(None);
        }
        let is_step = |event: Event| matches!(event.what, What::Step { .. });
        if previous.events_of(folder).any(is_step) {
            return Ok(Some(previous));
        }
        previous.restore()?;
        Ok(None)
    }

    /// Moves this run back in place of the newer one, which completed no step.
    pub(super) fn restore(self) -> Result<(), Failure> {
        if !self.aside().exists() {
            // The user deleted it to free disk space.
            return Ok(());
        }
        let back = self.remove_current().and_then(|()| {
            fs::rename(self.aside(), self.folder.join(MOVING))?;
            self.recover()
        });
        back.map_err(|error| self.failure(&error))
    }

    /// Opens a job's directory after cleaning up any interrupted move or deletion.
    fn recovered(folder: &Path) -> Result<Self, Failure> {
        let previous = Self {
            folder: folder.to_owned(),
        };
        let recovered = previous.recover();
        recovered.map_err(|error| previous.failure(&error))?;
        Ok(previous)
    }

    /// Rolls back an interrupted move and completes an interrupted deletion.
    fn recover(&self) -> io::Result<()> {
        let (underway, removed) = (self.folder.join(MOVING), self.folder.join(REMOVED));
        if underway.exists() {
            move_all(&list(&underway)?, &self.folder)?;
            fs::remove_dir(&underway)?;
        }
        if removed.exists() {
            warn(&removed, fs::remove_dir_all(&removed));
        }
        Ok(())
    }

    /// Permanently deletes the run and its checkpoints, wherever they are stored. `new` is the
    /// newer run's checkpoint directory, which is kept.
    pub(super) fn remove(&self, new: &Path) {
        let (aside, removed) = (self.aside(), self.folder.join(REMOVED));
        for old in self.checkpoints_of(&aside) {
            if old != new && old.is_dir() {
                warn(&old, fs::remove_dir_all(&old));
            }
        }
        // Rename first, so that a partly deleted run is never mistaken for a complete one.
        match fs::rename(&aside, &removed) {
            Ok(()) => warn(&removed, fs::remove_dir_all(&removed)),
            Err(error) => warn(&aside, Err(error)),
        }
    }

    /// Returns advice on freeing this run's disk space, for when the newer run's checkpoint fails
    /// on a full disk.
    pub(super) fn disk_space_hint(&self) -> Option<String> {
        let aside = self.aside();
        let checkpoints = self.checkpoints_of(&aside).into_iter();
        let places = std::iter::once(aside).chain(checkpoints);
        let places = places.filter(|place| place.is_dir());
        let places: Vec<String> = places.map(|place| place.display().to_string()).collect();
        (!places.is_empty()).then(|| {
            format!(
                "the previous run still takes up disk space; to discard it and free the \
                 space, remove {}",
                places.join(" and ")
            )
        })
    }

    /// Returns the checkpoint directories that the run's own coordinator assigned to the job.
    /// Checkpoints in history 0 are excluded: they belong to another cluster from which the run
    /// resumed.
    fn checkpoints_of(&self, run: &Path) -> BTreeSet<PathBuf> {
        let begins = format!("{}-", self.job());
        let own = self.events_of(run).filter(|event| event.history > 0);
        let folders = own.filter_map(|event| match event.what {
            What::Checkpoint { path, .. } => Some(PathBuf::from(path)),
            _ => None,
        });
        let is_of_job = |folder: &PathBuf| {
            let name = folder.file_name().unwrap_or_default();
            name.to_string_lossy().starts_with(&begins)
        };
        folders.filter(is_of_job).collect()
    }

    fn aside(&self) -> PathBuf {
        self.folder.join(ASIDE)
    }

    /// Returns the directory entries that belong to the current run.
    fn entries(&self) -> io::Result<Vec<PathBuf>> {
        let mut entries = list(&self.folder)?;
        entries.retain(|entry| !KEPT.iter().any(|kept| entry.ends_with(kept)));
        Ok(entries)
    }

    /// Deletes the current run.
    fn remove_current(&self) -> io::Result<()> {
        for entry in self.entries()? {
            match entry.is_dir() {
                true => fs::remove_dir_all(&entry)?,
                false => fs::remove_file(&entry)?,
            }
        }
        Ok(())
    }

    fn job(&self) -> String {
        let name = self.folder.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    /// Reads the events stored by a run's coordinators.
    fn events_of(&self, run: &Path) -> impl Iterator<Item = Event> + use<> {
        let file = format!("events/{}.jsonl", self.job());
        let logs = list(run).unwrap_or_default().into_iter();
        let logs = logs.filter(|entry| is_coordinator_folder(entry));
        let files = logs.filter_map(move |log| fs::File::open(log.join(&file)).ok());
        // Skip lines that were truncated by a crash.
        files
            .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
            .filter_map(|line| serde_json::from_str(&line).ok())
    }

    fn failure(&self, error: &io::Error) -> Failure {
        Failure::failed(format!(
            "{}: cannot move the previous run aside: {error}; remove that directory, or \
             choose another with --state",
            self.folder.display()
        ))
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

fn move_all(entries: &[PathBuf], to: &Path) -> io::Result<()> {
    for entry in entries {
        if let Some(name) = entry.file_name() {
            fs::rename(entry, to.join(name))?;
        }
    }
    Ok(())
}

/// Logs a failed deletion as a warning, because leftovers are harmless. A missing path is not an
/// error.
fn warn(path: &Path, removed: io::Result<()>) {
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!("cannot remove {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: &str = r#"{"time":1.0,"job":"digits","history":1,"event":"step","step":1,"loss":1.0,
        "metrics":{},"samples_per_s":1.0,"learning_rate":1.0,"grad_norm":1.0,"generation":1,"total_steps":9,
        "wall_ms":1.0,"contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}"#;

    struct Case {
        _root: tempfile::TempDir,
        folder: PathBuf,
        /// The job's checkpoint directory, outside of its state directory.
        checkpoints: PathBuf,
    }

    impl Case {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let folder = root.path().join("digits");
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("lock"), "1").unwrap();
            Self {
                checkpoints: root.path().join("checkpoints"),
                folder,
                _root: root,
            }
        }

        /// Writes a run with this name and these events.
        fn run(&self, name: &str, events: &[&str]) {
            let events_of = self.folder.join("coordinator/events");
            fs::create_dir_all(&events_of).unwrap();
            let lines = events.iter().map(|event| event.replace('\n', "") + "\n");
            fs::write(events_of.join("digits.jsonl"), lines.collect::<String>()).unwrap();
            fs::write(self.folder.join("coordinator.log"), name).unwrap();
        }

        fn present(&self) -> String {
            fs::read_to_string(self.folder.join("coordinator.log")).unwrap_or_default()
        }

        /// Creates a run's checkpoint directory and returns it with a checkpoint event.
        fn checkpoint(&self, cluster: &str, history: u64) -> (PathBuf, String) {
            let path = self.checkpoints.join(format!("digits-{cluster}"));
            fs::create_dir_all(&path).unwrap();
            let event = format!(
                r#"{{"time":1.0,"job":"digits","history":{history},"event":"checkpoint","step":5,"path":"{}","bytes":1,"manifest_hash":""}}"#,
                path.display()
            );
            (path, event)
        }
    }

    #[test]
    fn previous_run_is_restored_if_the_new_run_completes_no_step() {
        let case = Case::new();
        assert!(PreviousRun::set_aside(&case.folder).unwrap().is_none());
        case.run("first", &[STEP]);
        let previous = PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        assert_eq!(case.present(), "");
        case.run("second", &[]);
        previous.restore().unwrap();
        assert_eq!(case.present(), "first");
        // The same holds if the second run was killed and the next command has no `--fresh`.
        PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        case.run("second", &[]);
        assert!(PreviousRun::still_kept(&case.folder).unwrap().is_none());
        assert_eq!(case.present(), "first");
        assert!(case.folder.join("lock").exists() && !case.folder.join(ASIDE).exists());
    }

    #[test]
    fn previous_run_and_its_checkpoints_are_deleted_after_a_new_checkpoint() {
        let case = Case::new();
        let (old, event) = case.checkpoint("0000000a", 1);
        let (new, _) = case.checkpoint("0000000b", 1);
        case.run("first", &[STEP, &event]);
        PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        // After two fresh starts without a checkpoint, the first run is still the one kept.
        case.run("second", &[STEP]);
        PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        case.run("third", &[STEP]);
        let previous = PreviousRun::still_kept(&case.folder).unwrap().unwrap();
        assert!(old.exists());
        previous.remove(&new);
        assert!(!old.exists() && new.exists());
        assert_eq!(case.present(), "third");
        assert!(!case.folder.join(ASIDE).exists());
    }

    /// The command may be killed at any point of a move. The next command must find the run intact.
    #[test]
    fn interrupted_move_is_rolled_back_and_deletion_is_completed() {
        let case = Case::new();
        case.run("first", &[STEP]);
        fs::create_dir(case.folder.join("checkpoints")).unwrap();
        let entries = ["checkpoints", "coordinator", "coordinator.log"];
        for num_moved in 1..=entries.len() {
            let underway = case.folder.join(MOVING);
            fs::create_dir(&underway).unwrap();
            for entry in &entries[..num_moved] {
                fs::rename(case.folder.join(entry), underway.join(entry)).unwrap();
            }
            assert!(PreviousRun::still_kept(&case.folder).unwrap().is_none());
            let exists = |entry: &&str| case.folder.join(entry).exists();
            assert!(entries.iter().all(exists), "{num_moved} were moved");
            assert!(!underway.exists());
        }

        fs::create_dir_all(case.folder.join(REMOVED).join("coordinator")).unwrap();
        assert!(PreviousRun::still_kept(&case.folder).unwrap().is_none());
        assert!(!case.folder.join(REMOVED).exists());
        assert_eq!(case.present(), "first");
    }

    /// The second run was killed after its first checkpoint but before deleting the first run.
    #[test]
    fn fresh_start_keeps_the_newest_run_with_a_checkpoint() {
        let case = Case::new();
        let (old, of_first) = case.checkpoint("0000000a", 1);
        let (new, of_second) = case.checkpoint("0000000b", 1);
        case.run("first", &[STEP, &of_first]);
        PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        case.run("second", &[STEP, &of_second]);
        let previous = PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        assert!(!old.exists() && new.exists());
        previous.restore().unwrap();
        assert_eq!(case.present(), "second");
    }

    #[test]
    fn disk_space_hint_lists_the_previous_runs_directories() {
        let case = Case::new();
        let (old, event) = case.checkpoint("0000000a", 1);
        case.run("first", &[STEP, &event]);
        let previous = PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        let hint = previous.disk_space_hint().unwrap();
        let places = [&case.folder.join(ASIDE), &old].map(|place| place.display().to_string());
        assert!(
            hint.ends_with(&format!("remove {}", places.join(" and "))),
            "{hint}"
        );
        // After the user follows the hint, there is nothing left to delete or restore.
        fs::remove_dir_all(case.folder.join(ASIDE)).unwrap();
        assert_eq!(previous.disk_space_hint(), None);
        case.run("second", &[STEP]);
        previous.restore().unwrap();
        assert_eq!(case.present(), "second");
    }

    #[test]
    fn checkpoints_adopted_from_another_cluster_are_not_deleted() {
        let case = Case::new();
        let (theirs, taken) = case.checkpoint("0000000a", 0);
        let (own, first) = case.checkpoint("0000000b", 1);
        let (moved, second) = case.checkpoint("0000000c", 2);
        case.run("first", &[&taken, STEP, &first, &second]);
        let previous = PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        previous.remove(&case.checkpoints.join("digits-0000000d"));
        assert!(theirs.exists(), "the other run may depend on them");
        assert!(
            !own.exists() && !moved.exists(),
            "the run's own checkpoints are deleted"
        );
    }
}
