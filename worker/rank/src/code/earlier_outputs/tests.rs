//! Tests of restores from the archives of release 0.6.0, which have no listing, and from recorded ones.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::process::Command;
use std::time::{Duration, SystemTime};

use muster_cluster::ids::{Generation, History};

use super::*;

/// Returns the entry and the content of an archive that the world `generation` has left.
fn archive_of(generation: u64, files: &[(&str, &str)]) -> (v1::StoredOutputs, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(folder.path().join(name), text).unwrap();
    }
    let names = Vec::from_iter(files.iter().map(|(name, _)| PathBuf::from(name)));
    let mut content = Vec::new();
    archive::pack(folder.path(), &names, &mut content).unwrap();
    let summary = serde_json::json!({ "directory_id": generation, "generation": generation });
    content.extend(format!("\n{summary}").bytes());
    let file = v1::FileRef {
        name: generation.to_string(),
        hash: blake3::hash(&content).to_string(),
        ..v1::FileRef::default()
    };
    let stored = v1::StoredOutputs {
        file: Some(file),
        ..v1::StoredOutputs::default()
    };
    (stored, content)
}

struct Directory {
    work: WorkFolder,
    _folder: tempfile::TempDir,
}

impl Directory {
    fn after_world(generation: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let work = WorkFolder(folder.path().to_owned());
        fs::create_dir(work.files()).unwrap();
        (work.record_world(History(1), Generation(generation))).unwrap();
        Self {
            work,
            _folder: folder,
        }
    }

    fn write(&self, name: &str, modified: SystemTime) {
        let path = self.work.files().join(name);
        fs::write(&path, "local").unwrap();
        File::open(path).unwrap().set_modified(modified).unwrap();
    }

    fn restore(&self, archives: &[(v1::StoredOutputs, Vec<u8>)]) -> io::Result<()> {
        let earlier = v1::EarlierOutputs {
            generation: 9,
            archives: archives.iter().map(|it| it.0.clone()).collect(),
            has_own: true,
            ..v1::EarlierOutputs::default()
        };
        let fetch = |stored: &v1::StoredOutputs, _: &v1::FileRef| -> io::Result<Box<dyn Read>> {
            let (_, content) = archives.iter().find(|it| it.0 == *stored).unwrap();
            Ok(Box::new(Cursor::new(content.clone())))
        };
        let root = self.work.files();
        Restore::run(&self.work, &root, &Index::default(), &earlier, &fetch)
    }

    /// Returns the contents of each file, with the other versions that were kept beside it.
    fn contents(&self) -> Vec<String> {
        let root = self.work.files();
        let mut versions = BTreeMap::<String, Vec<String>>::new();
        for (name, _) in archive::list(&root, |_| false).unwrap() {
            let stem = name.file_stem().unwrap().to_string_lossy().into_owned();
            let text = fs::read_to_string(root.join(name)).unwrap();
            versions.entry(stem).or_default().push(text);
        }
        Vec::from_iter(
            versions
                .iter()
                .map(|(name, it)| format!("{name}={}", it.join(","))),
        )
    }
}

#[test]
fn own_archive_takes_precedence_but_never_replaces_a_newer_file() {
    let directory = Directory::after_world(1);
    directory.write("older", SystemTime::UNIX_EPOCH);
    directory.write("newer", SystemTime::now() + Duration::from_secs(3600));
    let other = archive_of(2, &[("shard", "other"), ("state", "other")]);
    let own = archive_of(3, &[("newer", "own"), ("older", "own"), ("state", "own")]);
    directory.restore(&[other, own]).unwrap();
    let expected = ["newer=local", "older=own,local", "shard=other", "state=own"];
    assert_eq!(directory.contents(), expected);
}

#[test]
fn rank_that_has_run_since_an_archive_keeps_its_files_after_an_upgrade() {
    for recorded_world in [0, 4] {
        let directory = Directory::after_world(recorded_world);
        directory.write("state", SystemTime::UNIX_EPOCH);
        directory
            .restore(&[archive_of(3, &[("state", "own")])])
            .unwrap();
        assert_eq!(directory.contents(), ["state=local"]);
    }
}

#[test]
fn damaged_archive_leaves_the_directory_as_it_was() {
    let directory = Directory::after_world(1);
    directory.write("state", SystemTime::UNIX_EPOCH);
    let mut other = archive_of(2, &[("shard", "other")]);
    other.1[0] ^= 1;
    let own = archive_of(3, &[("state", "own")]);
    assert!(directory.restore(&[other, own]).is_err());
    assert_eq!(directory.contents(), ["state=local"]);
}

#[test]
fn recorded_archive_with_a_part_is_restored() {
    let recording = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/released/outputs-2.tar.gz"
    );
    let store = tempfile::tempdir().unwrap();
    let mut unpack = Command::new("tar");
    unpack
        .args(["--no-same-owner", "-xzf", recording])
        .current_dir(&store);
    assert!(unpack.status().unwrap().success());
    let mut files = archive::list(store.path(), |_| false).unwrap();
    files.sort_by_key(|(_, it)| it.len());
    let mut files = files.into_iter().map(|(name, _)| v1::FileRef {
        hash: blake3::hash(&fs::read(store.path().join(&name)).unwrap()).to_string(),
        name: name.display().to_string(),
        ..v1::FileRef::default()
    });
    let earlier = v1::EarlierOutputs {
        generation: 2,
        archives: vec![v1::StoredOutputs {
            file: files.next(),
            parts: files.collect(),
            ..v1::StoredOutputs::default()
        }],
        ..v1::EarlierOutputs::default()
    };
    let fetch = |_: &v1::StoredOutputs, file: &v1::FileRef| -> io::Result<Box<dyn Read>> {
        Ok(Box::new(File::open(store.path().join(&file.name))?))
    };
    let directory = Directory::after_world(0);
    let root = directory.work.files();
    Restore::run(&directory.work, &root, &Index::default(), &earlier, &fetch).unwrap();
    let model = root.join("latest").metadata().unwrap();
    assert_eq!(
        (model.mode() & 0o777, model.mtime()),
        (0o600, 1_700_000_000)
    );
    assert!(fs::read(root.join("run/model")).unwrap() == b"weights\n".repeat(150_000));
    assert_eq!(fs::read_to_string(root.join("step")).unwrap(), "7\n");
}
