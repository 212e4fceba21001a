//! The variables and files through which the Python packages of Muster 0.5.0 and earlier learn the
//! launch plan. They also read those that the keeper itself inherits.

use std::path::{Path, PathBuf};

use super::plan::{BootFiles, KindPlan, LaunchPlan};

/// The variable that says that the user has not passed `--shards`. It is also among the stored
/// settings of a local job whose program was first started as a torchrun script.
pub const DEFAULT_SHARDS_ENV_VAR: &str = "MUSTER_DEFAULT_SHARDS";

/// Returns the file in a sandbox's folder that `import muster` runs. It must exist, but can be empty.
#[must_use]
pub fn sandbox_hook(sandbox: &Path) -> PathBuf {
    sandbox.join("site-packages/sitecustomize.py")
}

/// Returns the variable with the file in which a program reports its kind to a local run. On a
/// cluster, these packages exit with advice instead.
pub(crate) fn relaunch_variable(file: &Path) -> (String, String) {
    ("MUSTER_SHARDS_FILE".to_owned(), file.display().to_string())
}

pub(super) fn variables(plan: &LaunchPlan, files: &BootFiles) -> Vec<(String, String)> {
    let digit = |flag: bool| Some(u8::from(flag).to_string());
    let number = |number: Option<u32>| number.map(|number| number.to_string());
    let mut values = vec![
        ("MUSTER_IS_FIRST", digit(plan.is_first)),
        ("MUSTER_PROGRAM_STARTUP", files.boot_file.clone()),
    ];
    if let Some(run) = plan.run() {
        let submission = &plan.submission;
        let branch_step = submission.branch_step.map(|step| step.to_string());
        let default_shards = run.has_default_shards.then(|| "1".to_owned());
        // A forked program has only one of these, and would inherit the other.
        if !files.is_preloading {
            values.push(("MUSTER_NUM_SHARDS", number(run.num_shards)));
            values.push(("MUSTER_PROGRAM_MAX_RANKS", number(run.max_ranks)));
        }
        values.extend([
            ("MUSTER_PROGRAM", Some(run.socket.clone())),
            (DEFAULT_SHARDS_ENV_VAR, default_shards),
            ("MUSTER_PROGRAM_SEED", Some(run.seed.clone())),
            ("MUSTER_PROGRAM_ADAPT", number(run.adapted_replicas)),
            ("MUSTER_PROGRAM_TUNABLES", run.allocator_defaults.clone()),
            ("MUSTER_SUBMISSION", submission.submission_id.clone()),
            ("MUSTER_PROGRAM_RUN_ID", submission.run_id.clone()),
            // The empty text replaces an inherited value.
            ("MUSTER_BRANCH_STEP", Some(branch_step.unwrap_or_default())),
            ("MUSTER_HAS_CHECKPOINT", digit(submission.has_checkpoint)),
            (
                "MUSTER_LOADS_CHECKPOINT",
                digit(submission.loads_checkpoint),
            ),
        ]);
    }
    if let KindPlan::Groups { group, .. } = &plan.kind {
        values.push(("MUSTER_GROUP", Some(group.to_string())));
    }
    let values = values.into_iter();
    values
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect()
}
