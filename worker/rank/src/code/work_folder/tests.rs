//! Tests of working directories that are damaged, deleted or started over.

use super::*;

const SUBMITTED: [(&str, &str); 5] = [
    ("empty", "all rows"),
    ("holes", "all rows"),
    ("missing", "all rows"),
    ("short", "all rows"),
    ("updated", "all rows"),
];

struct Machine {
    disk: tempfile::TempDir,
    work: WorkFolder,
}

impl Machine {
    fn new() -> Self {
        let disk = tempfile::tempdir().unwrap();
        fs::create_dir(disk.path().join("source")).unwrap();
        for (name, text) in SUBMITTED {
            fs::write(disk.path().join("source").join(name), text).unwrap();
        }
        let work = WorkFolder(disk.path().join("work/job"));
        Self { disk, work }
    }

    fn start_rank(&self, fresh_id: Option<&str>) {
        let source = self.disk.path().join("source");
        let index = Index::of(&source, SUBMITTED.map(|(name, _)| Path::new(name))).unwrap();
        self.work.fill(&source, &index, fresh_id).unwrap();
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.work.files().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.work.files().join(name)).ok()
    }

    /// Returns the sorted contents of all files whose name starts with `prefix`.
    fn versions(&self, prefix: &str) -> Vec<String> {
        let entries = archive::list(&self.work.0, |_| false).unwrap();
        let mut texts: Vec<String> = (entries.iter())
            .filter(|(name, _)| {
                name.file_name()
                    .unwrap()
                    .to_string_lossy()
                    .starts_with(prefix)
            })
            .map(|(name, _)| fs::read_to_string(self.work.0.join(name)).unwrap())
            .collect();
        texts.sort();
        texts
    }
}

#[test]
fn copies_that_an_older_release_left_torn_are_repaired_once() {
    let machine = Machine::new();
    machine.start_rank(None);
    fs::remove_file(machine.work.0.join(SYNCED_FILE)).unwrap();
    machine.write("empty", "");
    machine.write("holes", "all\0\0\0ws");
    machine.write("short", "all");
    machine.write("updated", "new");
    fs::remove_file(machine.work.files().join("missing")).unwrap();
    machine.start_rank(None);
    for name in ["empty", "holes", "missing", "short"] {
        assert_eq!(machine.read(name).unwrap(), "all rows", "{name}");
    }
    assert_eq!(machine.versions("updated"), ["new"]);
    assert_eq!(machine.versions("short"), ["all", "all rows"]);

    // From now on, only the job can have emptied a file.
    machine.write("empty", "");
    machine.start_rank(None);
    assert_eq!(machine.read("empty").unwrap(), "");
}

#[test]
fn deleted_working_directory_gets_all_submitted_files_again() {
    let machine = Machine::new();
    machine.start_rank(None);
    fs::remove_dir_all(machine.work.files()).unwrap();
    machine.start_rank(None);
    for (name, text) in SUBMITTED {
        assert_eq!(machine.read(name).unwrap(), text, "{name}");
    }
}

#[test]
fn each_fresh_submission_starts_over_once_and_deletes_nothing() {
    let machine = Machine::new();
    for id in ["first", "second", "third"] {
        machine.start_rank(Some(id));
        assert_eq!(machine.read("ckpt"), None);
        assert_eq!(machine.read("updated").unwrap(), "all rows");
        machine.write("ckpt", id);
        machine.write("updated", id);
        // A restart, a resubmission, and a coordinator that was restored from a backup.
        for later in [Some(id), None, Some("first")] {
            machine.start_rank(later);
            assert_eq!(machine.read("ckpt").unwrap(), id);
        }
    }
    assert_eq!(machine.versions("ckpt"), ["first", "second", "third"]);
}
