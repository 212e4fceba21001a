//! The job that `muster run` or `muster submit` asks for, and the job file that describes it.

use std::fmt::Display;

use muster_cluster::device::DeviceSpec;
use muster_cluster::job::keys;
use muster_cluster::job::{GroupSpec, KindGuess};
use toml_edit::{Array, Value};

use crate::jobs::Mount;

/// A program and the options of its job. An option that is not set gets the job file's default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgramRequest {
    /// The job's name.
    pub name: Option<String>,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The way in which the program starts.
    pub kind: RequestedKind,
    /// The smallest number of ranks. By default, a script needs all of them. A program that trains
    /// with `muster.Run` needs one, because any rank can compute any part of a step.
    pub min_ranks: Option<u32>,
    /// The largest number of ranks.
    pub max_ranks: u32,
    /// The number of further processes, which wait to replace failed ranks.
    pub num_spares: u32,
    /// Whether each rank is the only one of its machine, and starts its own processes.
    pub is_per_node: bool,
    /// Whether a script's job ends with its first rank.
    pub ends_with_first_rank: bool,
    /// The ranks' devices.
    pub device: Option<DeviceSpec>,
    /// Whether the program must see no GPU.
    pub hides_gpus: bool,
    /// Whether to encrypt the connections between ranks.
    pub is_encrypted: bool,
    /// The environment of the program.
    pub environment: EnvironmentRequest,
    /// The number of restarts after which a script's job fails.
    pub max_restarts: Option<u32>,
    /// The time that a script may take to exit after a signal.
    pub shutdown_timeout_s: Option<u32>,
    /// The time that ranks wait for a stuck rank, as typed.
    pub hang_timeout: Option<String>,
    /// The value of `program.copy_state`.
    pub copy_state: Option<String>,
    /// The longest time that the job may run, as typed.
    pub time_limit: Option<String>,
    /// The names of the refusals that become warnings.
    pub allowed: Vec<String>,
    /// The options that a script's job ignores.
    pub run: RunOptions,
}

/// The kind of a requested job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestedKind {
    /// A torchrun script.
    #[default]
    Script,
    /// A program that trains with `muster.Run`. Without a number of shards, it chooses one.
    Run {
        /// The number of shards.
        num_shards: Option<u32>,
    },
    /// A program that shards its model across replica groups.
    Groups {
        /// The groups.
        groups: GroupSpec,
        /// The number of shards. By default, each group of the job's first start has one.
        num_shards: Option<u32>,
    },
    /// A stock trainer, to which Muster adds its adapter.
    Adapted {
        /// The replica groups, if the trainer shards its model.
        groups: Option<GroupSpec>,
        /// The number of processes or groups whose global batch the job has. By default, it is that
        /// of the job's first start.
        num_shards: Option<u32>,
    },
    /// The kind that follows from keys which the caller adds, as `--set` does.
    FromSettings,
}

/// The software and the variables with which a program runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvironmentRequest {
    /// A requirements file or a uv project.
    pub requirements: Option<String>,
    /// A container image.
    pub image: Option<String>,
    /// The paths that the container sees.
    pub mounts: Vec<Mount>,
    /// The framework whose variables are set in addition to torchrun's.
    pub framework: Option<String>,
    /// Variables, as `NAME=value`.
    pub variables: Vec<String>,
    /// The value of `OMP_NUM_THREADS`.
    pub threads: Option<u32>,
    /// The Python modules to import once for all launches.
    pub preload: Option<Vec<String>>,
}

/// The options of a program that trains with `muster.Run`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunOptions {
    /// The value of `program.state_location`.
    pub state_location: Option<String>,
    /// Whether to shard the optimizer state across ranks.
    pub shards_optimizer: bool,
    /// The value of `train.reduction`.
    pub reduction: Option<String>,
    /// Whether to leave deterministic algorithms off.
    pub is_nondeterministic: bool,
    /// The checkpoint interval, as typed.
    pub checkpoint_every: Option<String>,
}

