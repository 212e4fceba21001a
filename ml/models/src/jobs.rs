//! The job file schema for the built-in model families, and the validation that coordinators run on
//! submitted jobs.

use std::path::Path;
use std::sync::LazyLock;

use muster_trainer::job::spec::{JobSpec, Partition, sections, top_level};
use muster_trainer::job::{Affects, Error, JobDraft, Key, Resolved, Schema, Table, TableError};
use muster_trainer::recipe::{self, Precision, Recipe, Recompute, resolve_stop};
use muster_trainer::{Objective, Submission, keys, schedule};

use crate::families::{self, family_of};
use crate::family::{ConfigError, Family, InputKind, ModelSize, SampleShape};
use crate::{embedding, limits};

/// Returns the schema of a job file.
#[must_use]
pub fn schema() -> &'static Schema {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        let [data, train, optimizer, schedule] = recipe::sections();
        let workload_sections = [
            top_level(),
            families::section(),
            data,
            train,
            optimizer,
            schedule,
        ];
        Schema {
            sections: workload_sections.into_iter().chain(sections()).collect(),
        }
    });
    &SCHEMA
}

/// Parses and validates a submission.
///
/// `existing` is the stored job with the same name, if any. If the data file and data settings are
/// unchanged, that job's detected parse settings (`data.reading`) are reused, because a newer build
/// may detect different ones for the same file.
///
/// # Errors
/// Returns an error if the job file cannot be parsed, or in the same cases as [`check`].
pub fn resolve_job(submission: &Submission, existing: Option<&JobSpec>) -> Result<JobSpec, Error> {
    let draft = JobDraft::parse(schema(), &submission.draft, "the submitted job", "", &[])?;
    resolve_draft(&draft, submission, existing)
}

/// Like [`resolve_job`], for a submission whose text is already parsed.
///
/// # Errors
/// Returns the same errors as [`check`].
pub fn resolve_draft(
    draft: &JobDraft,
    submission: &Submission,
    existing: Option<&JobSpec>,
) -> Result<JobSpec, Error> {
    let base_dir = &submission.base_dir;
    let digest = &submission.data_digest;
    let mut spec = check_with_parse_settings(draft, base_dir, digest, None)?;
    if let Some(existing) = existing.map(JobSpec::table)
        && let Some(parse_settings) = existing.get(keys::data::READING)
        && spec.table().get(keys::data::READING) != Some(parse_settings)
    {
        let reused_spec = check_with_parse_settings(draft, base_dir, digest, Some(parse_settings))?;
        let new_table = reused_spec.table();
        let changes = existing.changed(new_table);
        let is_same_data = !changes.iter().any(|change| change.key.starts_with("data."));
        if is_same_data
            && muster_trainer::data::hint_values(existing)
                == muster_trainer::data::hint_values(new_table)
        {
            spec = reused_spec;
        }
    }
    spec.owner.clone_from(&submission.owner);
    Ok(spec)
}

/// Validates a parsed job file and resolves it into a spec.
///
/// Relative paths are resolved against `base_dir`, the absolute path of the file's directory.
/// `data_digest` is the BLAKE3 hash of the data file in hex, or empty if the file has not been
/// inspected yet.
///
/// # Errors
/// Returns an error if a key is missing, out of range, unknown, in the wrong section or in conflict
/// with another key. The error has one line per problem, with its location.
pub fn check(draft: &JobDraft, base_dir: &Path, data_digest: &str) -> Result<JobSpec, Error> {
    check_with_parse_settings(draft, base_dir, data_digest, None)
}

