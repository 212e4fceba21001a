//! Jobs that run a user's program instead of a built-in model: their job file schema, and the
//! validation that the coordinator uses.
//!
//! Its keys are declared in [`keys`]. A [`Table`] holds a job's resolved settings.

mod adapt;
mod groups;
mod image;
mod numerics;
mod scripts;
mod shards;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use muster_cluster::job::program_settings::program_identity;
use muster_cluster::job::spec::{DeviceSpec, MAX_STEPS, Partition, StopSpec, sections, top_level};
use muster_cluster::job::{
    Affects, Error, JobDraft, JobSpec, Key, Kind, Resolved, Schema, Section, StateLocation, Table,
    TableError, TypedKey, keys,
};
use muster_training::spike;
use serde_json::{Map, Value};

use crate::container::{Container, RUNTIME, RUNTIME_LABEL};
use crate::environment::Framework;
use crate::hang::HangPolicy;
use crate::input_record::RecordPlan;
use crate::launch::plan::LaunchPlan;
pub(crate) use adapt::shows_processes;
pub use adapt::{is_adapted, with_process_view_of_new_job};
pub use groups::group_conflict;
pub use image::{ImageSpec, Mount};
pub use muster_training::spike::parse_range;
pub use numerics::{Numerics, with_precision_of_new_job};
pub(crate) use shards::chooses_shards;
pub use shards::with_default_shards;

/// The program that a job's ranks run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramSpec {
    /// The program and its arguments; not empty.
    pub command: Vec<String>,
    /// The working directory.
    pub folder: PathBuf,
    /// The requirements file or uv project, relative to the folder.
    pub requirements: Option<PathBuf>,
    /// The container image, if the job has one.
    pub image: Option<ImageSpec>,
    /// The container of that image, once the rank has started it.
    pub container: Option<Container>,
    /// The parts of the launch plan that the rank has decided so far.
    pub plan: LaunchPlan,
    /// Environment variables, in addition to the worker's.
    pub variables: Vec<(String, String)>,
    /// The framework whose variables must be set, if it is not PyTorch.
    pub framework: Option<Framework>,
    /// The number of compute threads per rank, passed as `OMP_NUM_THREADS`. A job with one process
    /// per machine has no default.
    pub threads: Option<u32>,
    /// Python modules to import once for all launches; `None` selects slow imports automatically.
    pub preload: Option<Vec<String>>,
    /// The number of shards per step, if the program passes its gradients to Muster. `None` if the
    /// program manages its own state.
    pub num_shards: Option<u32>,
    /// Whether an import hook adds Muster's adapter to the program's trainer.
    pub is_adapted: bool,
    /// The settings for the arithmetic of a program that trains with `muster.Run`.
    pub numerics: Numerics,
    /// The time that a program which manages its own state may take to exit after a signal.
    pub shutdown_timeout: Duration,
    /// Whether a script's job is complete once the program of rank 0 has succeeded.
    pub ends_with_first_rank: bool,
    /// The response to a hang.
    pub hang_policy: HangPolicy,
}

/// The default of `program.shutdown_timeout_s`, the same as in torchrun.
const DEFAULT_SHUTDOWN_TIMEOUT_S: u64 = 30;

/// The keys that a script's job refuses.
const RUN_KEYS: [Key; 5] = [
    keys::train::ON_SPIKE.key,
    keys::train::SKIP_STEPS.key,
    keys::train::AUDIT_EVERY.key,
    keys::train::DETERMINISTIC.key,
    keys::train::MASTER_WEIGHTS.key,
];

/// Returns the number of steps between audits.
pub(crate) fn audit_interval(spec: &JobSpec) -> Option<u64> {
    spec.table().value(keys::train::AUDIT_EVERY).ok()
}

/// Returns the job file schema for a program job.
#[must_use]
pub fn schema() -> &'static Schema {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        let program = Section {
            name: "program",
            keys: keys::program::KEYS.to_vec(),
            choice: None,
        };
        let train = Section {
            name: "train",
            keys: keys::train::KEYS.to_vec(),
            choice: None,
        };
        let program_sections = [top_level(), program, train].into_iter();
        Schema {
            sections: program_sections.chain(sections()).collect(),
        }
    });
    &SCHEMA
}

/// Whether a job file describes a program job. Returns `false` for invalid TOML, which the parser
/// reports later.
#[must_use]
pub fn is_program(text: &str) -> bool {
    let document = text.parse::<toml_edit::DocumentMut>();
    document.is_ok_and(|document| document.contains_key("program"))
}

/// Returns an array of strings in TOML syntax.
#[must_use]
pub fn string_array(strings: &[String]) -> String {
    strings.iter().collect::<toml_edit::Array>().to_string()
}

/// Quotes a string for TOML.
#[must_use]
pub fn quoted(text: &str) -> String {
    toml_edit::Value::from(text).to_string()
}