impl ProgramRequest {
    /// Returns the text of the job file.
    #[must_use]
    pub fn to_draft(&self) -> String {
        let mut file = JobText::default();
        file.set(keys::program::COMMAND, Array::from_iter(&self.command));
        file.set_optional("name", self.name.as_deref());
        self.kind.add_keys(&mut file);
        file.set(keys::workers::MIN, i64::from(self.resolve_min_ranks()));
        file.set(keys::workers::MAX, i64::from(self.max_ranks));
        if self.num_spares > 0 {
            file.set(keys::workers::SPARES, i64::from(self.num_spares));
        }
        let device = self.device.map(|device| device.to_string());
        file.set_optional(keys::workers::DEVICE, device);
        if self.hides_gpus {
            file.set(keys::workers::GPUS, 0);
        }
        if self.is_per_node {
            file.set(keys::workers::PER_NODE, true);
        }
        if self.ends_with_first_rank {
            file.set(keys::program::UNTIL_RANK_0_EXITS, true);
        }
        if self.is_encrypted {
            file.set(keys::workers::ENCRYPT, true);
        }
        self.environment.add_keys(&mut file);
        file.set_optional(keys::program::RESTARTS, self.max_restarts.map(i64::from));
        let shutdown_timeout_s = self.shutdown_timeout_s.map(i64::from);
        file.set_optional(keys::program::SHUTDOWN_TIMEOUT_S, shutdown_timeout_s);
        file.set_optional(keys::program::HANG_TIMEOUT, self.hang_timeout.as_deref());
        file.set_optional(keys::program::COPY_STATE, self.copy_state.as_deref());
        file.set_optional(keys::queue::TIME_LIMIT, self.time_limit.as_deref());
        if !self.allowed.is_empty() {
            file.set(keys::train::ALLOW, Array::from_iter(&self.allowed));
        }
        if self.kind != RequestedKind::Script {
            self.run.add_keys(&mut file);
        }
        file.text
    }

    /// Returns what a cluster needs to turn the job into the other kind.
    #[must_use]
    pub fn to_guess(&self) -> KindGuess {
        KindGuess {
            script_min_ranks: self.min_ranks.is_none().then_some(self.max_ranks),
            run_state_location: self.run.state_location.clone(),
        }
    }

    fn resolve_min_ranks(&self) -> u32 {
        match (self.min_ranks, self.kind) {
            (Some(min_ranks), _) => min_ranks,
            (None, RequestedKind::Script | RequestedKind::FromSettings) => self.max_ranks,
            // The job rounds this up to a whole replica group.
            (None, _) => 1,
        }
    }
}

impl RequestedKind {
    fn add_keys(self, file: &mut JobText) {
        let (groups, num_shards) = match self {
            Self::Script | Self::FromSettings => (None, None),
            Self::Run { num_shards } => {
                if num_shards.is_none() {
                    file.set(keys::train::AUTO_SHARDS, true);
                }
                (None, num_shards)
            }
            Self::Groups { groups, num_shards } => (Some(groups), num_shards),
            Self::Adapted { groups, num_shards } => {
                file.set(keys::program::ADAPT, true);
                (groups, num_shards)
            }
        };
        file.set_optional(keys::train::LOGICAL_SHARDS, num_shards.map(i64::from));
        let Some(groups) = groups else {
            return;
        };
        file.set(keys::program::GROUP_SIZE, i64::from(groups.size));
        file.set(keys::program::SHADOWS, groups.has_shadows);
        file.set(keys::program::ELASTIC_GROUP, groups.is_elastic);
        if groups.has_strict_order {
            file.set(keys::program::STRICT_REDUCTION_ORDER, true);
        }
    }
}

impl EnvironmentRequest {
    fn add_keys(&self, file: &mut JobText) {
        file.set_optional(keys::program::REQUIREMENTS, self.requirements.as_deref());
        file.set_optional(keys::program::IMAGE, self.image.as_deref());
        if !self.mounts.is_empty() {
            let mounts = self.mounts.iter().map(Mount::to_string);
            file.set(keys::program::MOUNTS, Array::from_iter(mounts));
        }
        file.set_optional(keys::program::ENV, self.framework.as_deref());
        if !self.variables.is_empty() {
            file.set(keys::program::VARIABLES, Array::from_iter(&self.variables));
        }
        file.set_optional(keys::program::THREADS, self.threads.map(i64::from));
        let preload = self.preload.as_ref().map(Array::from_iter);
        file.set_optional(keys::program::PRELOAD, preload);
    }
}

impl RunOptions {
    /// Whether a script's job would refuse these options, instead of ignoring them.
    #[must_use]
    pub fn need_run(&self) -> bool {
        let has_fast_reduction = self.reduction.as_deref() == Some("fast");
        self.shards_optimizer || has_fast_reduction || self.is_nondeterministic
    }

    fn add_keys(&self, file: &mut JobText) {
        file.set_optional(
            keys::program::STATE_LOCATION,
            self.state_location.as_deref(),
        );
        if self.shards_optimizer {
            file.set(keys::workers::REDUNDANCY, "shadow");
        }
        file.set_optional(keys::train::REDUCTION, self.reduction.as_deref());
        if self.is_nondeterministic {
            file.set(keys::train::DETERMINISTIC, false);
        }
        file.set_optional(keys::checkpoint::EVERY, self.checkpoint_every.as_deref());
    }
}

/// A job file with one line per key.
#[derive(Default)]
struct JobText {
    text: String,
}

impl JobText {
    fn set(&mut self, path: impl Display, value: impl Into<Value>) {
        let value = value.into();
        self.text += &format!("{path} = {value}\n");
    }

    fn set_optional(&mut self, path: impl Display, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.set(path, value);
        }
    }
}

#[cfg(test)]
mod tests;