fn check_with_parse_settings(
    draft: &JobDraft,
    base_dir: &Path,
    data_digest: &str,
    parse_settings: Option<&str>,
) -> Result<JobSpec, Error> {
    let mut resolved = draft.resolve(schema(), base_dir);
    // Report only this error, because keys that the wrong format requires may also be missing.
    if let Some(message) = format_mismatch(&resolved.table) {
        return Err(Error::new(&draft.location(keys::data::FORMAT), message));
    }
    check_objective(&mut resolved);
    resolve_stop(&mut resolved);
    crate::fine_tuning::validate(&mut resolved, data_digest);
    muster_trainer::data::validate_hints(&mut resolved, data_digest);
    if !resolved.is_valid() {
        return Err(collect_errors(resolved));
    }
    let table = &mut resolved.table;
    table.set(keys::built_in::DATA_DIGEST, data_digest, Affects::State);
    if let Some(parse_settings) = parse_settings {
        let affects = if parse_settings.is_empty() {
            Affects::Nothing
        } else {
            Affects::State
        };
        table.set(keys::data::READING, parse_settings, affects);
    }
    let job_error = |error: &dyn std::fmt::Display| Error::new("the job", error);
    let family = family_of(table).map_err(|error| job_error(&error))?;
    if let Some(context) = family.context(table).map_err(|error| job_error(&error))? {
        table.set(keys::data::SHAPE, format!("[{context}]"), Affects::Nothing);
    }
    check_device(family, &mut resolved);
    if !resolved.is_valid() {
        return Err(collect_errors(resolved));
    }
    schedule::add_implied_keys(&mut resolved.table);
    let recipe = Recipe::read(&resolved.table).map_err(|error| job_error(&error))?;
    check_compute_settings(family, &recipe, &mut resolved);
    recipe.validate(&mut resolved);
    if !resolved
        .table
        .is(keys::workers::PARTITION, Partition::Unpartitioned)
        && recipe.train.audit_every.is_some()
    {
        let message = "an audit recomputes a full gradient on a second rank, but no rank of a partitioned \
             model has one; remove audit_every, or set partition = \"whole\"";
        resolved.refuse(keys::train::AUDIT_EVERY, message);
    }
    if resolved.is_valid()
        && let Err(error) = model_size(&recipe)
            .and_then(|size| limits::check(size, recipe.train.samples_per_shard()))
    {
        resolved.refuse(error.key, error.message);
    }
    JobSpec::new(
        resolved,
        recipe.train.logical_shards,
        recipe.train.stop,
        recipe.identity,
    )
}

/// Rejects a stored job if an unknown key affects its results. Such a job was submitted through a
/// newer build. `table` holds the job's resolved settings.
pub(crate) fn check_keys_are_known(table: &Table) -> Result<(), TableError> {
    let affects_results = |effect| matches!(effect, Affects::State | Affects::Steps);
    let mut relevant = table
        .iter()
        .filter(|(_, entry)| affects_results(entry.affects));
    let unknown =
        relevant.find(|(key, _)| *key != keys::built_in::DATA_DIGEST && !schema().has(key));
    match unknown {
        Some((key, _)) => Err(table.unknown(key, "no such key")),
        None => Ok(()),
    }
}

fn collect_errors(resolved: Resolved<'_>) -> Error {
    resolved.finish().err().unwrap_or_default()
}

/// Returns an error message if the family cannot train on the data format. Returns `None` if they
/// are compatible, or if either is unknown, which is reported separately.
fn format_mismatch(table: &Table) -> Option<String> {
    let family = family_of(table).ok()?;
    let format = table.get(keys::data::FORMAT)?;
    let is_tokens = muster_trainer::data::is_tokens(table).ok()?;
    let takes_tokens = family.takes() == InputKind::Tokens;
    if is_tokens == takes_tokens {
        return None;
    }
    let family = family.name();
    let expected = if takes_tokens {
        format!("a {family:?} trains on tokens: set format = \"text\" or \"tokens\"")
    } else {
        "it needs rows of features: set format = \"csv\", or family = \"gpt\"".to_owned()
    };
    Some(format!(
        "family {family:?} cannot use format = {format:?}; {expected}"
    ))
}

/// Rejects an objective that the family does not support, and keys of other objectives.
fn check_objective(resolved: &mut Resolved<'_>) {
    let table = &resolved.table;
    // An unknown family, format or objective has already been rejected.
    let is_tokens = muster_trainer::data::is_tokens(table);
    let (Ok(objective), Ok(is_tokens)) = (Objective::from_table(table), is_tokens) else {
        return;
    };
    if let Ok(family) = family_of(table)
        && !family.objectives().contains(&objective)
    {
        return resolved.refuse(
            keys::data::OBJECTIVE,
            unsupported_objective(family, objective),
        );
    }
    let draft = resolved.draft();
    let has_classes = draft.value(keys::data::NUM_CLASSES).is_some();
    let missing = (objective == Objective::Classification && !is_tokens && !has_classes)
        .then(|| draft.missing(keys::data::NUM_CLASSES.path(), "num_classes = 10"));
    let owners = [
        (keys::data::NUM_CLASSES, Objective::Classification),
        (keys::data::NUM_TARGETS, Objective::Regression),
    ];
    let misplaced = owners.map(|(key, owner)| {
        (owner != objective && draft.value(key).is_some()).then_some((key, owner))
    });
    if let Some(message) = missing {
        resolved.refuse(keys::data::NUM_CLASSES, message);
    }
    for (key, owner) in misplaced.into_iter().flatten() {
        let message = format!(
            "{key} applies only to {owner}, but the objective is \"{objective}\"; remove it"
        );
        resolved.refuse(key, message);
    }
}

