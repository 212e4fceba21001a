//! Gives a program the boot package (`python/boot`) and its launch plan, and reads the record of how
//! the training process has ended. A shell or a launcher around that process may hide it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use muster_embedded::BOOT;
use muster_storage::{TemporaryFolder, deletion};
use muster_training::log_warning;
use rustix::process::Pid;

use super::exit::{ExitReason, UNKNOWN_SIGNAL};
use super::processes::is_python;
use crate::input_record;
use crate::launch::Launch;
use crate::launch::plan::{BootFiles, Inherited, InputsPlan, LaunchPlan};

const FOLDER_PREFIX: &str = "muster-boot-";

/// The parent of the folder if the temporary directory is full or read-only.
const FALLBACK_PARENT: &str = "/dev/shm";

/// With this name, neither Muster nor other tools take the package for the user's code.
const MODULES_DIR: &str = "site-packages";

const EXITS_DIR: &str = "exits";

/// The input record of a keeper that can reach no other.
const INPUTS_DIR: &str = "inputs";

/// The time by which the clock of a file system may be behind this machine's.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(10);

/// The names of the exit records, starting with the one that counts most.
const RECORDS: [&str; 2] = ["training", "starting"];

/// The process that a launch starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Program,
    PreloadedInterpreter,
}

/// A keeper's copy of the boot package. Dropping this deletes it.
#[derive(Default)]
pub(super) struct Boot(Option<TemporaryFolder>);

/// The end of a command's training process.
pub(super) struct TrainingExit {
    pub(super) reason: ExitReason,
    /// The uncaught exception, followed by those that led to it.
    pub(super) exception: Option<String>,
}

impl Boot {
    /// Returns `launch` with the variables that make Python load the package and read the plan.
    ///
    /// # Errors
    /// Returns a message if the program cannot run correctly.
    pub(super) fn complete(&mut self, launch: &Launch, role: Role) -> Result<Launch, String> {
        let mut launch = launch.clone();
        let Some(plan) = &launch.plan else {
            return Ok(launch);
        };
        let inherited = Inherited::from_env();
        let mut files = BootFiles {
            is_preloading: role == Role::PreloadedInterpreter,
            ..BootFiles::default()
        };
        // A sandbox's overlays would hide the package from a Python that a server outside them starts.
        let sandbox = inherited.sandbox_folder.as_ref().map(PathBuf::from);
        match self.write_package(&sandbox.unwrap_or_else(std::env::temp_dir)) {
            Ok(modules) => {
                prepend_python_path(&mut launch.variables, &modules);
                files.boot_file = Some(modules.join("sitecustomize.py").display().to_string());
            }
            Err(error) if needs_package(plan, &inherited) => {
                return Err(format!(
                    "cannot write to the temporary directory: {error}; free some space, or set TMPDIR"
                ));
            }
            Err(error) => log_warning!(
                Service,
                "cannot write to the temporary directory ({error}), so prompts do not work, and a \
                 wrapper's exit code is trusted"
            ),
        }
        // A trial runs in a sandbox, and no later command continues it.
        if inherited.sandbox_folder.is_none() {
            files.inputs = self.choose_input_record(plan, &launch);
        }
        if role == Role::Program {
            files.exits_folder = self.clear_records().map(|it| it.display().to_string());
        }
        let variable = plan.variable(&inherited, &files);
        let variable = variable.map_err(|error| format!("cannot describe the launch: {error}"))?;
        launch.variables.push(variable);
        Ok(launch)
    }

    /// Returns the folder that contains the package, once it is written.
    pub(super) fn modules_folder(&self) -> Option<PathBuf> {
        Some(self.0.as_ref()?.path().join(MODULES_DIR))
    }

