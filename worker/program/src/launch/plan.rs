//! The launch plan, which a Python process reads as JSON from one environment variable.
//!
//! A rank decides most of it. The keeper adds `Inherited` and `BootFiles` when it starts the
//! program. The readers are `python/boot/_muster_startup/plan.py` and `python/muster/_plan.py`. The
//! second may belong to another release, so fields may be added, but not renamed or removed.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::input::{INPUT_ENV_VAR, PROMPTS_ENV_VAR};
use crate::input_record::{RecordPlan, Rerun};

/// The variable that holds the plan.
const PLAN_ENV_VAR: &str = "MUSTER_PROGRAM_PLAN";

/// The variable with the folder of the sandbox in which a command runs its ranks.
pub const SANDBOX_ENV_VAR: &str = "MUSTER_SANDBOX";

/// The variable with the file in which a program tells a local run that it shows its own progress.
pub const PROGRESS_FILE_ENV_VAR: &str = "MUSTER_PROGRESS_FILE";

/// The way in which a rank starts its program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchPlan {
    /// The kind of program, with the settings that only this kind has.
    #[serde(flatten)]
    pub kind: KindPlan,
    /// Whether the program starts as the first rank.
    pub is_first: bool,
    /// The value of `CUDA_VISIBLE_DEVICES`, if the program gets other GPUs than its rank's own.
    pub gpus: Option<String>,
    /// The processes that Muster starts for a script, once its world is known.
    pub world: Option<ScriptWorld>,
    /// The submitted code, if the program runs in a folder that may have been edited since.
    pub snapshot: Option<SnapshotPlan>,
    /// The places for the record of what the program reads.
    pub record: RecordPlan,
    /// The file for a [`super::relaunch::KindReport`], if the job's kind is only a guess.
    pub relaunch_file: Option<PathBuf>,
    /// The names of the refusals that the user has turned into warnings.
    pub allowed: Vec<String>,
    /// The keys that the job sets in `[train]`, by name.
    pub keys: serde_json::Map<String, serde_json::Value>,
    /// The submission to which the launch belongs. A torchrun script does not need it.
    #[serde(flatten)]
    pub submission: SubmissionPlan,
}

/// The part of a plan that depends on the job's kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum KindPlan {
    /// A torchrun script.
    Script {
        /// The file to which the hang watchdog writes its samples, unless it is turned off.
        hang_sample_file: Option<PathBuf>,
    },
    /// A program that trains with `muster.Run`.
    Run(RunPlan),
    /// A member of a replica group.
    Groups {
        /// The settings that it shares with other programs that train with `muster.Run`.
        #[serde(flatten)]
        run: RunPlan,
        /// The settings of its group. They are empty for a preloaded interpreter.
        group: serde_json::Value,
    },
}

impl Default for KindPlan {
    fn default() -> Self {
        Self::Script {
            hang_sample_file: None,
        }
    }
}

/// The processes that Muster starts for a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "unit", rename_all = "snake_case")]
pub enum ScriptWorld {
    /// Each process has torchrun's variables.
    Ranks {
        /// The number of processes.
        num_ranks: u32,
        /// The number of processes on this machine.
        num_local_ranks: u32,
        /// The address of the world's key-value store.
        store_host: IpAddr,
        /// The port of that store.
        store_port: u16,
    },
    /// Each machine has one process.
    Nodes {
        /// The number of machines.
        num_nodes: u32,
    },
}

/// The settings of a program that trains with `muster.Run`. It needs them before it connects: the
/// seed orders its samples, and an Accelerate script derives its schedule from the number of shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunPlan {
    /// The name of the rank's abstract Unix socket.
    pub socket: String,
    /// The job's number of shards, unless the program is about to choose it.
    pub num_shards: Option<u32>,
    /// The job's largest number of ranks, if the program is about to choose the number of shards.
    pub max_ranks: Option<u32>,
    /// The number of shards of a `muster.Run` that names none, if the program is about to choose.
    pub default_shards: Option<u32>,
    /// Whether the program has chosen the number of shards, or is about to.
    pub has_default_shards: bool,
    /// Whether the user has passed `--shards`, or set `train.logical_shards`.
    pub has_explicit_shards: bool,
    /// The seed of a run that has no `seed` argument: a number, or `script` for the script's own.
    pub seed: String,
    /// With `--adapt`, the number of processes or replica groups whose global batch the job has.
    pub adapted_replicas: Option<u32>,
    /// Whether the program's own code sees those replicas as the processes of a process group.
    pub shows_processes: bool,
    /// The job's `train.deterministic`, for the package of 0.6.0.
    pub is_deterministic: Option<bool>,
    /// Whether half-precision parameters get float32 master weights.
    pub has_master_weights: bool,
    /// The value of `GLIBC_TUNABLES`, if Muster has chosen it. While it is in effect, the Python
    /// package reserves heap memory for the model's larger gradients.
    pub allocator_defaults: Option<String>,
}

/// The place of a job's submitted code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPlan {
    /// The unpacked snapshot.
    pub root: PathBuf,
    /// The folder that it was taken from.
    pub folder: PathBuf,
    /// The files of which `open` reads the submitted version, unless the job has written them.
    pub pinned_files: Vec<String>,
    /// Further such files. A process sees the edits that follow its first read of one.
    pub config_files: Vec<String>,
}

