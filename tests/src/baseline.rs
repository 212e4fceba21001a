//! Baselines: the final hashes of fault-free runs, which most end-to-end tests compare against.
//! Tests may run in separate processes, so the first test that needs a baseline trains the job and
//! caches its hashes in a directory next to the binary.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::sandbox::{Sandbox, job_files};

/// The cache directory, next to the binary. Stale entries are small, and `cargo clean` removes
/// them.
const CACHE_DIR: &str = "baselines";

/// Returns the final hashes of the parameters, optimizer state and samples for a fault-free run of
/// a sandbox job with these `key=value` settings. Omit settings that do not affect the results, so
/// that tests share a baseline.
///
/// # Panics
/// Panics if the job does not complete.
#[must_use]
#[track_caller]
pub fn baseline_hashes(binary: &str, job: &str, settings: &[&str]) -> [String; 3] {
    let folder = Path::new(binary).with_file_name(CACHE_DIR);
    fs::create_dir_all(&folder).expect("create the baseline directory");
    let file = folder.join(cache_key(binary, job, settings));
    // If another test is computing this baseline, wait for it. The lock is released on return.
    let lock = File::create(file.with_extension("lock")).expect("create a baseline's lock file");
    lock.lock().expect("lock a baseline");
    let cached = fs::read_to_string(&file).unwrap_or_default();
    let cached: Vec<String> = cached.lines().map(str::to_owned).collect();
    if let Ok(hashes) = cached.try_into() {
        return hashes;
    }
    let sandbox = Sandbox::new(binary);
    let train = sandbox.train(job).workers(1);
    let train = settings
        .iter()
        .fold(train, |train, setting| train.set(setting));
    let outcome = train.start().finish();
    outcome.assert_completed(&sandbox, "a fault-free run");
    let hashes = outcome.hashes();
    // The rename makes the write atomic.
    let temp_file = file.with_extension("new");
    fs::write(&temp_file, hashes.join("\n")).expect("write a baseline");
    fs::rename(&temp_file, &file).expect("rename a baseline");
    hashes
}

/// Returns a cache key that covers everything that affects the results.
fn cache_key(binary: &str, job: &str, settings: &[&str]) -> String {
    // The metadata identifies a build without reading the large file in every test.
    let binary = fs::metadata(binary).expect("read the binary's metadata");
    let modified = binary
        .modified()
        .expect("read the binary's modification time");
    let build = format!("{} {} {modified:?}", binary.ino(), binary.len());
    let mut hasher = blake3::Hasher::new();
    // Hash each part separately, so that the boundaries between parts are unambiguous.
    let mut add = |part: &[u8]| {
        hasher.update(blake3::hash(part).as_bytes());
    };
    add(build.as_bytes());
    // The directory may have been copied from another machine, whose results may differ.
    add(&fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    for file in job_files() {
        add(&fs::read(file).expect("read a job or its data"));
    }
    add(job.as_bytes());
    for setting in settings {
        add(setting.as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}
