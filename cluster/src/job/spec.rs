//! A job as the control plane stores it: its name, resources, stop condition and checkpoint policy.
//!
//! The training settings are a table that is opaque to the control plane ([`super::table`]).

use super::checkpoint;
use super::error::Error;
use super::groups::GroupSpec;
use super::key::{Affects, Key, Kind};
use super::queue::{self, QueueSpec};
use super::resolve::Resolved;
use super::resources::{self, Resources};
use super::schema::Section;
use super::table::{Table, TableError};
use crate::ids::JobName;

pub use super::checkpoint::{CheckpointInterval, CheckpointSpec};
pub use crate::device::DeviceSpec;

/// The maximum number of logical shards. It exceeds any cluster's device count.
pub const MAX_SHARDS: u32 = 1 << 16;
/// The maximum number of pipeline stages.
pub const MAX_STAGES: u32 = 64;
/// The maximum number of steps in a job, chosen so that sums of steps cannot overflow.
pub const MAX_STEPS: u64 = 1_000_000_000_000;
/// The key that encrypts the connections between ranks. Only the ranks interpret it, so it stays in
/// the job's table if it is set.
pub const ENCRYPT_PATH: &str = "workers.encrypt";

/// A validated job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobSpec {
    pub name: JobName,
    /// The name of the submitting user; empty if unknown.
    pub owner: String,
    /// The number of logical shards: the slices of each step's global batch that are distributed
    /// over the ranks.
    pub num_shards: u32,
    /// The stop condition.
    pub stop: StopSpec,
    /// The number of ranks and their devices.
    pub workers: WorkersSpec,
    /// The checkpoint policy.
    pub checkpoint: CheckpointSpec,
    /// The maximum number of times that all ranks restart together after some of them exit early.
    /// `None` if the job instead recovers from the training state that the surviving ranks hold.
    pub restarts: Option<u32>,
    /// The scheduling settings.
    pub queue: QueueSpec,
    /// The settings that the ranks interpret.
    pub work: TrainingSettings,
}

impl JobSpec {
    /// Returns the value of every key that applies to the job, with defaults.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.work.table
    }

    /// Returns the requests of each process, and the restrictions on machines.
    #[must_use]
    pub fn resources(&self) -> &Resources {
        &self.queue.resources
    }

    /// Returns whether the job runs a user's program, which brings its own GPU kernels.
    #[must_use]
    pub fn is_program(&self) -> bool {
        self.table().has_program()
    }

    /// Returns whether the job's ranks encrypt their TCP connections.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.table().get(ENCRYPT_PATH) == Some("true")
    }
}

/// The training settings of a job, which are opaque to the control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrainingSettings {
    /// A digest of the settings that affect the job's results, computed by the creator of the
    /// table.
    pub identity: String,
    /// Every key that applies, with defaults.
    pub table: Table,
}

/// The stop condition of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopSpec {
    /// Stop after this many steps.
    Steps(u64),
    /// Stop after this many passes over the training samples. The number of steps is derived from
    /// the number of samples and rounded up.
    Epochs(u64),
}

/// The number of ranks of a job, their devices, and the layout of the state across them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkersSpec {
    /// The minimum number of ranks.
    pub min: u32,
    /// The maximum number of ranks; at most [`JobSpec::max_ranks`].
    pub max: u32,
    /// The number of hot spares: extra processes kept ready to replace failed ranks.
    pub spares: u32,
    /// The number of ranks that hold each part of the optimizer state.
    pub redundancy: Redundancy,
    /// The layout of the model's parameters across the ranks.
    pub partition: Partition,
    /// The device that each rank runs on.
    pub device: DeviceSpec,
}

/// The number of ranks that hold each part of the optimizer state. It determines which failures a
/// job survives without a checkpoint and how much memory a rank needs, but does not affect the
/// results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redundancy {
    /// Every rank holds the entire state, so any surviving rank can continue.
    Full,
    /// Two ranks hold each segment (one of 32 slices of the state). The job continues as long as
    /// one holder of each segment survives.
    Shadow,
    /// One rank holds each segment. After any rank failure, the job falls back to the last
    /// checkpoint.
    None,
}

/// The layout of a model's parameters across its ranks. It limits the model size, but does not
/// affect the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// Every rank holds all parameters (data parallelism).
    Unpartitioned,
    /// A rank holds only the parameters of its optimizer state segments, and fetches the others
    /// while it computes with them (like ZeRO-3 or FSDP).
    Segments,
    /// Parameters are sharded as in `Segments`, and ranks form pipelines with this many stages.
    /// `None` selects the fastest number of stages.
    Stages(Option<u32>),
    /// The fastest `Segments` or `Stages` layout that fits in memory, including single-stage
    /// pipelines.
    Auto,
}