/// The facts from which a program tells whether it belongs to a new run. Lightning picks its log
/// directory before the program connects, and only a checkpoint can hold another experiment's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmissionPlan {
    /// A value that is unique to each `muster run` or `muster submit`.
    pub submission_id: Option<String>,
    /// The name of the job's run in experiment trackers. It stays the same when the job resumes.
    pub run_id: Option<String>,
    /// The step after which the job's last rewind or fork started.
    pub branch_step: Option<u64>,
    /// Whether the job has a checkpoint.
    pub has_checkpoint: bool,
    /// Whether this process starts from one.
    pub loads_checkpoint: bool,
}

impl Default for SubmissionPlan {
    /// Describes a launch whose submission is unknown, as in a replay.
    fn default() -> Self {
        Self {
            submission_id: None,
            run_id: None,
            branch_step: None,
            has_checkpoint: false,
            // The program must be ready to check a state that it is given.
            loads_checkpoint: true,
        }
    }
}

/// The settings that a keeper inherits in its environment, from its worker and from the command
/// that has started that worker.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Inherited {
    job: Option<String>,
    process_id: Option<String>,
    has_gpu: bool,
    /// The value of `CUDA_VISIBLE_DEVICES` that the worker has given to the rank.
    rank_gpus: Option<String>,
    /// The standard input of a local run, and the answers to its prompts; see [`crate::input`].
    input_file: Option<String>,
    answers_file: Option<String>,
    progress_file: Option<String>,
    pub(crate) sandbox_folder: Option<String>,
    /// The instructions of `muster check`, `bench`, `diff` and `replay`, each as JSON.
    check: Option<String>,
    bench: Option<String>,
    diff: Option<String>,
    replay: Option<String>,
}

impl Inherited {
    pub(crate) fn from_env() -> Self {
        let variable = |name| std::env::var(name).ok();
        Self {
            job: variable("MUSTER_RANK_JOB"),
            process_id: variable("MUSTER_RANK_PROCESS"),
            has_gpu: variable("MUSTER_RANK_CUDA").is_some(),
            rank_gpus: variable("MUSTER_RANK_GPUS"),
            input_file: variable(INPUT_ENV_VAR),
            answers_file: variable(PROMPTS_ENV_VAR),
            progress_file: variable(PROGRESS_FILE_ENV_VAR),
            sandbox_folder: variable(SANDBOX_ENV_VAR),
            check: variable("MUSTER_CHECK"),
            bench: variable("MUSTER_BENCH_PLAN"),
            diff: variable("MUSTER_DIFF_PLAN"),
            replay: variable("MUSTER_REPLAY"),
        }
    }
}

/// The keeper's files. They are absent if no temporary folder is writable.
#[derive(Debug, Default, Serialize)]
pub(crate) struct BootFiles {
    /// The file that loads the boot package, for a command that replaces `PYTHONPATH`.
    pub(crate) boot_file: Option<String>,
    /// The folder in which the training process records its exit.
    pub(crate) exits_folder: Option<String>,
    /// Whether the process only imports modules, and later forks programs with plans of their own.
    pub(crate) is_preloading: bool,
    /// The record of what the program reads, unless it needs none.
    pub(crate) inputs: Option<InputsPlan>,
}

/// The record that the keeper has chosen from a [`RecordPlan`].
#[derive(Debug, Serialize)]
pub(crate) struct InputsPlan {
    pub(crate) folder: PathBuf,
    /// The program's working directory. The record has relative names for the files in it.
    pub(crate) project: PathBuf,
    pub(crate) rerun: Option<Rerun>,
    pub(crate) submitted_s: Option<u64>,
    /// The Unix time from which changes to files are those of a shell around the program.
    pub(crate) wrapper_started_ns: Option<u128>,
}

/// A plan as Python reads it: one object with the fields of all three parts.
#[derive(Serialize)]
struct CompletePlan<'a> {
    #[serde(flatten)]
    plan: &'a LaunchPlan,
    #[serde(flatten)]
    inherited: &'a Inherited,
    #[serde(flatten)]
    files: &'a BootFiles,
}

impl LaunchPlan {
    /// Returns the settings of a program that trains with `muster.Run`.
    #[must_use]
    pub fn run(&self) -> Option<&RunPlan> {
        match &self.kind {
            KindPlan::Script { .. } => None,
            KindPlan::Run(run) | KindPlan::Groups { run, .. } => Some(run),
        }
    }

    /// Returns the variable that passes the plan to a program.
    pub(crate) fn variable(
        &self,
        inherited: &Inherited,
        files: &BootFiles,
    ) -> serde_json::Result<(String, String)> {
        let complete = CompletePlan {
            plan: self,
            inherited,
            files,
        };
        Ok((PLAN_ENV_VAR.to_owned(), serde_json::to_string(&complete)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_of_each_kind_survives_the_way_to_the_keeper() {
        let run = RunPlan {
            socket: "socket".to_owned(),
            num_shards: Some(8),
            max_ranks: None,
            default_shards: None,
            has_default_shards: true,
            has_explicit_shards: false,
            seed: "7".to_owned(),
            adapted_replicas: Some(2),
            shows_processes: true,
            is_deterministic: Some(false),
            has_master_weights: false,
            allocator_defaults: None,
        };
        let group = serde_json::json!({"in_first_group": true, "aborted": u64::MAX});
        for kind in [
            KindPlan::default(),
            KindPlan::Run(run.clone()),
            KindPlan::Groups { run, group },
        ] {
            let mut plan = LaunchPlan {
                kind,
                ..LaunchPlan::default()
            };
            plan.submission.branch_step = Some(3);
            let text = serde_json::to_string(&plan).unwrap();
            assert_eq!(serde_json::from_str::<LaunchPlan>(&text).unwrap(), plan);
        }
    }
}