/// Validates a job file. Relative paths are resolved against `base_dir`, the absolute path of the
/// file's directory.
///
/// # Errors
/// Returns an error if a key is missing, out of range, unknown or misplaced, with one line and
/// location per problem.
pub fn check(draft: &JobDraft, base_dir: &Path) -> Result<JobSpec, Error> {
    let mut resolved = draft.resolve(schema(), base_dir);
    if resolved.is_valid() {
        adapt::resolve(&mut resolved);
        groups::resolve(&mut resolved);
        shards::resolve(&mut resolved.table);
    }
    let table = &mut resolved.table;
    if table.get(keys::program::FOLDER).is_none() {
        table.set(keys::program::FOLDER, base_dir.display(), Affects::Nothing);
    }
    let number = |table: &Table, key: TypedKey<u32>| table.value(key).ok();
    let num_ranks = number(table, keys::workers::MAX).or(number(table, keys::workers::MIN));
    let restarts = number(table, keys::program::RESTARTS);
    let num_shards = number(table, keys::train::LOGICAL_SHARDS);
    if let Some(threads) = table.remove(keys::program::THREADS) {
        // The number of threads affects floating-point sums.
        let affects = match num_shards {
            Some(_) => Affects::State,
            None => threads.affects,
        };
        table.set(keys::program::THREADS, threads.text, affects);
    }
    if resolved.is_valid() {
        let table = resolved.table.clone();
        resolve_state_location(&mut resolved, num_shards.is_some(), num_ranks);
        scripts::resolve(&mut resolved, num_shards.is_some());
        image::validate(&mut resolved);
        spike::validate(&mut resolved);
        for Key { path, name, .. } in RUN_KEYS {
            if num_shards.is_none() && table.get(path).is_some() {
                let message = format!(
                    "{name} applies only to muster.Run: set train.logical_shards, or remove {name}"
                );
                resolved.refuse(path, message);
            }
        }
        if !table.is(keys::workers::PARTITION, Partition::Unpartitioned) {
            let message = "each rank of a program holds the whole model: remove partition";
            resolved.refuse(keys::workers::PARTITION, message);
        }
        if let Some(Err(expected)) = table
            .get(keys::program::HANG_TIMEOUT)
            .map(str::parse::<HangPolicy>)
        {
            resolved.refuse(
                keys::program::HANG_TIMEOUT,
                format!("hang_timeout: {expected}"),
            );
        }
        let command = table.strings(keys::program::COMMAND).unwrap_or_default();
        if command.first().is_none_or(String::is_empty) || has_nul(&command) {
            let message = "command is empty or contains a NUL byte; specify the program and its \
                 arguments, e.g. command = [\"python\", \"train.py\"]";
            resolved.refuse(keys::program::COMMAND, message);
        }
        let variables = table.strings(keys::program::VARIABLES).unwrap_or_default();
        for (number, variable) in (1..).zip(variables) {
            if variable
                .split_once('=')
                .is_none_or(|(name, _)| name.is_empty())
                || variable.contains('\0')
            {
                // The entry is not quoted, because it may be a secret.
                let message = format!(
                    "entry {number} of variables is not a valid variable; write \"NAME=value\""
                );
                resolved.refuse(keys::program::VARIABLES, message);
            }
        }
    }
    let identity = program_identity(&resolved.table);
    // The program decides when training ends.
    let stop = StopSpec::Steps(MAX_STEPS);
    let num_shards_or_ranks = num_shards.or(num_ranks).unwrap_or(1);
    let mut spec = JobSpec::new(resolved, num_shards_or_ranks, stop, identity)?;
    spec.restarts = restarts.filter(|_| num_shards.is_none());
    if spec.table().get(keys::program::IMAGE).is_some() {
        let labels = &mut spec.queue.labels;
        labels.insert(RUNTIME_LABEL.to_owned(), RUNTIME.to_owned());
    }
    Ok(spec)
}

