//! Tests of comparisons with records whose entries are written here, in place of Python.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use muster_cluster::command::Submission;
use muster_cluster::job::JobSpec;
use muster_cluster::job::source::{INPUT_RECORD, Source};
use muster_program::jobs::ProgramSpec;
use serde_json::{Value, json};

use super::record::this_machine;
use super::*;

struct Site {
    root: tempfile::TempDir,
    store: RecordStore,
    spec: JobSpec,
}

impl Site {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let submission = Submission {
            draft: "name = 'p'\nprogram.command = ['python', 'train.py']".to_owned(),
            base_dir: root.path().join("project"),
            ..Submission::default()
        };
        let mut site = Self {
            store: RecordStore::of_local_run(&root.path().join("state/train/p")),
            spec: muster_job::resolver()(&submission, None).unwrap(),
            root,
        };
        site.submit(&Inheritance::default());
        site
    }

    fn submit(&mut self, inheritance: &Inheritance) {
        let folder = self.store.create(&self.spec, inheritance).unwrap();
        self.spec = (self.spec.clone()).with_source_value(INPUT_RECORD, Some(&folder));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("project").join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Creates a file, and returns the entry that counts it by its size and time.
    fn large_file(&self, name: &str) -> Value {
        self.write(name, "old");
        let time = UNIX_EPOCH + Duration::from_secs(1);
        File::open(self.path(name))
            .unwrap()
            .set_modified(time)
            .unwrap();
        json!({"kind": "file", "name": name, "phase": "loop", "size": 3, "modified_ns": 1_000_000_000})
    }

    fn small_file(&self, name: &str, phase: &str) -> Value {
        let mut entry = self.large_file(name);
        entry["digest"] = self.read().key.digest(b"old").into();
        entry["phase"] = phase.into();
        entry
    }

    /// Returns the entry of a folder that is listed now. Later changes have later times.
    fn listing(&self, name: &str) -> Value {
        let folder = File::open(self.path(name)).unwrap();
        folder.set_modified(UNIX_EPOCH).unwrap();
        let changed = || {
            folder.set_modified(UNIX_EPOCH).unwrap();
            let metadata = folder.metadata().unwrap();
            metadata.ctime() * 1_000_000_000 + metadata.ctime_nsec()
        };
        let listed_ns = changed();
        while changed() == listed_ns {}
        json!({"kind": "folder", "name": name, "phase": "start", "modified_ns": 0, "listed_ns": listed_ns})
    }

    fn record_on(&self, machine: &str, entries: &[Value]) {
        let folder = Path::new(self.spec.table().source_value(INPUT_RECORD).unwrap());
        let lines: Vec<String> = entries.iter().map(|entry| format!("{entry}\n")).collect();
        fs::write(
            folder.join(format!("machine-{machine}.jsonl")),
            lines.concat(),
        )
        .unwrap();
    }

    fn record(&self, entries: &[Value]) {
        self.record_on(&this_machine(), entries);
    }

    fn read(&self) -> InputRecord {
        self.store.read(self.spec.table()).unwrap()
    }

    fn compare(&self) -> Comparison {
        let program = ProgramSpec::from_table(self.spec.table());
        self.read().compare(&program.unwrap().unwrap())
    }

    fn changes(&self) -> Vec<String> {
        self.compare().names(|_| true)
    }
}

#[test]
fn small_files_count_by_contents_and_large_ones_by_time() {
    let site = Site::new();
    site.record(&[
        site.small_file("a.json", "start"),
        site.small_file("report.txt", "after"),
        site.large_file("data.bin"),
        site.small_file("own/cache.json", "start"),
        json!({"kind": "written", "name": "own"}),
        json!({"kind": "file", "name": "override.json", "phase": "start"}),
    ]);
    site.write("a.json", "old");
    site.write("own/cache.json", "new");
    site.write("unread.json", "new");
    assert_eq!(site.changes(), [""; 0]);

    for name in ["a.json", "report.txt", "override.json"] {
        site.write(name, "new");
    }
    site.write("data.bin", "old");
    let expected = ["a.json", "data.bin", "override.json", "report.txt"];
    assert_eq!(site.changes(), expected);
    assert_eq!(
        site.compare().names(|it| it.affects_training),
        expected[..3]
    );
}

#[test]
fn listed_folder_changes_only_with_files_of_the_kind_that_is_read() {
    for (added, expected) in [
        ("data/cat/2.png", &["the list of files in data/cat"][..]),
        ("data/dog/1.png", &["the list of files in data"]),
        ("data/cat/notes.txt", &[]),
        ("data/.DS_Store", &[]),
        ("plot.py", &[]),
        ("figures/loss.png", &[]),
    ] {
        let site = Site::new();
        let image = site.large_file("data/cat/1.png");
        site.record(&[
            image,
            site.listing("data/cat"),
            site.listing("data"),
            site.listing("."),
        ]);
        site.write(added, "");
        assert_eq!(site.changes(), expected, "{added}");
    }
}

