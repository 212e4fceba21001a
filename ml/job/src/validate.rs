//! Checks that a job can be trained, and estimates its memory and time, before anything is started.

use std::path::Path;
use std::time::Instant;

use muster_cluster::Device;
use muster_cluster::job::JobSpec;
use muster_cluster::job::spec::Partition;
use muster_cluster::partition::{Model, Timings};
use muster_models::SampleShape;
use muster_models::families::family_of;
use muster_trainer::checkpoint;
use muster_trainer::recipe::Recipe;
use muster_trainer::{Dataset, Trainer, warning};

use crate::error::Error;

/// Returns the job's training settings as typed values, with local copies in place of URLs.
pub(crate) fn local_recipe(spec: &JobSpec) -> Result<Recipe, Error> {
    let mut recipe = Recipe::from_spec(spec).map_err(Error::with_causes)?;
    muster_trainer::inputs::download_urls(&mut recipe).map_err(Error::with_causes)?;
    Ok(recipe)
}

/// Loads the job's data, builds its model, and checks that they are compatible. Returns warnings.
pub(crate) fn validate(spec: &JobSpec, recipe: &Recipe) -> Result<Vec<String>, Error> {
    let dataset = Dataset::load(&recipe.data).map_err(Error::with_causes)?;
    if let Some(problem) = length_error(recipe, &dataset) {
        return Err(Error(problem));
    }
    let mut warnings = warnings(recipe, &dataset);
    let num_samples = dataset.train_len();
    let trainer = unallocated_trainer(recipe, dataset)?;
    let table = &recipe.table;
    let samples = SampleShape::from_recipe(recipe);
    let of_family = family_of(table)
        .and_then(|family| family.warnings(table, &samples, num_samples, trainer.total_steps()))
        .map_err(Error::with_causes)?;
    warnings.extend(
        of_family
            .iter()
            .map(|warning| warning!(Unknowable, "{warning}")),
    );
    if spec.workers.partition.is_partitioned() {
        let model = trainer.sizes().map_err(Error::with_causes)?;
        check_stages(spec.workers.partition, &model)?;
    }
    Ok(warnings)
}

/// Builds a trainer without allocating parameters, which may not fit in this machine's memory.
fn unallocated_trainer(recipe: &Recipe, dataset: Dataset) -> Result<Trainer, Error> {
    // The check gives the same result on every device, and this machine may have only a CPU.
    let learner = muster_models::build(recipe, Device::Cpu).map_err(Error::with_causes)?;
    Trainer::partitioned(recipe, learner, dataset).map_err(Error::with_causes)
}

/// Checks that the number of pipeline stages does not exceed the number of sections (indivisible
/// groups of layers) in the model.
fn check_stages(partition: Partition, model: &Model) -> Result<(), Error> {
    let num_sections = model.sections.len();
    match partition.stages() {
        Some(stages) if stages as usize > num_sections => Err(Error(format!(
            "workers.stages = {stages} exceeds the {num_sections} sections that this model can be \
             split into ({}); set stages = {num_sections} or fewer, or remove the key",
            model.names(&(0..num_sections))
        ))),
        _ => Ok(()),
    }
}

/// Returns the memory requirements of a job's model. If `should_profile` returns true for them,
/// also profiles each section with `num_threads` local threads.
///
/// # Errors
/// Returns an error if the data cannot be loaded or the model cannot be built.
pub fn costs(
    spec: &JobSpec,
    num_threads: usize,
    should_profile: impl FnOnce(&Model) -> bool,
) -> Result<(Model, Option<Timings>), Error> {
    muster_trainer::use_threads(num_threads);
    let recipe = local_recipe(spec)?;
    let dataset = Dataset::load(&recipe.data).map_err(Error::with_causes)?;
    let mut trainer = unallocated_trainer(&recipe, dataset)?;
    let model = trainer.sizes().map_err(Error::with_causes)?;
    let start = Instant::now();
    let profile = should_profile(&model).then(|| trainer.profile_sections(&|| start.elapsed()));
    let profile = profile.transpose().map_err(Error::with_causes)?;
    Ok((model, profile.map(|profile| profile.timings)))
}

/// Returns an error message if a text is shorter than two windows, one for training and one for
/// validation.
fn length_error(recipe: &Recipe, dataset: &Dataset) -> Option<String> {
    let num_windows = dataset.train_len() + dataset.validation_len();
    let is_short = recipe.data.format.is_tokens() && num_windows < 2;
    let context = recipe.data.shape.first().copied().unwrap_or(1);
    is_short.then(|| {
        format!(
            "{}: {} tokens are too few for model.context = {context}, which needs at least \
             {}; use a longer text or a shorter context",
            recipe.data.source.display(),
            dataset.samples().num_tokens(),
            2 * u64::from(context) + 1
        )
    })
}

fn warnings(recipe: &Recipe, dataset: &Dataset) -> Vec<String> {
    let mut warnings = Vec::new();
    let batch = u64::from(recipe.train.global_batch_size);
    let samples = dataset.train_len();
    if batch > samples {
        warnings.push(warning!(
            Unknowable,
            "train.global_batch_size = {batch} exceeds the number of training \
             samples ({samples}), so samples repeat within a step; use a smaller batch"
        ));
    }
    const MAX_LISTED_CLASSES: usize = 5;
    let missing = dataset.samples().absent_classes();
    if !missing.is_empty() {
        let names = &dataset.table_stats().classes;
        let name = |class: &u32| {
            names
                .get(*class as usize)
                .map_or_else(|| class.to_string(), |name| format!("{name:?}"))
        };
        let (noun, ellipsis) = if missing.len() == 1 {
            ("class", "")
        } else {
            (
                "classes",
                if missing.len() > MAX_LISTED_CLASSES {
                    ", ..."
                } else {
                    ""
                },
            )
        };
        let list: Vec<String> = missing.iter().take(MAX_LISTED_CLASSES).map(name).collect();
        warnings.push(warning!(
            Unknowable,
            "the training set has no samples of {noun} {}{ellipsis}, so the model cannot \
             learn them; use more rows, or a smaller data.holdout",
            list.join(", ")
        ));
    }
    warnings
}

/// Checks that checkpoints can be written to a directory, without leaving any files behind.
///
/// # Errors
/// Returns an error if the directory is not writable.
pub fn check_checkpoint_folder(folder: &Path) -> Result<(), Error> {
    checkpoint::check_writable(folder).map_err(Error::with_causes)
}
