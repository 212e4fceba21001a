//! The previous run of a job, which `--fresh` replaces: all that the job's folder holds, whatever
//! state a power cut or a kill left it in. The previous run is moved aside before the new one
//! begins, is restored where the new one made no step, and is removed for good when the new one has
//! a checkpoint.
//!
//! ```text
//! JOB/*  --entry by entry-->  JOB/replacing/  --one rename-->  JOB/replaced/  --one rename-->  JOB/removed/
//!        <--entry by entry--                  <--one rename--
//! ```
//! So `replaced` is whole whenever it is there, whatever ends the command. The next command moves
//! back all that it finds in `replacing`, and removes for good all that it finds in `removed`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use muster_proto::event::{Event, What};

use crate::failure::Failure;

/// The folder of the previous run, in the job's folder.
const ASIDE: &str = "replaced";

/// The folder in which the previous run is while it is moved there, or back.
const MOVING: &str = "replacing";

/// The folder of a run that is being removed.
const REMOVED: &str = "removed";

/// The entries of the job's folder that belong to no run.
const KEPT: [&str; 4] = ["lock", ASIDE, MOVING, REMOVED];

/// The run that a newer one replaces.
#[derive(Debug)]
pub(super) struct PreviousRun {
    /// The job's folder.
    folder: PathBuf,
}

impl PreviousRun {
    /// Moves the last run aside, if there was one. Where that run replaced another one itself, and
    /// had no checkpoint yet, the other one stays aside, and the last run is removed.
    pub(super) fn set_aside(folder: &Path) -> Result<Option<Self>, Failure> {
        let previous = Self::recovered(folder)?;
        let is_there = previous.move_aside();
        let is_there = is_there.map_err(|error| previous.failure(&error))?;
        Ok(is_there.then_some(previous))
    }

    /// Removes the last run: nothing could go on from it.
    pub(super) fn discard(folder: &Path) -> Result<(), Failure> {
        let previous = Self::recovered(folder)?;
        let removed = previous.remove_current();
        removed.map_err(|error| previous.failure(&error))
    }

    /// Does what `set_aside` says, and returns whether there is a run aside now.
    fn move_aside(&self) -> io::Result<bool> {
        let (aside, underway) = (self.aside(), self.folder.join(MOVING));
        if aside.exists() {
            let Some(own) = self.checkpoints_of(&self.folder).pop_last() else {
                self.remove_current()?;
                return Ok(true);
            };
            // The last run ended before it had removed the run that it replaced.
            self.remove(&own);
        }
        let entries = self.entries()?;
        if !entries.iter().any(|entry| is_coordinator_folder(entry)) {
            return Ok(false);
        }
        fs::create_dir(&underway)?;
        let moved = move_all(&entries, &underway).and_then(|()| fs::rename(&underway, &aside));
        if moved.is_err() {
            // Some entry cannot be moved, such as a folder on which a disk is mounted: the run
            // stays as it was.
            self.recover()?;
        }
        moved.map(|()| true)
    }

    /// The run that the last one replaced, if the last one has no checkpoint yet. Restores it, and
    /// returns `None`, where the last one made no step.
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

    /// Moves the run back, in place of the newer one, which made no step.
    pub(super) fn restore(self) -> Result<(), Failure> {
        if !self.aside().exists() {
            // The user has removed it to free the disk.
            return Ok(());
        }
        let back = self.remove_current().and_then(|()| {
            fs::rename(self.aside(), self.folder.join(MOVING))?;
            self.recover()
        });
        back.map_err(|error| self.failure(&error))
    }

    /// The previous run of a job's folder, after all interrupted moves and removals there.
    fn recovered(folder: &Path) -> Result<Self, Failure> {
        let previous = Self {
            folder: folder.to_owned(),
        };
        let recovered = previous.recover();
        recovered.map_err(|error| previous.failure(&error))?;
        Ok(previous)
    }

    /// Undoes a move that was interrupted, and finishes a removal.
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

    /// Removes the run for good, with its checkpoints, wherever they are. `new` is the folder of
    /// the newer run's checkpoints, which stays.
    pub(super) fn remove(&self, new: &Path) {
        let (aside, removed) = (self.aside(), self.folder.join(REMOVED));
        for old in self.checkpoints_of(&aside) {
            if old != new && old.is_dir() {
                warn(&old, fs::remove_dir_all(&old));
            }
        }
        // Renamed first, so that half of a run is never taken for a whole one.
        match fs::rename(&aside, &removed) {
            Ok(()) => warn(&removed, fs::remove_dir_all(&removed)),
            Err(error) => warn(&aside, Err(error)),
        }
    }

    /// How to free the disk space of this run, where a checkpoint of the newer one failed for want
    /// of it.
    pub(super) fn disk_space_hint(&self) -> Option<String> {
        let aside = self.aside();
        let checkpoints = self.checkpoints_of(&aside).into_iter();
        let places = std::iter::once(aside).chain(checkpoints);
        let places = places.filter(|place| place.is_dir());
        let places: Vec<String> = places.map(|place| place.display().to_string()).collect();
        (!places.is_empty()).then(|| {
            format!(
                "the run that this one replaces still takes room; to free it, and lose that run, remove {}",
                places.join(" and ")
            )
        })
    }

