//! The process that computes a replay. It reads its task from a file, prints one JSON report per
//! line, and exits when its standard input closes.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use muster_rank::replay::Plan;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::process::{Child, Command};

use super::{Request, sandbox};
use crate::failure::Outcome;
use crate::job_record::JobRecord;
use crate::render::output::print_verbatim;
use crate::startup::{CURRENT_EXE, prepare_process};

/// The file that receives the output of the process and its programs.
pub(super) const LOG_FILE: &str = "log";

/// Turns off the trackers that a program may start on every rank, and NCCL's time limit.
const PROGRAM_VARIABLES: [(&str, &str); 4] = [
    ("WANDB_MODE", "disabled"),
    ("COMET_START_ONLINE", "0"),
    ("CLEARML_OFFLINE_MODE", "1"),
    ("TORCH_NCCL_ENABLE_MONITORING", "0"),
];

#[derive(Serialize, Deserialize)]
struct Task {
    plan: Plan,
    /// The only folders that a program may change. `None` for a built-in model.
    writable: Option<Vec<PathBuf>>,
}

/// Starts the process, with `folder` for its temporary files.
pub(super) fn spawn(
    job: &JobRecord,
    request: &Request,
    mut plan: Plan,
    folder: &Path,
) -> io::Result<Child> {
    let mut command = Command::new(CURRENT_EXE);
    let program_folder = job.spec.table().get("program.folder");
    let mut writable = program_folder.map(|own| sandbox::cache_folders(Path::new(own)));
    if let Some(writable) = &mut writable {
        let requested = request.output_folder.iter().chain(&request.writable);
        writable.extend(requested.chain(&plan.code).cloned());
        writable.push(folder.to_owned());
        let settings = json!({
            "folder": serde_json::to_value(folder)?,
            "writable": serde_json::to_value(&*writable)?,
            "step": plan.step,
            "num_shards": job.spec.num_shards,
            "breakpoint": request.breakpoint,
        });
        let (settings, temporary) = (settings.to_string(), format!("{}/tmp", folder.display()));
        fs::create_dir(&temporary)?;
        let own = [
            ("MUSTER_REPLAY", settings.as_str()),
            ("MUSTER_RANK_JOB", job.name.as_str()),
            ("TMPDIR", temporary.as_str()),
        ];
        for (name, value) in own.into_iter().chain(PROGRAM_VARIABLES) {
            plan.variables.push((name.to_owned(), value.to_owned()));
        }
    }
    command.envs(plan.variables.clone());
    let task = folder.join("task.json");
    fs::write(&task, serde_json::to_vec(&Task { plan, writable })?)?;
    let log = File::options()
        .create(true)
        .append(true)
        .open(folder.join(LOG_FILE))?;
    command.arg0("muster").arg("recompute").arg(task);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(log).spawn()
}

/// Carries out the task in a file.
pub(crate) fn run(task: &Path) -> Outcome {
    prepare_process();
    let task: Task = serde_json::from_slice(&fs::read(task)?).map_err(io::Error::from)?;
    // Job control would stop a debugger that reads the terminal of its own session.
    rustix::process::setsid().map_err(io::Error::from)?;
    if let Some(writable) = task.writable.filter(|_| sandbox::is_available()) {
        sandbox::restrict_writes(writable).map_err(io::Error::other)?;
    }
    muster_rank::exit_with_tree_root()?;
    muster_rank::replay::run(&task.plan, muster_models::build, &mut |report| {
        print_verbatim([json!(report).to_string()]);
    });
    Ok(ExitCode::SUCCESS)
}
