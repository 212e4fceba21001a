//! Queries the rank executable for its numerics class (the machine properties that affect results).
//! Also detects when a library that affects results is replaced, for example by a system upgrade
//! while the daemon is running.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use muster_proto::v1;
use tokio::process::Command;

use crate::error::Error;

/// The result of a probe.
#[derive(Clone, Debug)]
pub(crate) struct ProbeResult {
    pub(crate) class: v1::NumericsClass,
    pub(crate) libraries: Libraries,
}

/// The library files that affect numerical results, as they were at the time of the probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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

/// Runs `<program> rank --probe` and parses its one line of JSON.
pub(crate) async fn probe(program: &Path) -> Result<ProbeResult, Error> {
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
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)
        .map_err(|error| failed(format!("its output is not valid JSON: {error}")))?;
    let field = |name: &str| {
        let text = report.get(name).and_then(serde_json::Value::as_str);
        text.map(str::to_owned)
            .ok_or_else(|| failed(format!("its output is missing {name:?}")))
    };
    let class = v1::NumericsClass {
        build: field("build")?,
        // The hash of the results of a small fixed computation.
        canary: field("canary")?,
        libc: field("libc")?,
        cpu: field("cpu")?,
        gpu: String::new(),
    };
    let libraries = report["libraries"].as_array().into_iter().flatten();
    let libraries = libraries.filter_map(|path| path.as_str().map(PathBuf::from));
    Ok(ProbeResult {
        class,
        libraries: Libraries::from_paths(libraries),
    })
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