    /// The folders that a run's own coordinator gave the job for its checkpoints. Checkpoints of
    /// history 0 belong to another cluster, from which the run went on.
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

    /// The entries of the job's folder that belong to the current run.
    fn entries(&self) -> io::Result<Vec<PathBuf>> {
        let mut entries = list(&self.folder)?;
        entries.retain(|entry| !KEPT.iter().any(|kept| entry.ends_with(kept)));
        Ok(entries)
    }

    /// Removes the run that is in the job's folder.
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

    /// The events in the folders of a run's coordinators.
    fn events_of(&self, run: &Path) -> impl Iterator<Item = Event> + use<> {
        let file = format!("events/{}.jsonl", self.job());
        let logs = list(run).unwrap_or_default().into_iter();
        let logs = logs.filter(|entry| is_coordinator_folder(entry));
        let files = logs.filter_map(move |log| fs::File::open(log.join(&file)).ok());
        // A line that a crash cut short is left out.
        files
            .flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
            .filter_map(|line| serde_json::from_str(&line).ok())
    }

    fn failure(&self, error: &io::Error) -> Failure {
        Failure::failed(format!(
            "{}: the last run cannot be moved aside: {error}; remove that folder, or keep state elsewhere \
             with --state",
            self.folder.display()
        ))
    }
}

/// Whether an entry of a job's folder is the data folder of a coordinator.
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

/// Logs a removal that failed, since leftovers do no harm. A path that is gone already was to go.
fn warn(path: &Path, removed: io::Result<()>) {
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!("{}: cannot be removed: {error}", path.display());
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
        /// Where the job has its checkpoints, outside of its folder.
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

        /// Writes a run of this name, with these events.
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

        /// The folder of a run's checkpoints, and the event of one checkpoint.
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
    fn a_run_comes_back_where_the_one_that_replaces_it_made_no_step() {
        let case = Case::new();
        assert!(PreviousRun::set_aside(&case.folder).unwrap().is_none());
        case.run("first", &[STEP]);
        let previous = PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        assert_eq!(case.present(), "");
        case.run("second", &[]);
        previous.restore().unwrap();
        assert_eq!(case.present(), "first");
        // The same where the second run was killed, and the next command is not `--fresh`.
        PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        case.run("second", &[]);
        assert!(PreviousRun::still_kept(&case.folder).unwrap().is_none());
        assert_eq!(case.present(), "first");
        assert!(case.folder.join("lock").exists() && !case.folder.join(ASIDE).exists());
    }

    #[test]
    fn a_run_goes_for_good_with_its_checkpoints_when_the_next_one_has_some() {
        let case = Case::new();
        let (old, event) = case.checkpoint("0000000a", 1);
        let (new, _) = case.checkpoint("0000000b", 1);
        case.run("first", &[STEP, &event]);
        PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        // Started over twice before there is a checkpoint: the first run is what is kept.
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

    /// The command may be killed at any moment of a move: the next one finds the run as it was.
    #[test]
    fn a_move_that_was_interrupted_is_undone_and_a_removal_is_finished() {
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
            let is_there = |entry: &&str| case.folder.join(entry).exists();
            assert!(entries.iter().all(is_there), "{num_moved} were moved");
            assert!(!underway.exists());
        }

        fs::create_dir_all(case.folder.join(REMOVED).join("coordinator")).unwrap();
        assert!(PreviousRun::still_kept(&case.folder).unwrap().is_none());
        assert!(!case.folder.join(REMOVED).exists());
        assert_eq!(case.present(), "first");
    }

    /// The second run was killed between its first checkpoint and the removal of the first run.
    #[test]
    fn a_run_that_has_a_checkpoint_is_what_a_fresh_start_keeps() {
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
    fn a_checkpoint_without_room_has_the_places_told_that_the_last_run_takes() {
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
        // A user who follows the hint has nothing more to remove, and nothing that could be
        // restored.
        fs::remove_dir_all(case.folder.join(ASIDE)).unwrap();
        assert_eq!(previous.disk_space_hint(), None);
        case.run("second", &[STEP]);
        previous.restore().unwrap();
        assert_eq!(case.present(), "second");
    }

    #[test]
    fn the_checkpoints_that_a_run_took_over_from_another_machine_stay_when_it_goes() {
        let case = Case::new();
        let (theirs, taken) = case.checkpoint("0000000a", 0);
        let (own, first) = case.checkpoint("0000000b", 1);
        let (moved, second) = case.checkpoint("0000000c", 2);
        case.run("first", &[&taken, STEP, &first, &second]);
        let previous = PreviousRun::set_aside(&case.folder).unwrap().unwrap();
        previous.remove(&case.checkpoints.join("digits-0000000d"));
        assert!(theirs.exists(), "another run may have no others");
        assert!(!own.exists() && !moved.exists(), "all of its own go");
    }
}
