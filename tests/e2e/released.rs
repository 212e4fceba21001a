//! Data that released builds stored opens in this one, and what they took from people and scripts is still
//! taken: commands with their flags, keys of job files, events with their fields. The recordings are in
//! `tests/released`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod first;
mod second;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flate2::read::GzDecoder;
use muster_tests::{Finished, Sandbox};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// The folder that the recorded data has in its paths, and the one above it.
const FOLDER: &str = "/var/tmp/muster-released";
const ABOVE: &str = "/var/tmp";

/// Where the recorded coordinator listens.
const ADDRESS: &str = "127.0.0.1:4611";

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");

/// The recordings, a folder for each commit.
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
    array.map(|one| one.as_str().unwrap())
}

#[test]
fn every_command_and_flag_is_still_taken() {
    let sandbox = Sandbox::new(BINARY);
    for recording in recordings() {
        let recorded = json(&recording.join("commands.json"));
        for (command, flags) in recorded["commands"].as_object().unwrap() {
            for flag in strings(flags) {
                let mut muster = sandbox.muster();
                muster.args(command.split_whitespace());
                // With this flag no command does anything.
                let output = muster.args([flag, "--help"]).output().unwrap();
                let told = [output.stdout, output.stderr].concat();
                let told = String::from_utf8(told).unwrap();
                let refusals = ["unexpected argument", "unrecognized subcommand"];
                let is_refused = refusals.iter().any(|words| told.contains(words));
                assert!(!is_refused, "muster {command} {flag}: {told}");
            }
        }
    }
}

/// The keys that a job reference explains, such as `train.seed`.
fn keys(reference: &str) -> BTreeSet<String> {
    let (mut keys, mut section) = (BTreeSet::new(), "");
    for line in reference.lines() {
        let name = line.strip_prefix('[');
        if let Some(name) = name.and_then(|name| name.strip_suffix(']')) {
            section = name;
        }
        let line = line.strip_prefix("# ").unwrap_or(line);
        // Only in a sentence are there words before an equals sign.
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
    let known = keys(&String::from_utf8(output.stdout).unwrap());
    for recording in recordings() {
        let reference = fs::read_to_string(recording.join("job-reference.toml")).unwrap();
        let recorded = keys(&reference);
        assert!(recorded.contains("train.seed"), "{recorded:?}");
        let gone: Vec<_> = recorded.difference(&known).collect();
        assert!(gone.is_empty(), "{}: {gone:?}", recording.display());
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
    let known = keys(&String::from_utf8(output.stdout).unwrap());
    let reference = fs::read_to_string(format!("{RECORDINGS}/3d7cfbf/program-reference.toml"));
    let recorded = keys(&reference.unwrap());
    assert!(recorded.contains("program.command"), "{recorded:?}");
    assert!(recorded.is_subset(&known), "{recorded:?}, {known:?}");
}

/// The data of a recording in its place. Dropping it removes the data.
struct Unpacked {
    /// Held, so that two tests do not use the folder at once. It is the folder above that is locked, since a file
    /// would be left behind.
    _lock: File,
}

impl Unpacked {
    fn new(release: &str) -> Self {
        let lock = File::open(ABOVE).unwrap();
        lock.lock().unwrap();
        // A test that was killed may have left it.
        if Path::new(FOLDER).exists() {
            fs::remove_dir_all(FOLDER).unwrap();
        }
        let unpacked = Self { _lock: lock };
        let packed = File::open(format!("{RECORDINGS}/{release}/state.tar.gz")).unwrap();
        let mut tar = Command::new("tar")
            .args(["-C", ABOVE, "-xof", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = tar.stdin.take().unwrap();
        io::copy(&mut GzDecoder::new(packed), &mut input).unwrap();
        drop(input);
        assert!(tar.wait().unwrap().success());
        unpacked
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        // What cannot be removed is reported by the next test that wants the folder.
        let _ = fs::remove_dir_all(FOLDER);
    }
}

/// Checks that the run has events of this kind, with every recorded field.
fn check_fields(finished: &Finished, kind: &str, fields: &Value) {
    let events: Vec<&Value> = finished.of_kind(kind).collect();
    for field in strings(fields) {
        let has_it = events.iter().any(|event| event.get(field).is_some());
        assert!(has_it, "no {field} in {kind}: {events:#?}");
    }
}
