//! The process that computes a replay. It reads its task from a file, emits one JSON report per
//! line, and exits when its standard input closes.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use muster_cluster::job::{JobSpec, keys};
use muster_program::jobs::ImageSpec;
use muster_rank::replay::Plan;
use serde_json::json;
use tokio::process::Child;

use super::Request;
use crate::failure::Outcome;
use crate::job_record::JobRecord;
use crate::process::CURRENT_EXE;
use crate::sandbox::{Sandbox, WriteGuard};

/// The file that receives the output of the process and its programs.
pub(super) const LOG_FILE: &str = "log";

/// Creates the sandbox of a program. A built-in model needs none.
pub(super) fn create_sandbox(
    spec: &JobSpec,
    request: &Request,
    plan: &Plan,
    folder: &Path,
) -> io::Result<Option<Sandbox>> {
    let table = spec.table();
    let Some(program_folder) = table.get(keys::program::FOLDER) else {
        return Ok(None);
    };
    let words = [keys::program::COMMAND, keys::program::VARIABLES];
    let words = words.map(|key| table.strings(key).unwrap_or_default());
    let mut words = words.concat();
    let guard = match ImageSpec::from_table(table).map_err(io::Error::other)? {
        Some(image) => {
            words.extend(
                image
                    .mounts
                    .iter()
                    .map(|it| it.source.display().to_string()),
            );
            WriteGuard::Container
        }
        None => WriteGuard::Landlock,
    };
    let requested = request.output_folder.iter().chain(&request.writable);
    let mut writable: Vec<_> = requested.chain(&plan.code).cloned().collect();
    writable.push(folder.to_owned());
    Sandbox::new(Path::new(program_folder), &words, &writable, guard).map(Some)
}

/// Starts the process, with `folder` for its temporary files.
pub(super) fn spawn(
    job: &JobRecord,
    request: &Request,
    mut plan: Plan,
    folder: &Path,
    sandbox: Option<&Sandbox>,
) -> io::Result<Child> {
    if job.spec.is_program() {
        let settings = json!({
            "folder": serde_json::to_value(folder)?,
            "step": plan.step,
            "num_shards": job.spec.num_shards,
            "breakpoint": request.breakpoint,
        });
        for (name, value) in [
            ("MUSTER_REPLAY", settings.to_string()),
            ("MUSTER_RANK_JOB", job.name.clone()),
            // A debugger may pause a collective for any time.
            ("TORCH_NCCL_ENABLE_MONITORING", "0".to_owned()),
        ] {
            plan.variables.push((name.to_owned(), value));
        }
    }
    let task = folder.join("task.json");
    fs::write(&task, serde_json::to_vec(&plan)?)?;
    let mut command = Command::new(CURRENT_EXE);
    command.arg0("muster").arg("recompute").arg(task);
    command.envs(plan.variables);
    if let Some(sandbox) = sandbox {
        command = sandbox.wrap(&command);
    }
    let log = File::options()
        .create(true)
        .append(true)
        .open(folder.join(LOG_FILE))?;
    let mut command = tokio::process::Command::from(command);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(log).spawn()
}

/// Carries out the task in a file. `write_line` must pass each report to the parent process.
///
/// # Errors
/// Returns an error if the task cannot be read, or the process cannot be set up.
pub fn run(task: &Path, mut write_line: impl FnMut(String)) -> Outcome {
    let plan: Plan = serde_json::from_slice(&fs::read(task)?).map_err(io::Error::from)?;
    // Job control would stop a debugger that reads the terminal of its own session.
    rustix::process::setsid().map_err(io::Error::from)?;
    muster_rank::exit_with_tree_root()?;
    muster_rank::replay::run(&plan, muster_models::build, &mut |report| {
        write_line(json!(report).to_string());
    });
    Ok(ExitCode::SUCCESS)
}