pub(crate) fn unsupported_objective(family: &dyn Family, objective: Objective) -> String {
    let names = family.objectives().iter().map(|name| format!("\"{name}\""));
    format!(
        "family {:?} does not support the objective \"{objective}\"; set objective = {}, or \
         choose another model.family",
        family.name(),
        names.collect::<Vec<_>>().join(" or ")
    )
}

pub(crate) fn cpu_only(family: &dyn Family) -> String {
    let name = family.name();
    format!("family {name:?} does not run on GPUs; set workers.device = \"cpu\"")
}

/// Keeps a family that has no GPU implementation on the CPU.
fn check_device(family: &dyn Family, resolved: &mut Resolved<'_>) {
    if family.runs_on_gpus() {
        return;
    }
    match resolved.table.remove(keys::workers::DEVICE) {
        Some(entry) if ["cpu", "auto"].contains(&entry.text.as_str()) => {
            resolved
                .table
                .set(keys::workers::DEVICE, "cpu", entry.affects);
        }
        _ => resolved.refuse(keys::workers::DEVICE, cpu_only(family)),
    }
}

/// Rejects mixed precision and activation checkpointing if the family does not support them.
fn check_compute_settings(family: &dyn Family, recipe: &Recipe, resolved: &mut Resolved<'_>) {
    if family.has_precisions() {
        return;
    }
    let supporting_families = families::FAMILIES.iter();
    let supporting_families = supporting_families.filter(|family| family.has_precisions());
    let supporting_families: Vec<_> = supporting_families
        .map(|family| format!("{:?}", family.name()))
        .collect();
    let name = family.name();
    let supporting_families = supporting_families.join(" and ");
    let mut reject = |key: Key, default: &str| {
        let path = key.path;
        let key = key.name;
        let value = resolved.table.get(path).unwrap_or_default();
        let message = format!("{key} = {value:?} is not supported by family {name:?}");
        let expected = format!("only {supporting_families} supports it: set {key} = {default:?}");
        resolved.refuse(path, format!("{message}; {expected}"));
    };
    if recipe.train.precision != Precision::F32 {
        reject(keys::train::PRECISION.key, "f32");
    }
    if recipe.train.recompute != Recompute::None {
        reject(keys::train::RECOMPUTE.key, "none");
    }
}

/// Computes the size of the job's model.
fn model_size(recipe: &Recipe) -> Result<ModelSize, ConfigError> {
    let samples = SampleShape::from_recipe(recipe);
    limits::check_samples(&samples)?;
    let family = family_of(&recipe.table)?;
    embedding::check(family, &recipe.table, &samples)?;
    family.size(&recipe.table, &samples)
}

impl SampleShape {
    /// Returns the sample shape that a job specifies.
    #[must_use]
    pub fn from_recipe(recipe: &Recipe) -> Self {
        Self {
            shape: recipe
                .data
                .shape
                .iter()
                .map(|&size| size as usize)
                .collect(),
            num_classes: recipe.data.num_classes as usize,
        }
    }
}

/// Estimates the memory that a CPU rank with an unpartitioned model needs while it trains and
/// writes a checkpoint. The estimate determines how many ranks fit on a machine; it never causes a
/// job to be rejected.
#[must_use]
pub fn estimate_rank_memory(spec: &JobSpec) -> u64 {
    /// Fixed overhead of the executable, its threads and their allocations.
    const BASE_BYTES: u64 = 56 << 20;
    /// The number of parameter-sized vectors. It counts the parameters, the gradient of one slice
    /// of the batch (per layer and flattened), and local and received partial sums. It also counts
    /// the copies for a checkpoint and for standby ranks, which replicate the state before they
    /// join the job.
    const NUM_VECTORS: u64 = 13;
    let Ok(recipe) = Recipe::from_spec(spec) else {
        return BASE_BYTES;
    };
    // Counted twice, because a checkpoint copies the optimizer state.
    let num_optimizer_vectors = 2 * recipe.optimizer.rule.vectors().len() as u64;
    let num_vectors =
        NUM_VECTORS + num_optimizer_vectors + 2 * u64::from(recipe.train.selection.is_some());
    let num_parameters = model_size(&recipe).map_or(0, |size| size.num_parameters);
    let vectors = num_parameters.saturating_mul(4 * num_vectors);
    vectors.saturating_add(BASE_BYTES)
}

#[cfg(test)]
mod tests;
