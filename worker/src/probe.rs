//! Queries the rank executable for its numerics class (the machine properties that affect results).
//! Also detects when a library that affects results is replaced, for example by a system upgrade
//! while the daemon is running.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use muster_proto::v1;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::error::Error;

/// The result of a probe.
#[derive(Clone, Debug)]
pub(crate) struct ProbeResult {
    pub(crate) class: v1::NumericsClass,
    pub(crate) libraries: Libraries,
}

/// The library files that affect numerical results, as they were at the time of the probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Libraries {
    files: Vec<(PathBuf, Option<FileVersion>)>,
}

/// Distinguishes a file from its replacement: device, inode and modification time.
type FileVersion = (u64, u64, i64);

impl Libraries {
    pub(crate) fn from_paths(paths: impl Iterator<Item = PathBuf>) -> Self {
        let files = paths.map(|path| {
            let file_version = file_version(&path);
            (path, file_version)
        });
        Self {
            files: files.collect(),
        }
    }

    /// Returns the first file that was replaced since the probe, if any.
    pub(crate) fn replaced(&self) -> Option<&Path> {
        let mut files = self.files.iter();
        let replaced = files.find(|(path, recorded)| file_version(path) != *recorded);
        replaced.map(|(path, _)| path.as_path())
    }
}

fn file_version(path: &Path) -> Option<FileVersion> {
    let file = fs::metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.mtime()))
}

/// Returns the name that this daemon was invoked with.
pub(crate) fn invoked_name() -> OsString {
    let invoked = std::env::args_os().next();
    invoked.unwrap_or_else(|| "muster".into())
}

/// The output of `rank --probe`.
#[derive(Serialize, Deserialize)]
struct Report {
    build: String,
    /// The hash of the results of a small fixed computation.
    canary: String,
    libc: String,
    cpu: String,
    #[serde(default)]
    libraries: Vec<PathBuf>,
}

impl Report {
    fn current_libraries(&self) -> Libraries {
        Libraries::from_paths(self.libraries.iter().cloned())
    }

    fn into_result(self, libraries: Libraries) -> ProbeResult {
        let class = v1::NumericsClass {
            build: self.build,
            canary: self.canary,
            libc: self.libc,
            cpu: self.cpu,
            gpu: String::new(),
        };
        ProbeResult { class, libraries }
    }
}

/// Probes the rank executable.
pub(crate) async fn probe(program: &Path) -> Result<ProbeResult, Error> {
    let report = run_probe(program).await?;
    let libraries = report.current_libraries();
    Ok(report.into_result(libraries))
}

/// Probes the rank executable once for all workers that will run it on this machine. Returns the
/// value of their [`Options::shared_probe`](crate::Options::shared_probe). If the probe fails,
/// that is `None`, and each worker reports the error of its own probe.
pub async fn share_probe(program: &Path) -> Option<String> {
    let report = run_probe(program).await.ok()?;
    serde_json::to_string(&(&report, report.current_libraries())).ok()
}

/// Returns the result of [`share_probe`], unless a library has been replaced since.
pub(crate) fn parse_shared(text: &str) -> Option<ProbeResult> {
    let (report, libraries): (Report, Libraries) = serde_json::from_str(text).ok()?;
    let is_current = libraries.replaced().is_none();
    is_current.then(|| report.into_result(libraries))
}

/// Runs `<program> rank --probe` and parses its one line of JSON.
async fn run_probe(program: &Path) -> Result<Report, Error> {
    let failed = |reason: String| Error::Probe {
        // Name the program as the user invoked it. The path that the worker executes
        // (`/proc/self/exe`) would be confusing in an error message.
        program: invoked_name().into(),
        reason,
    };
    let output = Command::new(program)
        .args(["rank", "--probe"])
        .output()
        .await;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failed(format!("{}: {}", output.status, stderr.trim())));
    }
    serde_json::from_slice(&output.stdout)
        .map_err(|error| failed(format!("its output is invalid: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_error_uses_the_invoked_program_name() {
        let error = probe(Path::new("/proc/self/nothing")).await.unwrap_err();
        let invoked = std::env::args().next().unwrap();
        let error = error.to_string();
        assert!(
            error.starts_with(&format!("{invoked} rank --probe: ")),
            "{error}"
        );
    }

    #[test]
    fn shared_probe_is_used_until_a_library_is_replaced() {
        let library = tempfile::NamedTempFile::new().unwrap();
        let report = serde_json::json!({"build": "b", "canary": "c", "libc": "l", "cpu": "x"});
        let libraries = Libraries::from_paths([library.path().to_owned()].into_iter());
        let shared = serde_json::to_string(&(report, libraries)).unwrap();
        assert_eq!(parse_shared(&shared).unwrap().class.canary, "c");
        let upgrade = tempfile::NamedTempFile::new().unwrap();
        upgrade.persist(library.path()).unwrap();
        assert!(parse_shared(&shared).is_none());
    }

    #[test]
    fn replaced_library_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let [libc, libm] = ["libc.so.6", "libm.so.6"].map(|name| folder.path().join(name));
        fs::write(&libc, "old").unwrap();
        fs::write(&libm, "old").unwrap();
        let libraries = Libraries::from_paths([libc.clone(), libm.clone()].into_iter());
        assert_eq!(libraries.replaced(), None);
        // Package managers replace files by renaming.
        let new = folder.path().join("new");
        fs::write(&new, "new").unwrap();
        fs::rename(&new, &libm).unwrap();
        assert_eq!(libraries.replaced(), Some(libm.as_path()));
        assert_eq!(
            Libraries::default().replaced(),
            None,
            "the executable depends on no libraries"
        );
    }
}