#[test]
fn copy_of_the_data_on_another_machine_is_not_a_change() {
    let site = Site::new();
    let scratch = site.root.path().join("scratch.bin").display().to_string();
    let entries = [site.large_file(&scratch)];
    site.record_on("another-node", &entries);
    site.write(&scratch, "old");
    assert_eq!(site.changes(), [""; 0]);
    assert!(site.compare().has_unreachable_files);
    site.write(&scratch, "longer");
    assert_eq!(site.changes(), [scratch]);
}

#[test]
fn only_an_imported_library_counts_by_its_version() {
    let site = Site::new();
    site.write("lib/PyYAML-6.1.dist-info/RECORD", "yaml/__init__.py,,");
    site.write("lib/seaborn-2.dist-info/RECORD", "seaborn/__init__.py,,");
    site.record(&[json!({
        "kind": "libraries", "folder": site.path("lib"), "phase": "start", "modules": ["yaml"],
        "distributions": ["pyyaml-6.0.dist-info", "seaborn-1.dist-info"],
    })]);
    assert_eq!(site.changes(), ["the library pyyaml (6.0 to 6.1)"]);
}

#[test]
fn next_record_inherits_the_unchanged_files_and_the_outputs() {
    let mut site = Site::new();
    site.record(&[
        site.large_file("a.png"),
        site.large_file("b.png"),
        json!({"kind": "written", "name": "last.pt"}),
    ]);
    site.write("a.png", "new");
    let inheritance = site.compare().inheritance;
    site.submit(&inheritance);
    site.record(&[site.large_file("last.pt")]);
    assert_eq!(site.changes(), [""; 0]);
    site.write("b.png", "new");
    site.write("last.pt", "new");
    assert_eq!(site.changes(), ["b.png"]);
}

#[test]
fn damaged_entry_is_reported_and_another_key_makes_the_record_unusable() {
    let site = Site::new();
    site.record(&[json!("garbage"), json!({"kind": "of_a_later_release"})]);
    assert_eq!(site.compare().limits.len(), 1);
    fs::write(site.root.path().join("state/inputs/key"), [7; 32]).unwrap();
    assert!(site.store.read(site.spec.table()).is_none());
}

#[test]
fn pruning_keeps_the_records_of_revisions_and_their_copies() {
    let site = Site::new();
    let entry = site.small_file("a.json", "start");
    site.record(std::slice::from_ref(&entry));
    let store = site.root.path().join("state/train/p/inputs");
    let needed = store.join("copies").join(entry["digest"].as_str().unwrap());
    let unused = [store.join("copies/unused"), store.join("5-old")];
    for path in unused.iter().chain([&needed]) {
        fs::write(path, "").unwrap();
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let later = format!("{}-later", now.as_secs() + 60);
    let last = site
        .spec
        .clone()
        .with_source_value(INPUT_RECORD, Some(&later));
    site.store.prune(last.table(), &[site.spec.table()]);
    assert!(needed.exists() && unused.iter().all(|path| !path.exists()));
    site.store.prune(last.table(), &[]);
    assert!(!needed.exists() && site.store.read(site.spec.table()).is_none());
}

#[test]
fn submitted_job_cannot_name_a_store_outside_the_state_directory() {
    for path in ["/home/x/1-a", "../1-a", "/key/1-a", ""] {
        let source = Source::from([(INPUT_RECORD.to_owned(), path.to_owned())]);
        assert!(RecordStore::of_submitted_job(&source).is_none(), "{path}");
    }
}

#[test]
fn stored_record_is_still_read() {
    let site = Site::new();
    let folder = Path::new(site.spec.table().source_value(INPUT_RECORD).unwrap());
    fs::write(site.root.path().join("state/inputs/key"), [0; 32]).unwrap();
    fs::write(
        folder.join("header.json"),
        include_str!("testdata/header.json"),
    )
    .unwrap();
    fs::write(
        folder.join("machine-a.jsonl"),
        include_str!("testdata/machine-a.jsonl"),
    )
    .unwrap();
    site.write("sft.json", "{}");
    site.write("train.py", "edited");
    let record = site.read();
    assert!(record.is_filled() && record.limits.is_empty());
    let missing = StaleOutput {
        name: "result.txt".to_owned(),
        is_missing: true,
        can_be_rewritten: true,
    };
    assert_eq!(record.stale_outputs(&site.path("")), [missing]);
    assert_eq!(
        site.changes(),
        ["the environment variable RECORDED_PENALTY", "train.py"]
    );
}