/// Sets `program.state_location` to `device` if another setting needs it, and to `auto` if it
/// depends on where the program puts its model. Otherwise the key is absent.
fn resolve_state_location(resolved: &mut Resolved<'_>, has_shards: bool, num_ranks: Option<u32>) {
    let table = &mut resolved.table;
    let location = table.value(keys::program::STATE_LOCATION).ok();
    table.remove(keys::program::STATE_LOCATION);
    let mut needs_device = location == Some(StateLocation::Device);
    for (Key { path, name, .. }, default) in [
        (keys::workers::REDUNDANCY.key, "full"),
        (keys::train::REDUCTION.key, "canonical"),
    ] {
        if resolved.table.get(path).is_none_or(|text| text == default) {
            continue;
        }
        needs_device = true;
        let problem = match (has_shards, location) {
            (false, _) => "applies only to muster.Run: set train.logical_shards",
            (true, Some(StateLocation::Host)) => {
                "needs the state on the device: remove program.state_location"
            }
            (true, _) => continue,
        };
        resolved.refuse(path, format!("{name} {problem}, or remove {name}"));
    }
    // Programs reduce a state on the device over NCCL or gloo, which Muster cannot encrypt.
    if has_shards && resolved.table.is(keys::workers::ENCRYPT, true) {
        if needs_device {
            let message = "a state on the device is reduced over NCCL or gloo, which are not \
                 encrypted; remove encrypt, or remove state_location, redundancy and reduction";
            resolved.refuse(keys::workers::ENCRYPT, message);
        }
        return;
    }
    let may_have_gpus = !resolved.table.is(keys::workers::DEVICE, DeviceSpec::Cpu);
    let may_use_device =
        location != Some(StateLocation::Host) && may_have_gpus && num_ranks > Some(1);
    if has_shards && (needs_device || may_use_device) {
        let location = if needs_device { "device" } else { "auto" };
        (resolved.table).set(keys::program::STATE_LOCATION, location, Affects::Nothing);
    }
}

fn has_nul(strings: &[String]) -> bool {
    strings.iter().any(|text| text.contains('\0'))
}

/// Returns the strings of an optional array.
fn optional_strings(
    table: &Table,
    key: TypedKey<Vec<String>>,
) -> Result<Option<Vec<String>>, TableError> {
    let is_set = table.get(key).is_some();
    is_set.then(|| table.strings(key)).transpose()
}

/// Returns the keys that a job sets in `[train]`, by name, for its program.
fn train_keys(table: &Table) -> Result<Map<String, Value>, TableError> {
    let mut values = Map::new();
    for &key in keys::train::KEYS {
        let Some(text) = table.get(key.path) else {
            continue;
        };
        let value = match key.kind {
            Kind::Flag => table.value(TypedKey::<bool>::new(key))?.into(),
            Kind::Integer { .. } => table.value(TypedKey::<u64>::new(key))?.into(),
            Kind::Number { .. } => table.value(TypedKey::<f64>::new(key))?.into(),
            Kind::Integers { .. } => table.list(TypedKey::new(key))?.into(),
            Kind::TextList => table.strings(TypedKey::new(key))?.into(),
            _ => text.into(),
        };
        values.insert(key.name.to_owned(), value);
    }
    Ok(values)
}

impl ProgramSpec {
    /// Returns the value that the job gives to an environment variable.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<&str> {
        let (_, value) = self.variables.iter().rfind(|(other, _)| other == name)?;
        Some(value)
    }

    /// Returns the job's program, or `None` if the job trains a built-in model.
    ///
    /// # Errors
    /// Returns an error if the table was created by an incompatible build.
    pub fn from_table(table: &Table) -> Result<Option<Self>, TableError> {
        if table.get(keys::program::COMMAND).is_none() {
            return Ok(None);
        }
        let variables = optional_strings(table, keys::program::VARIABLES)?.unwrap_or_default();
        let pairs = variables.iter().map(|variable| {
            let (name, value) = variable.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        });
        let pairs: Option<Vec<_>> = pairs.collect();
        let framework = table.get(keys::program::ENV).map(|name| {
            let framework = Framework::from_name(name);
            framework.ok_or_else(|| table.unknown(keys::program::ENV, "a framework of this build"))
        });
        let shutdown_timeout_s = table.optional(keys::program::SHUTDOWN_TIMEOUT_S)?;
        Ok(Some(Self {
            command: table.strings(keys::program::COMMAND)?,
            folder: table.value(keys::program::FOLDER)?,
            requirements: table.optional(keys::program::REQUIREMENTS)?,
            image: ImageSpec::from_table(table)?,
            container: None,
            plan: LaunchPlan {
                record: RecordPlan::from_table(table),
                allowed: optional_strings(table, keys::train::ALLOW)?.unwrap_or_default(),
                keys: train_keys(table)?,
                ..LaunchPlan::default()
            },
            variables: pairs
                .ok_or_else(|| table.unknown(keys::program::VARIABLES, "NAME=value"))?,
            framework: framework.transpose()?,
            threads: table.optional(keys::program::THREADS)?,
            preload: optional_strings(table, keys::program::PRELOAD)?,
            num_shards: table.optional(keys::train::LOGICAL_SHARDS)?,
            is_adapted: is_adapted(table),
            numerics: Numerics::from_table(table)?,
            ends_with_first_rank: table.is(keys::program::UNTIL_RANK_0_EXITS, true),
            hang_policy: table
                .optional(keys::program::HANG_TIMEOUT.parsed_as())?
                .unwrap_or_default(),
            shutdown_timeout: Duration::from_secs(
                shutdown_timeout_s.unwrap_or(DEFAULT_SHUTDOWN_TIMEOUT_S),
            ),
        }))
    }
}

#[cfg(test)]
mod tests;
