//! Builds the launches of a program that trains with `muster.Run`.

use muster_cluster::job::JobSpec;
use muster_cluster::job::program_settings::{DEFAULT_SHARDS, SEED_OF_SCRIPT};

use super::allocator::{self, HeapUse};
use crate::jobs::{ProgramSpec, chooses_shards, shows_processes};
use crate::launch::plan::{KindPlan, LaunchPlan, RunPlan};
use crate::launch::{DEFAULT_SHARDS_ENV_VAR, Launch};

/// The settings that all launches of a rank's program share.
#[derive(Debug)]
pub(crate) struct RunLaunch {
    program: ProgramSpec,
    run: RunPlan,
}

impl RunLaunch {
    /// Prepares the launches of a program that connects to `socket`.
    pub(crate) fn new(spec: &JobSpec, program: &ProgramSpec, socket: &str, heap: HeapUse) -> Self {
        let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let names = program.variables.iter().map(|(name, _)| name.clone());
        let allocator_defaults = allocator::default_tunables(heap, names.chain(inherited));
        // `muster check` sets the variable for the command that it runs.
        let is_marked_as_default = program.variable(DEFAULT_SHARDS_ENV_VAR).is_some()
            || std::env::var_os(DEFAULT_SHARDS_ENV_VAR).is_some();
        let run = RunPlan {
            socket: socket.to_owned(),
            num_shards: Some(spec.num_shards),
            max_ranks: None,
            default_shards: None,
            has_default_shards: chooses_shards(spec) || is_marked_as_default,
            has_explicit_shards: !spec.has_auto_shards() && !is_marked_as_default,
            seed: spec.program_seed().to_owned(),
            adapted_replicas: program.num_shards.filter(|_| program.is_adapted),
            shows_processes: shows_processes(spec.table()),
            is_deterministic: program.numerics.is_deterministic,
            has_master_weights: program.numerics.has_master_weights,
            allocator_defaults,
        };
        Self {
            program: program.clone(),
            run,
        }
    }

    /// Lets the program choose the seed of a new job, and its number of shards if it has none.
    pub(super) fn let_program_choose(&mut self, spec: &JobSpec) {
        SEED_OF_SCRIPT.clone_into(&mut self.run.seed);
        if chooses_shards(spec) {
            self.run.num_shards = None;
            self.run.max_ranks = Some(spec.workers.max);
            self.run.default_shards = Some(spec.default_shards().unwrap_or(DEFAULT_SHARDS));
        }
    }

    /// Makes later launches use the seed and the number of shards that the job has recorded.
    pub(super) fn use_settings_of(&mut self, spec: &JobSpec) {
        spec.program_seed().clone_into(&mut self.run.seed);
        self.run.num_shards = Some(spec.num_shards);
        self.run.max_ranks = None;
        self.run.default_shards = None;
        // A program that has reached its loop is of the right kind.
        self.program.plan.relaunch_file = None;
    }

    /// Returns the launch of a program that holds the whole model.
    pub(super) fn of_replica(&self, is_first: bool) -> Launch {
        self.with_kind(KindPlan::Run(self.run.clone()), is_first)
    }

    /// Returns the launch of a member of a replica group, which has the settings `group`.
    pub(crate) fn of_member(&self, group: serde_json::Value, is_first: bool) -> Launch {
        let run = self.run.clone();
        self.with_kind(KindPlan::Groups { run, group }, is_first)
    }

    fn with_kind(&self, kind: KindPlan, is_first: bool) -> Launch {
        let threads = self.program.threads.unwrap_or(1).to_string();
        let mut own = vec![
            ("OMP_NUM_THREADS", threads.as_str()),
            ("MKL_NUM_THREADS", &threads),
            ("PYTHONUNBUFFERED", "1"),
            // Otherwise sets would iterate in a different order on each rank.
            ("PYTHONHASHSEED", "0"),
        ];
        if let Some(tunables) = &self.run.allocator_defaults {
            own.push((allocator::VARIABLE, tunables));
        }
        let mut variables = self.program.variables.clone();
        for (name, value) in own {
            variables.push((name.to_owned(), value.to_owned()));
        }
        Launch {
            command: self.program.command.clone(),
            folder: self.program.folder.clone(),
            variables,
            plan: Some(LaunchPlan {
                kind,
                is_first,
                ..self.program.plan.clone()
            }),
        }
    }
}
