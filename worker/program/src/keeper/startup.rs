//! The hook that each Python process of a program runs at its start; see `STARTUP_HOOK`.
//! It also records how the training process exits, which a shell or a launcher may hide.

use std::fs;

use muster_embedded::STARTUP_HOOK;
use muster_storage::TemporaryFolder;
use rustix::process::Pid;

use super::{ExitReason, Launch, UNKNOWN_SIGNAL};
use crate::environment::prepend_python_path;

/// The path of the hook, for an interpreter that is preloaded or has another `PYTHONPATH`.
const HOOK_ENV_VAR: &str = "MUSTER_PROGRAM_STARTUP";

/// The names of the exit records, starting with the one that counts most.
const RECORDS: [&str; 2] = ["training", "starting"];

/// The files of one launch. Dropping this deletes them.
pub(super) struct StartupHook(TemporaryFolder);

impl StartupHook {
    /// Writes the hook to a temporary folder, and makes `launch` load it.
    pub(super) fn install(launch: &mut Launch) -> Option<Self> {
        let folder = TemporaryFolder::new("muster-startup-");
        let written = folder.and_then(|folder| STARTUP_HOOK.write(folder.path()).map(|()| folder));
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

/// The file that `_muster_startup/exits.py` writes.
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
