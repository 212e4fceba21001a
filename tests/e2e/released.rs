//! Backward compatibility. This build must open data stored by released builds, and keep their
//! job file keys and event fields. Fixtures recorded with those builds are in `tests/released`.
//! `cli/src/commands/tests.rs` checks their commands and flags.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod first;
mod fourth;
mod models;
mod parser;
mod second;
mod secure;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flate2::read::GzDecoder;
use muster_tests::{Cluster, Sandbox, TrainOutcome};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// The directory that appears in the recorded data's absolute paths. `RECORDED_PARENT_DIR` is its
/// parent.
const RECORDED_DIR: &str = "/var/tmp/muster-released";
const RECORDED_PARENT_DIR: &str = "/var/tmp";

/// The address of the recorded coordinator.
const RECORDED_ADDRESS: &str = "127.0.0.1:4611";

const THIRD_RELEASE: &str = "97a48961";
const FOURTH_RELEASE: &str = "35e5dfb1";
const FIFTH_RELEASE: &str = "0.5.0";
const SIXTH_RELEASE: &str = "0.6.0";
const SEVENTH_RELEASE: &str = "0.7.0";

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");

/// Returns the recording directories, one per released commit.
fn recordings() -> Vec<PathBuf> {
    let entries = fs::read_dir(RECORDINGS).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let folders: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(!folders.is_empty(), "{RECORDINGS} has no recording");
    folders
}

fn json(path: &Path) -> Value {
    serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

fn recorded_json(release: &str, file: &str) -> Value {
    json(&Path::new(RECORDINGS).join(release).join(file))
}

fn strings(array: &Value) -> impl Iterator<Item = &str> {
    let array = array.as_array().unwrap().iter();
    array.map(|element| element.as_str().unwrap())
}

fn json_lines(text: &str) -> Vec<Value> {
    let lines = text.lines().map(serde_json::from_str);
    lines.collect::<Result<_, _>>().unwrap()
}

fn distance(a: &Value, b: &Value) -> f64 {
    (a.as_f64().unwrap() - b.as_f64().unwrap()).abs()
}

/// Starts a coordinator on recorded data.
fn open_coordinator(data: &str, address: &str) -> Cluster {
    let mut cluster = Cluster::without_processes(BINARY);
    std::os::unix::fs::symlink(format!("{RECORDED_DIR}/state/{data}"), cluster.data()).unwrap();
    address.clone_into(&mut cluster.address);
    cluster.start_coordinator();
    cluster
}

/// Returns the keys documented in a job reference, such as `train.seed`.
fn keys(reference: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut section = "";
    for line in reference.lines() {
        let name = line.strip_prefix('[');
        if let Some(name) = name.and_then(|name| name.strip_suffix(']')) {
            section = name;
        }
        let line = line.strip_prefix("# ").unwrap_or(line);
        // Several words before the equals sign indicate prose, not a key.
        if let Some((key, _)) = line.split_once(" = ")
            && !key.contains(' ')
        {
            keys.insert(format!("{section}.{key}"));
        }
    }
    keys
}

#[test]
fn every_key_of_a_job_file_is_still_known() {
    let sandbox = Sandbox::new(BINARY);
    let output = sandbox.muster().arg("job-reference").output().unwrap();
    let current_keys = keys(&String::from_utf8(output.stdout).unwrap());
    for recording in recordings() {
        let reference = fs::read_to_string(recording.join("job-reference.toml")).unwrap();
        let recorded = keys(&reference);
        assert!(recorded.contains("train.seed"), "{recorded:?}");
        let missing: Vec<_> = recorded.difference(&current_keys).collect();
        assert!(missing.is_empty(), "{}: {missing:?}", recording.display());
    }
}

#[test]
fn every_recorded_key_of_a_program_job_is_known() {
    let sandbox = Sandbox::new(BINARY);
    let output = sandbox
        .muster()
        .args(["job-reference", "--program"])
        .output()
        .unwrap();
    let current_keys = keys(&String::from_utf8(output.stdout).unwrap());
    for release in [
        "3d7cfbf",
        THIRD_RELEASE,
        FOURTH_RELEASE,
        FIFTH_RELEASE,
        SIXTH_RELEASE,
        SEVENTH_RELEASE,
    ] {
        let reference = format!("{RECORDINGS}/{release}/program-reference.toml");
        let recorded = keys(&fs::read_to_string(reference).unwrap());
        assert!(recorded.contains("program.command"), "{recorded:?}");
        let missing: Vec<_> = recorded.difference(&current_keys).collect();
        assert!(missing.is_empty(), "{release}: {missing:?}");
    }
}

/// A recording, unpacked at its original path. Dropping it removes the data.
struct UnpackedRecording {
    /// Keeps two tests from using the directory at once. The lock is on the parent directory,
    /// because a lock file would never be cleaned up.
    _lock: File,
}

impl UnpackedRecording {
    fn new(release: &str) -> Self {
        Self::from_archive(release, "state.tar.gz")
    }

    fn from_archive(release: &str, archive: &str) -> Self {
        let lock = File::open(RECORDED_PARENT_DIR).unwrap();
        lock.lock().unwrap();
        // A killed test may have left the directory in place.
        if Path::new(RECORDED_DIR).exists() {
            fs::remove_dir_all(RECORDED_DIR).unwrap();
        }
        let unpacked = Self { _lock: lock };
        let archive = File::open(format!("{RECORDINGS}/{release}/{archive}")).unwrap();
        let mut tar = Command::new("tar")
            .args(["-C", RECORDED_PARENT_DIR, "-xof", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = tar.stdin.take().unwrap();
        io::copy(&mut GzDecoder::new(archive), &mut input).unwrap();
        drop(input);
        assert!(tar.wait().unwrap().success());
        unpacked
    }
}

impl Drop for UnpackedRecording {
    fn drop(&mut self) {
        // If this fails, the next test that needs the directory reports it.
        let _ = fs::remove_dir_all(RECORDED_DIR);
    }
}

/// Checks that the run has events of this kind, with every recorded field.
fn assert_has_fields(outcome: &TrainOutcome, kind: &str, fields: &Value) {
    let events: Vec<&Value> = outcome.events_of_kind(kind).collect();
    for field in strings(fields) {
        let has_field = events.iter().any(|event| event.get(field).is_some());
        assert!(has_field, "no {field} in {kind}: {events:#?}");
    }
}

/// Checks that `current` has all of `recorded`. Objects and lists may have grown.
#[track_caller]
fn assert_includes(current: &Value, recorded: &Value) {
    fn includes(current: &Value, recorded: &Value) -> bool {
        match recorded {
            Value::Object(fields) => (fields.iter()).all(|(key, it)| includes(&current[key], it)),
            Value::Array(items) => {
                (items.iter().enumerate()).all(|(at, it)| includes(&current[at], it))
            }
            _ => current == recorded,
        }
    }
    assert!(includes(current, recorded), "{current:#}\n{recorded:#}");
}
