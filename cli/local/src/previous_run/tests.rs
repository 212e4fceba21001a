//! Tests of the backup, restoration and deletion of a previous run.

use super::*;

const STEP: &str = r#"{"time":1.0,"job":"digits","history":1,"event":"step","step":1,"loss":1.0,
    "metrics":{},"samples_per_s":1.0,"learning_rate":1.0,"grad_norm":1.0,"generation":1,"total_steps":9,
    "wall_ms":1.0,"contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}"#;

struct Fixture {
    _root: tempfile::TempDir,
    folder: PathBuf,
    /// The job's checkpoint directory, outside of its state directory.
    checkpoints: PathBuf,
}

impl Fixture {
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
    fn write_run(&self, name: &str, events: &[&str]) {
        let events_dir = self.folder.join("coordinator/events");
        fs::create_dir_all(&events_dir).unwrap();
        let lines = events.iter().map(|event| event.replace('\n', "") + "\n");
        fs::write(events_dir.join("digits.jsonl"), lines.collect::<String>()).unwrap();
        fs::write(self.folder.join("coordinator.log"), name).unwrap();
    }

    fn current_run_name(&self) -> String {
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
    let fixture = Fixture::new();
    assert!(PreviousRun::back_up(&fixture.folder).unwrap().is_none());
    fixture.write_run("first", &[STEP]);
    let previous = PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    assert_eq!(fixture.current_run_name(), "");
    fixture.write_run("second", &[]);
    previous.restore().unwrap();
    assert_eq!(fixture.current_run_name(), "first");
    // The same holds if the second run was killed and the next command has no `--fresh`.
    PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    fixture.write_run("second", &[]);
    assert!(PreviousRun::load_backup(&fixture.folder).unwrap().is_none());
    assert_eq!(fixture.current_run_name(), "first");
    assert!(fixture.folder.join("lock").exists() && !fixture.folder.join(BACKUP_DIR).exists());
}

#[test]
fn previous_run_and_its_checkpoints_are_deleted_after_a_new_checkpoint() {
    let fixture = Fixture::new();
    let (old, event) = fixture.checkpoint("0000000a", 1);
    let (new, _) = fixture.checkpoint("0000000b", 1);
    fixture.write_run("first", &[STEP, &event]);
    PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    // After two fresh starts without a checkpoint, the first run is still the one kept.
    fixture.write_run("second", &[STEP]);
    PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    fixture.write_run("third", &[STEP]);
    let previous = PreviousRun::load_backup(&fixture.folder).unwrap().unwrap();
    assert!(old.exists());
    previous.remove(&new);
    assert!(!old.exists() && new.exists());
    assert_eq!(fixture.current_run_name(), "third");
    assert!(!fixture.folder.join(BACKUP_DIR).exists());
}

/// The command may be killed at any point of a move. The next command must find the run intact.
#[test]
fn interrupted_move_is_rolled_back_and_deletion_is_completed() {
    let fixture = Fixture::new();
    fixture.write_run("first", &[STEP]);
    fs::create_dir(fixture.folder.join("checkpoints")).unwrap();
    let entries = ["checkpoints", "coordinator", "coordinator.log"];
    for num_moved in 1..=entries.len() {
        let staging_dir = fixture.folder.join(STAGING_DIR);
        fs::create_dir(&staging_dir).unwrap();
        for entry in &entries[..num_moved] {
            fs::rename(fixture.folder.join(entry), staging_dir.join(entry)).unwrap();
        }
        assert!(PreviousRun::load_backup(&fixture.folder).unwrap().is_none());
        let exists = |entry: &&str| fixture.folder.join(entry).exists();
        assert!(entries.iter().all(exists), "{num_moved} were moved");
        assert!(!staging_dir.exists());
    }

    fs::create_dir_all(fixture.folder.join(TRASH_DIR).join("coordinator")).unwrap();
    assert!(PreviousRun::load_backup(&fixture.folder).unwrap().is_none());
    assert!(!fixture.folder.join(TRASH_DIR).exists());
    assert_eq!(fixture.current_run_name(), "first");
}

/// The second run was killed after its first checkpoint but before deleting the first run.
#[test]
fn fresh_start_keeps_the_newest_run_with_a_periodic_checkpoint() {
    let fixture = Fixture::new();
    let (old, first_event) = fixture.checkpoint("0000000a", 1);
    let (new, second_event) = fixture.checkpoint("0000000b", 1);
    fixture.write_run("first", &[STEP, &first_event]);
    PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    let (abandoned, last_event) = fixture.checkpoint("0000000c", 1);
    fixture.write_run("failed", &[STEP, &last_event]);
    PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    assert!(old.exists() && !abandoned.exists());

    let later_step = STEP.replace(r#""step":1"#, r#""step":6"#);
    fixture.write_run("second", &[STEP, &second_event, &later_step]);
    let previous = PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    assert!(!old.exists() && new.exists());
    previous.restore().unwrap();
    assert_eq!(fixture.current_run_name(), "second");
}

#[test]
fn files_of_users_and_other_jobs_survive_repeated_fresh_starts() {
    let fixture = Fixture::new();
    let (old, event) = fixture.checkpoint("0000000a", 1);
    let own = old.join("step-00000005-params-0123456789abcdef.safetensors");
    fs::write(&own, "").unwrap();
    fs::write(old.join("notes.txt"), "").unwrap();
    for run in ["first", "second"] {
        fixture.write_run(run, &[STEP, &event]);
        fs::create_dir_all(fixture.folder.join("checkpoints/other-0000000c")).unwrap();
        let previous = PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
        previous.remove(&fixture.checkpoints.join("digits-0000000b"));
        assert!(!fixture.folder.join(BACKUP_DIR).exists());
    }
    assert!(old.join("notes.txt").exists() && !own.exists());
    let trash_dir = fixture.folder.join(TRASH_DIR);
    for run in [trash_dir.join("1"), trash_dir] {
        assert!(run.join("checkpoints/other-0000000c").exists());
        assert!(!run.join("coordinator").exists());
    }
}

#[test]
fn disk_space_hint_lists_the_previous_runs_directories() {
    let fixture = Fixture::new();
    let (old, event) = fixture.checkpoint("0000000a", 1);
    fixture.write_run("first", &[STEP, &event]);
    let previous = PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    let hint = previous.disk_space_hint().unwrap();
    let paths = [&fixture.folder.join(BACKUP_DIR), &old].map(|path| path.display().to_string());
    assert!(
        hint.ends_with(&format!("remove {}", paths.join(" and "))),
        "{hint}"
    );
    // After the user follows the hint, there is nothing left to delete or restore.
    fs::remove_dir_all(fixture.folder.join(BACKUP_DIR)).unwrap();
    assert_eq!(previous.disk_space_hint(), None);
    fixture.write_run("second", &[STEP]);
    previous.restore().unwrap();
    assert_eq!(fixture.current_run_name(), "second");
}

#[test]
fn checkpoints_adopted_from_another_cluster_are_not_deleted() {
    let fixture = Fixture::new();
    let (foreign_checkpoints, adopted) = fixture.checkpoint("0000000a", 0);
    let (own_checkpoints, first) = fixture.checkpoint("0000000b", 1);
    let (later_checkpoints, second) = fixture.checkpoint("0000000c", 2);
    fixture.write_run("first", &[&adopted, STEP, &first, &second]);
    let previous = PreviousRun::back_up(&fixture.folder).unwrap().unwrap();
    previous.remove(&fixture.checkpoints.join("digits-0000000d"));
    assert!(
        foreign_checkpoints.exists(),
        "the other run may depend on them"
    );
    assert!(
        !own_checkpoints.exists() && !later_checkpoints.exists(),
        "the run's own checkpoints are deleted"
    );
}