    fn write_package(&mut self, parent: &Path) -> io::Result<PathBuf> {
        // A cleaner of temporary files may have deleted some during a long job.
        if let Some(modules) = self.modules_folder()
            && BOOT.files().keys().all(|name| modules.join(name).is_file())
        {
            return Ok(modules);
        }
        let write_in = |parent: &Path| -> io::Result<TemporaryFolder> {
            let folder = TemporaryFolder::new_in(parent, FOLDER_PREFIX)?;
            BOOT.write(&folder.path().join(MODULES_DIR))?;
            Ok(folder)
        };
        self.0 = None;
        let folder = write_in(parent)
            .or_else(|error| write_in(Path::new(FALLBACK_PARENT)).map_err(|_| error))?;
        Ok(self.0.insert(folder).path().join(MODULES_DIR))
    }

    /// Returns the record for a program that trains with `muster.Run`, or that has a snapshot.
    fn choose_input_record(&self, plan: &LaunchPlan, launch: &Launch) -> Option<InputsPlan> {
        if plan.run().is_none() && plan.snapshot.is_none() {
            return None;
        }
        let folder = match plan.record.usable_folder() {
            Some(folder) => folder.to_owned(),
            None => {
                let own = self.0.as_ref()?.path().join(INPUTS_DIR);
                input_record::create_for_machine(&own).ok()?;
                own
            }
        };
        let has_wrapper = !launch
            .command
            .first()
            .is_some_and(|it| is_python(Path::new(it)));
        let started = (SystemTime::now() - FILE_CLOCK_LAG).duration_since(UNIX_EPOCH);
        Some(InputsPlan {
            folder,
            project: launch.folder.clone(),
            wrapper_started_ns: started.ok().filter(|_| has_wrapper).map(|it| it.as_nanos()),
            rerun: plan.record.rerun,
            submitted_s: plan.record.submitted_s,
        })
    }

    fn exits_folder(&self) -> Option<PathBuf> {
        Some(self.0.as_ref()?.path().join(EXITS_DIR))
    }

    /// Returns an empty folder for the records of the next launch.
    fn clear_records(&self) -> Option<PathBuf> {
        let folder = self.exits_folder()?;
        deletion::delete_or_warn(&folder);
        fs::create_dir(&folder).ok()?;
        Some(folder)
    }

    /// Returns the exit that counts for a command whose own process, `command`, has ended with `exit`.
    pub(super) fn exit_of_training(&self, command: Pid, exit: &ExitReason) -> TrainingExit {
        let read = |name: &str| fs::read(self.exits_folder()?.join(name)).ok();
        let record = RECORDS.into_iter().find_map(read);
        let record = record.as_deref().and_then(ExitRecord::parse);
        let exception = record.as_ref().and_then(|record| {
            let bytes = read(&format!("{}.exception", record.pid))?;
            // A full disk leaves the file empty.
            String::from_utf8(bytes).ok().filter(|it| !it.is_empty())
        });
        let reason = match (record, exit) {
            (Some(record), ExitReason::Code(code)) if record.pid != command.as_raw_pid() => {
                record.combine(*code)
            }
            _ => exit.clone(),
        };
        TrainingExit { reason, exception }
    }
}

/// Whether the program would run other code, or change real files, without the package.
fn needs_package(plan: &LaunchPlan, inherited: &Inherited) -> bool {
    let is_adapted = plan.run().is_some_and(|it| it.adapted_replicas.is_some());
    plan.snapshot.is_some() || inherited.sandbox_folder.is_some() || is_adapted
}

/// Puts a directory first in the `PYTHONPATH` that a program gets from `variables` or inherits.
fn prepend_python_path(variables: &mut Vec<(String, String)>, folder: &Path) {
    let own = variables.iter().rfind(|(name, _)| name == "PYTHONPATH");
    let inherited = || std::env::var("PYTHONPATH").ok();
    let path = match own.map(|(_, value)| value.clone()).or_else(inherited) {
        Some(rest) if !rest.is_empty() => format!("{}:{rest}", folder.display()),
        _ => folder.display().to_string(),
    };
    variables.push(("PYTHONPATH".to_owned(), path));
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