const WORKERS_KEYS: [Key; 8] = [
    Key::integer("min", 1, MAX_SHARDS as u64, "1")
        .default_to_example()
        .about("Minimum number of ranks; the job is elastic between min and max."),
    Key::integer("max", 1, MAX_SHARDS as u64, "8")
        .optional()
        .about("Maximum number of data parallel or pipeline ranks; default: logical_shards."),
    Key::integer("spares", 0, MAX_SHARDS as u64, "0")
        .default_to_example()
        .about("Number of hot spares: extra processes kept ready to replace failed ranks."),
    Key::choice("redundancy", "redundancy", &Redundancy::NAMES, "\"full\"")
        .default_to_example()
        .about(
            "Optimizer state sharding (like ZeRO-1): \"full\" replicates the state on all \
             ranks, \"shadow\" stores each segment on two and \"none\" on one; default: \
             \"shadow\" if the model is partitioned.",
        ),
    Key::choice("partition", "partition", &Partition::NAMES, "\"whole\"")
        .default_to_example()
        .about(
            "Parallelism: \"whole\" replicates the model on each rank (data parallel), \
             \"segments\" shards the parameters and fetches them layer by layer (like ZeRO-3 \
             or FSDP), \"stages\" is pipeline parallel, and \"auto\" picks the fastest that \
             fits in memory.",
        ),
    Key::integer("stages", 1, MAX_STAGES as u64, "2")
        .optional()
        .about(
            "Number of pipeline stages (ranks per pipeline) with partition = \"stages\"; \
             default: the fastest.",
        ),
    Key::of("device", Kind::Device, "\"cpu\"")
        .default_to_example()
        .about(
            "Device of each rank: \"cpu\", \"cuda\" (any GPU), \"cuda:N\" (GPU N of each \
         worker) or \"auto\" (GPUs if the cluster has enough).",
        ),
    Key::of("encrypt", Kind::Flag, "false")
        .default_to_example()
        .about(
            "Encrypt the TCP connections between ranks, and avoid NCCL between machines; a \
             torchrun-style script's own connections stay unencrypted.",
        ),
];

/// Returns the top-level section of a job file.
#[must_use]
pub fn top_level() -> Section {
    let name = Key::of("name", Kind::Text, "\"digits\"").optional();
    let name = name.affects(Affects::Nothing);
    Section {
        name: "",
        keys: vec![name.about("Name of the job; default: the name of this file's folder.")],
        choice: None,
    }
}

/// Returns the job file sections that the control plane interprets itself.
#[must_use]
pub fn sections() -> [Section; 3] {
    let section = |name, keys: &[Key]| Section {
        name,
        // Placement and storage settings do not affect the results.
        keys: keys
            .iter()
            .map(|key| key.affects(Affects::Nothing))
            .collect(),
        choice: None,
    };
    [
        section(
            "workers",
            &[&WORKERS_KEYS[..], &resources::KEYS[..]].concat(),
        ),
        section("checkpoint", &checkpoint::KEYS),
        section("queue", &queue::KEYS),
    ]
}

impl JobSpec {
    /// Extracts the control plane's settings from a resolved job. The remaining keys become the
    /// job's [`TrainingSettings`]. The caller, which interprets those keys, supplies the number of
    /// shards, the stop condition and the identity (settings fingerprint).
    ///
    /// # Errors
    /// Returns all validation errors, including those that the caller recorded.
    pub fn new(
        mut resolved: Resolved<'_>,
        num_shards: u32,
        stop: StopSpec,
        identity: String,
    ) -> Result<Self, Error> {
        // One character over the limit is enough to fail validation, and keeps the message short.
        let name: String = resolved.draft().name().chars().take(64).collect();
        let name = JobName::unqualified(&name);
        if let Err(error) = &name {
            resolved.refuse(
                "name",
                format!("{error}; set a valid one, e.g. name = \"digits\""),
            );
        }
        let partition = resolved.table.get("workers.partition");
        let is_partitioned = partition != Some("whole");
        let is_staged = partition == Some("stages");
        if is_partitioned && resolved.draft().value("workers.redundancy").is_none() {
            resolved.table.set(
                "workers.redundancy",
                Redundancy::Shadow.name(),
                Affects::Nothing,
            );
        }
        if !is_staged && resolved.table.get("workers.stages").is_some() {
            let message = "stages requires partition = \"stages\"; set that, or remove stages";
            resolved.refuse("workers.stages", message);
        }
        let groups = GroupSpec::from_table(&resolved.table);
        let max_ranks = groups.map_or(num_shards, |groups| groups.max_ranks(num_shards));
        let workers = WorkersSpec::from_table(&resolved.table, max_ranks);
        if let Ok(workers) = &workers {
            let WorkersSpec { min, max, .. } = workers;
            if let Some(groups) = groups.filter(|_| *max > max_ranks) {
                let message = format!(
                    "max = {max} gives {} replica groups, but logical_shards = {num_shards}; each \
                     group needs a shard: lower max or raise logical_shards",
                    max.div_ceil(groups.size)
                );
                resolved.refuse("workers.max", message);
            } else if *max > max_ranks {
                let message = format!("max = {max} is more than logical_shards = {num_shards}");
                let expected = "each rank needs a shard: lower max or raise logical_shards";
                resolved.refuse("workers.max", format!("{message}; {expected}"));
            } else if min > max {
                let message = format!("min = {min} is more than max = {max}");
                resolved.refuse("workers.min", format!("{message}; lower min or raise max"));
            }
            if let Some(problem) = workers.partition_error() {
                resolved.refuse("workers.partition", problem);
            }
        }
        let checkpoint = CheckpointSpec::read(&mut resolved);
        let queue = QueueSpec::read(&mut resolved);
        let mut table = resolved.finish()?;
        let invalid = |error: &dyn std::fmt::Display| Error::new("the job", error);
        let workers = workers.map_err(|error| invalid(&error))?;
        let checkpoint = checkpoint.map_err(|error| invalid(&error))?;
        let is_encrypted = table.get(ENCRYPT_PATH) == Some("true");
        table.remove("name");
        for section in sections() {
            for key in &section.keys {
                table.remove(&section.path(key.name));
            }
        }
        if is_encrypted {
            table.set(ENCRYPT_PATH, true, Affects::Nothing);
        }
        Ok(Self {
            name: name.map_err(|error| invalid(&error))?,
            owner: String::new(),
            num_shards,
            stop,
            workers,
            checkpoint,
            restarts: None,
            queue,
            work: TrainingSettings { identity, table },
        })
    }

