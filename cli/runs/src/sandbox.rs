//! The sandbox of `muster check`, `bench`, `replay` and `diff`. A program in it sees its own changes
//! to files, but the real files stay as they are, and it neither publishes nor logs to trackers.
//!
//! 1. `folders` chooses the folders that stay writable, and those that get an overlay.
//! 2. `overlays` mounts the kernel's copy-on-write file system on them, if the machine allows that.
//! 3. Every Python process loads the sandbox of `python/boot`. It redirects the writes that no overlay covers,
//!    and turns off uploads and trackers.
//! 4. `enter` starts a command in the sandbox. Landlock denies all remaining writes.

pub mod enter;
pub mod folders;
mod overlays;

use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;
use std::{fs, io};

use muster_cluster::job::JobSpec;
use muster_program::jobs::ImageSpec;
use muster_program::launch::plan::SANDBOX_ENV_VAR;
use muster_program::launch::sandbox_hook;
use muster_storage::{TemporaryFolder, deletion};

pub use enter::WriteGuard;
use enter::{CHANGES_DIR, Plan};

use crate::notice::{self, Notice, WarningKind};
use crate::process::CURRENT_EXE;

/// The messages of the errors with which a sandbox refuses a write.
const REFUSALS: [&str; 5] = [
    "Permission denied",
    "Value too large for defined data type",
    "Invalid cross-device link",
    "Device or resource busy",
    "Read-only file system",
];

/// A sandbox. Dropping it deletes the changes that its programs have made.
#[derive(Debug)]
pub struct Sandbox {
    /// The path of `_temporary`, without links.
    folder: PathBuf,
    _temporary: TemporaryFolder,
    /// Whether an overlay covers the user's folder for temporary files.
    covers_temporary: bool,
}

impl Sandbox {
    /// Creates a sandbox for a program that runs in `program_folder`. Its `words` may name further
    /// folders to which it writes. Writes to caches and to `writable` take effect.
    ///
    /// # Errors
    /// Returns an error if the sandbox's files cannot be written.
    pub fn new(
        program_folder: &Path,
        words: &[String],
        writable: &[PathBuf],
        guard: WriteGuard,
    ) -> io::Result<Self> {
        let temporary = TemporaryFolder::new("muster-sandbox-")?;
        let mut sandbox = Self {
            folder: temporary.path().canonicalize()?,
            _temporary: temporary,
            covers_temporary: false,
        };
        let caches = folders::caches(program_folder);
        let writable = writable.iter().chain(&caches).chain([&sandbox.folder]);
        let writable: Vec<_> = writable.filter_map(|it| folders::create(it).ok()).collect();
        let mut plan = Plan {
            overlays: folders::choose_overlays(program_folder, words, &writable)?,
            writable,
            guard,
        };
        plan.write(&sandbox.folder)?;
        plan.overlays = enter::probe(&sandbox.folder);
        plan.write(&sandbox.folder)?;
        warn_about_gaps(&plan, program_folder);
        sandbox.covers_temporary = plan.allows_native_writes(&std::env::temp_dir());
        let hook = sandbox_hook(&sandbox.folder);
        fs::create_dir_all(hook.parent().unwrap_or(&hook))?;
        fs::write(hook, "")?;
        sandbox.discard_changes()?;
        Ok(sandbox)
    }

    /// Makes the next command see the real files again.
    ///
    /// # Errors
    /// Returns an error if the changes cannot be deleted.
    pub fn discard_changes(&self) -> io::Result<()> {
        deletion::delete_all(&self.folder.join(CHANGES_DIR))?;
        fs::create_dir_all(self.temporary_folder())?;
        // A batch job may have put its data there.
        let own = std::env::var_os("TMPDIR").filter(|_| !self.covers_temporary);
        for entry in own.iter().flat_map(fs::read_dir).flatten().flatten() {
            let link = self.temporary_folder().join(entry.file_name());
            symlink(std::path::absolute(entry.path())?, link)?;
        }
        Ok(())
    }

    /// Returns a command that runs a Muster `command`, with its variables, in the sandbox.
    #[must_use]
    pub fn wrap(&self, command: &Command) -> Command {
        let mut wrapped = Command::new(CURRENT_EXE);
        wrapped.arg0("muster").arg("sandbox").arg(&self.folder);
        wrapped.arg("--").args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => drop(wrapped.env(name, value)),
                None => drop(wrapped.env_remove(name)),
            }
        }
        wrapped.env(SANDBOX_ENV_VAR, &self.folder);
        if !self.covers_temporary {
            wrapped.env("TMPDIR", self.temporary_folder());
        }
        wrapped
    }

    fn temporary_folder(&self) -> PathBuf {
        self.folder.join(CHANGES_DIR).join("tmp")
    }
}

/// Whether this machine's sandbox keeps every process of a job from changing real files.
pub(crate) fn is_safe(spec: &JobSpec) -> bool {
    enter::has_landlock() || matches!(ImageSpec::from_table(spec.table()), Ok(Some(_)))
}

/// Returns advice to append to an error, if the program's `output` suggests a refused write.
#[must_use]
pub fn advice(output: &str) -> &'static str {
    if REFUSALS.iter().any(|text| output.contains(text)) {
        "; if the sandbox refused a write, pass that folder with --writable"
    } else {
        ""
    }
}

/// Tells the user, once per command, what this machine's sandbox cannot do.
fn warn_about_gaps(plan: &Plan, program_folder: &Path) {
    static WARNING: Once = Once::new();
    let notice = match (
        plan.allows_native_writes(program_folder) || !program_folder.exists(),
        plan.guard == WriteGuard::Container || enter::has_landlock(),
    ) {
        (true, true) => return,
        (true, false) => Notice::Warning(
            WarningKind::Unknowable,
            "this kernel has no Landlock (Linux 5.19), so the program's subprocesses and \
             native libraries can change real files outside your own folders",
        ),
        (false, true) => Notice::Note(
            "no overlay can be mounted on the program's folder, so its shell commands and \
             most native libraries cannot write files there",
        ),
        (false, false) => Notice::Warning(
            WarningKind::Unknowable,
            "no overlay can be mounted on the program's folder, and this kernel has no \
             Landlock (Linux 5.19), so its shell commands and native libraries can change real files",
        ),
    };
    WARNING.call_once(|| notice::send(notice));
}
