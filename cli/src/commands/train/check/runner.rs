//! Runs the program under `muster run`, with a plan that tells its probe what to do.

use std::io;
use std::path::PathBuf;

use muster_program::launch::DEFAULT_SHARDS_ENV_VAR;
use muster_storage::TemporaryFolder;
use serde::Serialize;

use super::recording::{Program, Recording};
use crate::commands::train::trial::{Abort, Trials};

/// The conditions of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Plan {
    /// The step after which the program exits, and its rank saves a checkpoint.
    pub(super) last_step: u64,
    /// The steps in which the program is killed.
    pub(super) kills: Vec<u64>,
    /// Whether to record gradients for a comparison between numbers of shards.
    pub(super) measures_split: bool,
    /// The instructions for a comparison with the stock command.
    pub(super) observer: Option<ObserverPlan>,
    /// The number of ranks or replica groups, or `None` for one.
    #[serde(skip)]
    pub(super) num_replicas: Option<u32>,
    /// A number of shards that overrides the user's or the program's.
    #[serde(skip)]
    pub(super) num_shards: Option<u32>,
    /// Whether the run continues the previous one.
    #[serde(skip)]
    pub(super) resumes: bool,
}

/// The instructions for `_muster_startup.observer`, which measures a stock or an adapted trainer.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ObserverPlan {
    /// The stock run's number of processes.
    pub(super) num_processes: u32,
    pub(super) group_size: u32,
    /// The place of the batches of the first stock run.
    pub(super) batches_folder: PathBuf,
    /// Whether to train on those batches. The run still records its own.
    pub(super) replaces_batches: bool,
    /// Whether to change the random numbers that the observer cannot make equal in two runs.
    pub(super) varies_noise: bool,
}

/// The processes that hold one copy of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replica {
    Rank,
    Group { size: u32, is_elastic: bool },
}

impl Replica {
    pub(super) fn num_ranks(self) -> u32 {
        match self {
            Self::Rank => 1,
            Self::Group { size, .. } => size,
        }
    }

    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::Rank => "rank",
            Self::Group { .. } => "replica group",
        }
    }
}

/// The number of shards of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shards {
    /// The number that the program names, or else `default`.
    OfProgram {
        default: u32,
    },
    Requested(u32),
    /// With `--adapt`, the number also sets the global batch.
    Adapted(u32),
}

/// Starts the runs of a check.
pub(super) struct Runner {
    trials: Trials,
    pub(super) replica: Replica,
    pub(super) shards: Shards,
    /// The values of `--allow`.
    allowed: Vec<String>,
    /// The program's settings in the first run. The later runs must have the same.
    program: Option<Program>,
}

impl Runner {
    pub(super) fn new(
        trials: Trials,
        replica: Replica,
        shards: Shards,
        allowed: Vec<String>,
    ) -> Self {
        Self {
            trials,
            replica,
            shards,
            allowed,
            program: None,
        }
    }

    /// Runs the program, and returns what it recorded.
    pub(super) async fn run(&mut self, plan: &Plan) -> Result<Recording, Abort> {
        if !plan.resumes {
            self.trials.discard_state()?;
        }
        let mut command = self.trials.command()?;
        command.args(self.allowed.iter().map(|name| format!("--allow={name}")));
        let mut instructions = serde_json::json!(plan);
        let requested = match self.shards {
            Shards::OfProgram { default } => {
                // The first run has one rank, but the later ones need work for all of theirs.
                instructions["default_shards"] = default.into();
                None
            }
            Shards::Requested(number) => Some(number),
            Shards::Adapted(number) => {
                command.arg("--adapt");
                Some(number)
            }
        };
        let shards = plan.num_shards.or(requested);
        let is_default = shards.is_none()
            && self
                .program
                .is_some_and(|program| program.has_default_shards);
        let shards = shards.or(self.program.map(|program| program.num_shards));
        if let Replica::Group { size, is_elastic } = self.replica {
            command.arg(format!("--group-size={size}"));
            command.args(is_elastic.then_some("--elastic-group"));
        }
        let num_ranks = plan.num_replicas.unwrap_or(1) * self.replica.num_ranks();
        command
            .arg(format!("--nproc={num_ranks}"))
            .args(shards.map(|shards| format!("--shards={shards}")))
            .envs(is_default.then_some((DEFAULT_SHARDS_ENV_VAR, "1")));
        let trial = self.trials.run(command, instructions, |_| {});
        let recording = Recording::new(trial.await?);
        self.program = self.program.or(recording.program);
        Ok(recording)
    }

    /// Runs the program as a torchrun script, without adapters.
    pub(super) async fn run_stock(
        &mut self,
        plan: &Plan,
        num_processes: u32,
    ) -> Result<Recording, Abort> {
        self.trials.discard_state()?;
        let mut command = self.trials.command()?;
        command.args(["--torchrun", &format!("--nproc={num_processes}")]);
        // An adapted program gets this default, which decides the order of a set of strings.
        if std::env::var_os("PYTHONHASHSEED").is_none() {
            command.env("PYTHONHASHSEED", "0");
        }
        let trial = self.trials.run(command, serde_json::json!(plan), |_| {});
        Ok(Recording::new(trial.await?))
    }

    pub(super) fn create_shared_folder(&self) -> io::Result<TemporaryFolder> {
        self.trials.create_shared_folder()
    }
}