    /// Returns whether standbys replicate each step while they wait. This requires that every rank
    /// holds the entire state, and sees the gradients.
    #[must_use]
    pub fn standbys_replicate_steps(&self) -> bool {
        !self.workers.redundancy.shards_optimizer_state()
            && !self.has_resident_state()
            && self.groups().is_none()
    }

    /// Returns whether the job's programs may keep their state and gradients on their devices.
    #[must_use]
    pub fn has_resident_state(&self) -> bool {
        let location = self.work.table.get("program.state_location");
        location.is_some_and(|location| location != "host") && self.groups().is_none()
    }
}

impl WorkersSpec {
    fn from_table(table: &Table, max_ranks: u32) -> Result<Self, TableError> {
        Ok(Self {
            min: table.value("workers.min")?,
            max: table.optional("workers.max")?.unwrap_or(max_ranks),
            spares: table.value("workers.spares")?,
            redundancy: table.value("workers.redundancy")?,
            partition: table
                .value::<Partition>("workers.partition")?
                .with_stages(table.optional("workers.stages")?),
            device: table.value("workers.device")?,
        })
    }

    /// Returns an error message if the partition conflicts with the redundancy.
    fn partition_error(&self) -> Option<String> {
        let name = self.partition.name();
        (self.partition.is_partitioned() && !self.redundancy.shards_optimizer_state()).then(|| {
            format!(
                "partition = {name:?} shards the model across ranks, but redundancy = \
                 \"full\" replicates all of its state on every rank; set redundancy = \
                 \"shadow\" or \"none\""
            )
        })
    }
}

impl StopSpec {
    /// Reads the stop condition from `train.steps` or `train.epochs`.
    ///
    /// # Errors
    /// Returns an error if neither key has a valid value.
    pub fn from_table(table: &Table) -> Result<Self, TableError> {
        match table.optional("train.steps")? {
            Some(steps) => Ok(Self::Steps(steps)),
            None => table.value("train.epochs").map(Self::Epochs),
        }
    }
}

impl Redundancy {
    /// The names used in job files.
    pub const NAMES: [&'static str; 3] = ["full", "shadow", "none"];

    /// Returns the name used in job files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Redundancy::Full => "full",
            Redundancy::Shadow => "shadow",
            Redundancy::None => "none",
        }
    }

    /// Returns whether the optimizer state is sharded into segments instead of replicated.
    #[must_use]
    pub fn shards_optimizer_state(self) -> bool {
        self != Redundancy::Full
    }
}

impl Partition {
    /// The names used in job files.
    pub const NAMES: [&'static str; 4] = ["whole", "segments", "stages", "auto"];

    /// Returns the name used in job files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Partition::Unpartitioned => "whole",
            Partition::Segments => "segments",
            Partition::Stages(_) => "stages",
            Partition::Auto => "auto",
        }
    }

    /// Returns whether each rank holds only the parameters of its own segments.
    #[must_use]
    pub fn is_partitioned(self) -> bool {
        self != Partition::Unpartitioned
    }

    /// Returns the requested number of stages, if any.
    #[must_use]
    pub fn stages(self) -> Option<u32> {
        match self {
            Partition::Stages(stages) => stages,
            _ => None,
        }
    }

    /// Sets the number of stages. Has no effect on variants other than `Stages`.
    #[must_use]
    pub fn with_stages(self, stages: Option<u32>) -> Self {
        match self {
            Partition::Stages(_) => Partition::Stages(stages),
            other => other,
        }
    }
}

impl std::str::FromStr for Partition {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let variants = [
            Partition::Unpartitioned,
            Partition::Segments,
            Partition::Stages(None),
            Partition::Auto,
        ];
        variants
            .into_iter()
            .find(|variant| variant.name() == name)
            .ok_or(())
    }
}

impl std::str::FromStr for Redundancy {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let variants = [Redundancy::Full, Redundancy::Shadow, Redundancy::None];
        variants
            .into_iter()
            .find(|variant| variant.name() == name)
            .ok_or(())
    }
}
