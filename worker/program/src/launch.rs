//! The contract between a command line, a rank and a program's first line. See ADR 73.
//!
//! 1. [`request`]: the job that `muster run` or `muster submit` asks for.
//! 2. [`hint`]: guesses from a program's source code. A wrong guess costs only a restart.
//! 3. [`plan`]: everything that a Python process learns about its launch.
//! 4. [`relaunch`]: the report of a program that was started as the wrong kind.

pub mod hint;
pub mod plan;
pub mod relaunch;
pub mod request;

use std::path::{Path, PathBuf};

use muster_training::vector::CpuFeatures;
use serde::{Deserialize, Serialize};

use crate::environment::{VISIBLE_GPUS_ENV_VAR, per_node};
use plan::{LaunchPlan, ScriptWorld};

/// The variable that says that the user has not passed `--shards`. It is also among the stored
/// settings of a local job whose program was first started as a torchrun script.
pub const DEFAULT_SHARDS_ENV_VAR: &str = "MUSTER_DEFAULT_SHARDS";

/// The variables that limit PyTorch and its libraries to AVX2. A worker that is limited to AVX2
/// shares a numerics class with machines that lack AVX-512, so its programs must not use it either.
const AVX2_VARIABLES: &[(&str, &str)] = &[
    ("ATEN_CPU_CAPABILITY", "avx2"),
    ("MKL_ENABLE_INSTRUCTIONS", "AVX2"),
    // Makes MKL's blocking independent of the cache sizes.
    ("MKL_CBWR", "AVX2"),
    ("ONEDNN_MAX_CPU_ISA", "AVX2"),
];

/// Returns the file in a sandbox's folder that the Python package of Muster 0.6.0 runs on import.
/// It must exist, but can be empty.
#[must_use]
pub fn sandbox_hook(sandbox: &Path) -> PathBuf {
    sandbox.join("site-packages/sitecustomize.py")
}

/// Whether this process is limited to AVX2 on a CPU that has it. PyTorch does not check the CPU
/// before it follows `ATEN_CPU_CAPABILITY`.
fn is_limited_to_avx2() -> bool {
    #[cfg(target_arch = "x86_64")]
    let has_avx2 = is_x86_feature_detected!("avx2");
    #[cfg(not(target_arch = "x86_64"))]
    let has_avx2 = false;
    has_avx2 && matches!(CpuFeatures::from_env(), Ok(CpuFeatures::Avx2))
}

/// The command, directory and environment for starting a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The program and its arguments; not empty.
    pub command: Vec<String>,
    /// The working directory.
    pub folder: PathBuf,
    /// Environment variables, in addition to the keeper's.
    pub variables: Vec<(String, String)>,
    /// The plan of a job's program. A tool, such as an installer, has none.
    #[serde(default)]
    pub plan: Option<LaunchPlan>,
}

impl Launch {
    /// Gives the program these GPUs in place of its rank's own, unless it must see none. The plan
    /// repeats them, because the program may overwrite the variable.
    pub fn set_gpus(&mut self, gpus: &[&str]) {
        let Some(plan) = &mut self.plan else {
            return;
        };
        let gpus = plan.gpus.get_or_insert_with(|| gpus.join(","));
        let variable = (VISIBLE_GPUS_ENV_VAR.to_owned(), gpus.clone());
        // The job's own variables come later, and take precedence.
        self.variables.insert(0, variable);
    }

    /// Tells a script which processes Muster has started.
    pub fn set_world(&mut self, world: ScriptWorld) {
        if let Some(plan) = &mut self.plan {
            plan.world = Some(world);
        }
    }

    /// Returns the keeper's variables that the program must not inherit.
    pub(crate) fn removed_variables(&self) -> &'static [&'static str] {
        match self.plan.as_ref().and_then(|plan| plan.world) {
            Some(ScriptWorld::Nodes { .. }) => per_node::REMOVED_VARIABLES,
            Some(ScriptWorld::Ranks { .. }) | None => &[],
        }
    }

    /// Returns the variables that the program gets in addition to the keeper's and the plan's.
    pub fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        let variables = self.variables.iter();
        let limits = if is_limited_to_avx2() {
            AVX2_VARIABLES
        } else {
            &[]
        };
        // Makes Python print its stack when it crashes.
        std::iter::once(("PYTHONFAULTHANDLER", "1"))
            .chain(variables.map(|(name, value)| (name.as_str(), value.as_str())))
            // These come last, because the numerics class promises them whatever the job sets.
            .chain(limits.iter().copied())
    }
}
