//! The environment variables of a local run. The program records the names that it reads, and the
//! command the digests of all values.

use std::collections::BTreeMap;
use std::env;

use muster_program::jobs::ProgramSpec;

use super::key::Key;

/// The name that a program records if it looks through all variables.
pub(super) const ALL: &str = "*";

/// The variables that a launcher, a scheduler or a terminal sets anew for each start.
const LAUNCH_NAMES: [&str; 28] = [
    "_",
    "COLORTERM",
    "COLUMNS",
    "CUDA_VISIBLE_DEVICES",
    "DISPLAY",
    "GPU_DEVICE_ORDINAL",
    "GROUP_RANK",
    "HOST",
    "HOSTNAME",
    "LINES",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "MKL_NUM_THREADS",
    "NODE_RANK",
    "NVIDIA_VISIBLE_DEVICES",
    "OLDPWD",
    "OMP_NUM_THREADS",
    "PWD",
    "RANK",
    "ROCR_VISIBLE_DEVICES",
    "SHLVL",
    "STY",
    "TERM",
    "TMPDIR",
    "WINDOWID",
    "WORLD_SIZE",
];

/// The same, by the start of their names.
const LAUNCH_PREFIXES: [&str; 22] = [
    "DBUS_",
    "GLOO_",
    "KUBERNETES_",
    "LSB_",
    "MUSTER_",
    "NCCL_",
    "OMPI_",
    "PBS_",
    "PET_",
    "PMIX_",
    "PMI_",
    "ROLE_",
    "SBATCH_",
    "SLURMD_",
    "SLURM_",
    "SRUN_",
    "SSH_",
    "TERM_",
    "TMUX",
    "TORCHELASTIC_",
    "VSCODE_",
    "XDG_",
];

/// The indices of a task in each scheduler's array. They select the experiment, and stay the same
/// when a job is requeued.
const ARRAY_INDICES: [&str; 4] = [
    "LSB_JOBINDEX",
    "PBS_ARRAYID",
    "PBS_ARRAY_INDEX",
    "SLURM_ARRAY_TASK_ID",
];

/// Returns the digests of the variables that `program` inherits from this process, and that can be
/// inputs. Those that the job sets are compared as its settings.
pub(super) fn digests(key: &Key, program: &ProgramSpec) -> BTreeMap<String, String> {
    let variables = env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let is_input = can_be_input(&name) && program.variable(&name).is_none();
        // Equal values of two variables must not show.
        let text = [name.as_bytes(), b"=", value.as_encoded_bytes()].concat();
        is_input.then(|| (name, key.digest(&text)))
    });
    variables.collect()
}

fn can_be_input(name: &str) -> bool {
    let is_from_launch = LAUNCH_NAMES.contains(&name)
        || LAUNCH_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix));
    !is_from_launch || ARRAY_INDICES.contains(&name)
}
