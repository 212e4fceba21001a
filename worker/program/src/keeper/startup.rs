//! The hook that each Python process of a program runs at its start; see `startup/__init__.py`.
//! It also records how the training process exits, which a shell or a launcher may hide.

use std::path::Path;
use std::{fs, io};

use muster_storage::TemporaryFolder;
use rustix::process::Pid;

use super::{ExitReason, Launch, UNKNOWN_SIGNAL};
use crate::environment::prepend_python_path;

/// The path of the hook, for an interpreter that is preloaded or has another `PYTHONPATH`.
const HOOK_ENV_VAR: &str = "MUSTER_PROGRAM_STARTUP";

const PACKAGE: &str = "_muster_startup";
const PACKAGE_FILES: [(&str, &str); 6] = [
    ("__init__.py", include_str!("startup/__init__.py")),
    ("adapt.py", include_str!("startup/adapt.py")),
    ("exits.py", include_str!("startup/exits.py")),
    ("imports.py", include_str!("startup/imports.py")),
    ("launchers.py", include_str!("startup/launchers.py")),
    ("prompts.py", include_str!("startup/prompts.py")),
];

/// The names of the exit records, starting with the one that counts most.
const RECORDS: [&str; 2] = ["training", "starting"];

/// The files of one launch. Dropping this deletes them.
pub(super) struct StartupHook(TemporaryFolder);

impl StartupHook {
    /// Writes the hook to a temporary folder, and makes `launch` load it.
    pub(super) fn install(launch: &mut Launch) -> Option<Self> {
        let folder = TemporaryFolder::new("muster-startup-");
        let written = folder.and_then(|folder| write_files(folder.path()).map(|()| folder));
        let folder = written
            .inspect_err(|error| {
                tracing::warn!(
                    "cannot write to the temporary directory ({error}), so prompts do not work, \
                     and a wrapper's exit code is trusted"
                );
            })
            .ok()?;
        prepend_python_path(&mut launch.variables, folder.path());
        let hook = folder.path().join("sitecustomize.py").display().to_string();
        launch.variables.push((HOOK_ENV_VAR.to_owned(), hook));
        Some(Self(folder))
    }

    /// Returns the exit that counts for a command whose own process, `command`, has ended with `exit`.
    pub(super) fn exit_of_training(&self, command: Pid, exit: &ExitReason) -> ExitReason {
        let read = |name| fs::read(self.0.path().join(name)).ok();
        let record = RECORDS.into_iter().find_map(read);
        let record = record.as_deref().and_then(ExitRecord::parse);
        match (record, exit) {
            (Some(record), ExitReason::Code(code)) if record.pid != command.as_raw_pid() => {
                record.combine(*code)
            }
            _ => exit.clone(),
        }
    }
}

fn write_files(folder: &Path) -> io::Result<()> {
    fs::write(
        folder.join("sitecustomize.py"),
        include_str!("startup/sitecustomize.py"),
    )?;
    fs::create_dir(folder.join(PACKAGE))?;
    for (name, text) in PACKAGE_FILES {
        fs::write(folder.join(PACKAGE).join(name), text)?;
    }
    Ok(())
}

/// The file that `startup/exits.py` writes.
struct ExitRecord {
    pid: i32,
    /// `None` if the process has not exited by itself.
    code: Option<u8>,
}

impl ExitRecord {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (pid, rest) = bytes.split_first_chunk::<8>()?;
        let [flag, status, ..] = rest.as_chunks::<2>().0 else {
            return None;
        };
        let [code, _] = u16::from_ne_bytes(*status).to_le_bytes();
        Some(Self {
            pid: i64::from_ne_bytes(*pid).try_into().ok()?,
            code: (*flag != [0; 2]).then_some(code),
        })
    }

    fn combine(&self, wrapper_code: i32) -> ExitReason {
        match (self.code, wrapper_code) {
            // A shell reports a signal as 128 plus its number.
            (None, 129..=192) => ExitReason::Signal(wrapper_code - 128),
            (None, _) => ExitReason::Signal(UNKNOWN_SIGNAL),
            // The commands after a successful training may still fail.
            (Some(0), _) => ExitReason::Code(wrapper_code),
            (Some(code), _) => ExitReason::Code(code.into()),
        }
    }
}
