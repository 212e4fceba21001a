//! Tests of which receipts make up a checkpoint, and of when their files are deleted.

use std::fs;

use muster_cluster::job::Table;
use muster_cluster::retirement::Commits;
use muster_cluster::state::Provenance;

use super::super::{Commit, describe, map_verified, mark_abandoned, publish, remove_retired};
use super::*;

/// Writes the files of some positions of a group of two, and their receipt.
fn save(folder: &Path, history: u64, step: u64, positions: &[u32]) -> Receipt {
    let file = |position: &u32| {
        let kind = FileKind::Position(*position);
        publish(folder, Step(step), kind, &b"state"[..].into()).unwrap()
    };
    let manifest = Manifest {
        history: History(history),
        generation: Generation(1),
        step: Step(step),
        folder: folder.display().to_string(),
        files: positions.iter().map(file).collect(),
        arena_hash: String::new(),
        optimizer_hash: String::new(),
        trace: "trace".to_owned(),
        identity: "identity".to_owned(),
    };
    let receipt = Receipt {
        checkpoint: Description {
            job: JobName::new("job").unwrap(),
            settings: Table::default(),
            manifest,
            provenance: Provenance::default(),
        },
        num_files: 2,
    };
    receipt.write(folder).unwrap();
    receipt
}

fn newest_step(folder: &Path) -> Option<u64> {
    let receipts = Receipts::read(folder).unwrap();
    let newest = receipts.assemble(|_| true, |at, file| map_verified(at, file, &[]).is_ok());
    newest.map(|it| it.manifest.step.0)
}

#[test]
fn newest_step_is_chosen_whose_files_are_complete_intact_and_agree() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let mut earlier = save(folder, 1, 7, &[0, 1]);
    save(folder, 1, 8, &[0]);
    save(folder, 2, 8, &[1]);
    assert_eq!(newest_step(folder), Some(7));
    let later = save(folder, 1, 8, &[1]).checkpoint.manifest;
    assert_eq!(newest_step(folder), Some(8));
    fs::write(folder.join(&later.files[0].name), "stale").unwrap();
    assert_eq!(newest_step(folder), Some(7));
    earlier.checkpoint.manifest.trace = "other".to_owned();
    earlier.write(folder).unwrap();
    assert_eq!(newest_step(folder), None);
}

#[test]
fn newer_checkpoint_newer_history_and_rewind_supersede_a_receipt() {
    for (history, step, expected) in [(1, 6, Some(7)), (1, 7, None), (1, 8, None), (2, 6, None)] {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        save(folder, 1, 7, &[0, 1]);
        describe(folder, &save(folder, history, step, &[0, 1]).checkpoint).unwrap();
        assert_eq!(newest_step(folder), expected);
        mark_abandoned(folder, |_| true).unwrap();
        assert_eq!(newest_step(folder), None);
    }
}

#[test]
fn commit_retires_earlier_receipts_unless_the_job_keeps_their_step() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    save(folder, 1, 5, &[0]);
    describe(folder, &save(folder, 1, 6, &[0, 1]).checkpoint).unwrap();
    let kept = save(folder, 1, 7, &[0, 1]).checkpoint.manifest.files;
    save(folder, 1, 30, &[0]);
    let commit = Commit {
        step: Step(20),
        previous_step: Step(10),
        kept: &Vec::from_iter(kept.into_iter().map(|file| file.name)),
        commits: Commits::default(),
    };
    assert!(remove_retired(folder, &commit).unwrap().is_empty());
    let objects = files::open(folder).unwrap().children().unwrap().objects;
    let steps = Vec::from_iter(objects.iter().map(|it| &it.name[11..13]));
    assert_eq!(steps, ["07", "07", "07", "30", "30"]);
}

#[test]
fn recorded_receipt_of_version_1_is_read() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/receipts");
    let receipts = Receipts::read(&folder).unwrap();
    assert!(receipts.has_reached(History(1), Step(5)));
}

#[test]
fn state_is_superseded_only_by_a_later_commit_of_a_later_generation() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let is_superseded = |history, generation, step| {
        let receipts = Receipts::read(folder).unwrap();
        receipts.is_superseded(History(history), Generation(generation), Step(step))
    };
    let later = save(folder, 1, 8, &[0, 1]);
    assert!(!is_superseded(1, 0, 7), "a receipt is not a commit");
    describe(folder, &later.checkpoint).unwrap();
    assert!(is_superseded(1, 0, 7));
    assert!(!is_superseded(1, 0, 8));
    assert!(!is_superseded(1, 1, 7));
    assert!(!is_superseded(2, 0, 7));
}
