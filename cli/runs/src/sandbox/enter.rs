//! `muster sandbox`: mounts a sandbox's overlays, denies other writes, and becomes a Muster command.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use landlock::{
    ABI, AccessFs, CompatLevel, Compatible as _, Ruleset, RulesetAttr as _,
    RulesetCreatedAttr as _, RulesetError, path_beneath_rules,
};
use serde::{Deserialize, Serialize};

use super::overlays;
use crate::process::CURRENT_EXE;

/// The part of a sandbox's folder that has everything that its programs have written.
pub(super) const CHANGES_DIR: &str = "changes";
const PLAN_FILE: &str = "plan.json";

/// The mechanism that denies writes outside the folders of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum WriteGuard {
    Landlock,
    /// The job's container has read-only mounts. Landlock would forbid creating it.
    Container,
}

/// The folders in which any process may write. All paths are absolute, and have no links.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Plan {
    /// The folders that get an overlay. Each comes before those inside it.
    pub(super) overlays: Vec<PathBuf>,
    /// The folders in which writes take effect.
    pub(super) writable: Vec<PathBuf>,
    pub(super) guard: WriteGuard,
}

impl Plan {
    pub(super) fn write(&self, sandbox: &Path) -> io::Result<()> {
        fs::write(sandbox.join(PLAN_FILE), serde_json::to_vec(self)?)
    }

    pub(super) fn allows_native_writes(&self, folder: &Path) -> bool {
        let folder = folder.canonicalize();
        folder.is_ok_and(|folder| self.folders().any(|root| folder.starts_with(root)))
    }

    fn folders(&self) -> impl Iterator<Item = &Path> {
        let folders = self.overlays.iter().chain(&self.writable);
        folders.map(PathBuf::as_path)
    }
}

/// Replaces this process with a Muster `command` in the sandbox in `folder`. Without a command,
/// returns the overlays that can be mounted.
///
/// # Errors
/// Returns an error if the sandbox cannot be set up, or the command cannot start.
pub fn enter(folder: &Path, command: &[OsString]) -> io::Result<Vec<PathBuf>> {
    let plan: Plan = serde_json::from_slice(&fs::read(folder.join(PLAN_FILE))?)?;
    let changes = folder.join(CHANGES_DIR);
    let results = overlays::mount(&plan.overlays, &plan.writable, &changes)?;
    if command.is_empty() {
        let results = plan.overlays.iter().zip(results);
        let mounted = results.filter_map(|(it, result)| result.is_ok().then(|| it.clone()));
        return Ok(mounted.collect());
    }
    results.into_iter().collect::<io::Result<()>>()?;
    if plan.guard == WriteGuard::Landlock && has_landlock() {
        restrict_writes(&plan).map_err(io::Error::other)?;
    }
    Err(Command::new(CURRENT_EXE)
        .arg0("muster")
        .args(command)
        .exec())
}

/// Returns those of the plan's overlays that this machine can mount. It takes a process to find
/// out, because a process cannot leave a namespace in which the mounts have failed.
pub(super) fn probe(sandbox: &Path) -> Vec<PathBuf> {
    let mut command = Command::new(CURRENT_EXE);
    command.arg0("muster").arg("sandbox").arg(sandbox);
    let Ok(output) = command.stdin(Stdio::null()).output() else {
        return Vec::new();
    };
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        tracing::debug!("no overlays: {}", String::from_utf8_lossy(&output.stderr));
        Vec::new()
    })
}

/// Whether the kernel has a suitable Landlock. Version 1 forbids every move between folders.
pub(super) fn has_landlock() -> bool {
    let strict = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    strict.handle_access(AccessFs::from_write(ABI::V2)).is_ok()
}

/// Limits this process and its descendants to devices and the plan's folders.
fn restrict_writes(plan: &Plan) -> Result<(), RulesetError> {
    let folders = plan.folders().chain(["/dev", "/proc"].map(Path::new));
    let rights = AccessFs::from_write(ABI::V3);
    let ruleset = Ruleset::default().handle_access(rights)?.create()?;
    let ruleset = ruleset.add_rules(path_beneath_rules(folders, rights))?;
    ruleset.restrict_self().map(drop)
}
