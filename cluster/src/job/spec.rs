//! A job as the control plane stores it: its name, resources, stop condition and checkpoint policy.
//!
//! The training settings are a table that is opaque to the control plane ([`super::table`]).

use super::choices::StateLocation;
use super::error::Error;
use super::groups::GroupSpec;
use super::key::{Affects, Key, Kind};
use super::keys;
use super::queue::QueueSpec;
use super::resolve::Resolved;
use super::resources::Resources;
use super::schema::Section;
use super::table::{Table, TableError};
use crate::ids::JobName;

pub use super::checkpoint::{CheckpointInterval, CheckpointSpec};
pub use super::choices::{Partition, Redundancy};
pub use super::limits::{MAX_SHARDS, MAX_STAGES, MAX_STEPS};
pub use crate::device::DeviceSpec;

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
        self.table().is(keys::workers::ENCRYPT, true)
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
    let section = |name, list: &[Key]| Section {
        name,
        // Placement and storage settings do not affect the results.
        keys: list
            .iter()
            .map(|key| key.affects(Affects::Nothing))
            .collect(),
        choice: None,
    };
    [
        section("workers", keys::workers::KEYS),
        section("checkpoint", keys::checkpoint::KEYS),
        section("queue", keys::queue::KEYS),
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
        let partition = resolved.table.value(keys::workers::PARTITION);
        let is_partitioned = partition != Ok(Partition::Unpartitioned);
        let is_staged = partition == Ok(Partition::Stages(None));
        if is_partitioned && resolved.draft().value(keys::workers::REDUNDANCY).is_none() {
            resolved.table.set(
                keys::workers::REDUNDANCY,
                Redundancy::Shadow.name(),
                Affects::Nothing,
            );
        }
        if !is_staged && resolved.table.get(keys::workers::STAGES).is_some() {
            let message = "stages requires partition = \"stages\"; set that, or remove stages";
            resolved.refuse(keys::workers::STAGES, message);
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
                resolved.refuse(keys::workers::MAX, message);
            } else if *max > max_ranks {
                let message = format!("max = {max} is more than logical_shards = {num_shards}");
                let expected = "each rank needs a shard: lower max or raise logical_shards";
                resolved.refuse(keys::workers::MAX, format!("{message}; {expected}"));
            } else if min > max {
                let message = format!("min = {min} is more than max = {max}");
                resolved.refuse(
                    keys::workers::MIN,
                    format!("{message}; lower min or raise max"),
                );
            }
            if let Some(problem) = workers.partition_error() {
                resolved.refuse(keys::workers::PARTITION, problem);
            }
        }
        let checkpoint = CheckpointSpec::read(&mut resolved);
        let queue = QueueSpec::read(&mut resolved);
        let mut table = resolved.finish()?;
        let invalid = |error: &dyn std::fmt::Display| Error::new("the job", error);
        let workers = workers.map_err(|error| invalid(&error))?;
        let checkpoint = checkpoint.map_err(|error| invalid(&error))?;
        let is_encrypted = table.is(keys::workers::ENCRYPT, true);
        table.remove("name");
        for section in sections() {
            for key in &section.keys {
                table.remove(section.path(key.name));
            }
        }
        if is_encrypted {
            table.set(keys::workers::ENCRYPT, true, Affects::Nothing);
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
        let location = self.work.table.value(keys::program::STATE_LOCATION);
        location.is_ok_and(|location| location != StateLocation::Host) && self.groups().is_none()
    }
}

impl WorkersSpec {
    fn from_table(table: &Table, max_ranks: u32) -> Result<Self, TableError> {
        Ok(Self {
            min: table.value(keys::workers::MIN)?,
            max: table.optional(keys::workers::MAX)?.unwrap_or(max_ranks),
            spares: table.value(keys::workers::SPARES)?,
            redundancy: table.value(keys::workers::REDUNDANCY)?,
            partition: table
                .value(keys::workers::PARTITION)?
                .with_stages(table.optional(keys::workers::STAGES)?),
            device: table.value(keys::workers::DEVICE)?,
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
        match table.optional(keys::built_in::STEPS)? {
            Some(steps) => Ok(Self::Steps(steps)),
            None => table.value(keys::built_in::EPOCHS).map(Self::Epochs),
        }
    }
}
