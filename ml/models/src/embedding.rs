//! The features that hold ids, which a model embeds: their validation, and the names, sizes and
//! statistics of their tables. `layer` has the forward and backward passes.

mod layer;

use muster_trainer::data::{IdFeature, MAX_ONE_HOT_CATEGORIES, id_features};
use muster_trainer::job::{Table, TableError};
use muster_trainer::{Batch, Dataset, LearnerError, keys};

pub(crate) use self::layer::Embeddings;
use crate::family::{ConfigError, Family, InitialValues, ModelSize, SampleShape};
use crate::statistics::{ID_COUNTS, SAMPLES_PER_CHUNK};

/// The number of values in a row of a table.
const WIDTH: usize = 8;

/// The prefix of the tables' names.
const NAME: &str = "embedding";

/// Returns the features of a job's samples that hold ids.
pub(crate) fn features(options: &Table) -> Vec<IdFeature> {
    id_features(options.get(keys::data::READING).unwrap_or_default())
}

/// Returns the names of the table and of the counts for the id feature with this 0-based index.
pub(crate) fn parameter_names(index: usize) -> [String; 2] {
    let number = index + 1;
    [
        format!("{NAME}{number}.weight"),
        format!("{ID_COUNTS}{number}"),
    ]
}

/// Whether the parameter `name` is an embedding table.
pub(crate) fn is_table(name: &str) -> bool {
    name.starts_with(NAME)
}

/// Whether the parameter `name` has a row for each id, of which a sample reads only one.
#[must_use]
pub fn is_indexed_by_ids(name: &str) -> bool {
    is_table(name) || name.starts_with(ID_COUNTS)
}

/// Rejects ids that a family cannot embed, or that are not among the features of the samples.
pub(crate) fn check(
    family: &dyn Family,
    options: &Table,
    samples: &SampleShape,
) -> Result<(), ConfigError> {
    let features = features(options);
    let Some(last) = features.last() else {
        return Ok(());
    };
    if !family.has_embeddings() {
        let message = format!(
            "column {} has {} values, but family {:?} has no embeddings, and a limit of \
             {MAX_ONE_HOT_CATEGORIES} values in a category; use family = \"mlp\", or leave the \
             column out with data.columns",
            last.column.saturating_add(1),
            last.num_ids,
            family.name()
        );
        return Err(ConfigError::new(keys::model::FAMILY, message));
    }
    let is_ascending = features.is_sorted_by(|a, b| a.position < b.position);
    if !is_ascending || last.position >= samples.num_features() {
        let message = "data.reading has ids that do not fit data.shape; remove both keys";
        return Err(ConfigError::new(keys::data::READING, message.to_owned()));
    }
    Ok(())
}

/// Rejects a batch with a value that is not the index of an id.
pub(crate) fn validate_batch(features: &[IdFeature], batch: &Batch) -> Result<(), LearnerError> {
    for feature in features {
        let is_index =
            |value: &f32| value.fract() == 0.0 && (0.0..=feature.num_ids as f32).contains(value);
        if let Some(value) = values(feature, batch).find(|value| !is_index(value)) {
            return Err(LearnerError(format!(
                "feature {} is {value}; the model expects the index of an id, from 0 to {}",
                feature.position, feature.num_ids
            )));
        }
    }
    Ok(())
}

/// Returns the number of values that the layer outputs for each sample.
pub(crate) fn num_outputs(features: &[IdFeature], samples: &SampleShape) -> usize {
    samples.num_features() + features.len() * (WIDTH - 1)
}

/// Returns the size of a model that consists of the layer.
pub(crate) fn size(features: &[IdFeature], samples: &SampleShape) -> ModelSize {
    let num_rows: u64 = features.iter().map(|it| num_rows(it) as u64).sum();
    let num_parameters = num_rows * (WIDTH as u64 + 1);
    ModelSize::new(samples).with_layer(num_parameters, num_outputs(features, samples) as u64)
}

/// Counts the training samples of each id.
pub(crate) fn count_ids(
    options: &Table,
    dataset: &Dataset,
    _: u64,
) -> Result<InitialValues, TableError> {
    let features = features(options);
    let mut counts: Vec<Vec<u64>> = features.iter().map(|it| vec![0; num_rows(it)]).collect();
    for start in (0..dataset.train_len()).step_by(SAMPLES_PER_CHUNK as usize) {
        let end = dataset.train_len().min(start + SAMPLES_PER_CHUNK);
        let batch = dataset.batch(&Vec::from_iter(start..end));
        for (feature, counts) in features.iter().zip(&mut counts) {
            for value in values(feature, &batch) {
                // `validate_batch` reports any other value.
                if let Some(count) = counts.get_mut(value as usize) {
                    *count += 1;
                }
            }
        }
    }
    let named = counts.into_iter().enumerate().map(|(index, counts)| {
        let [_, name] = parameter_names(index);
        (name, counts.into_iter().map(|count| count as f32).collect())
    });
    Ok(named.collect())
}

fn num_rows(feature: &IdFeature) -> usize {
    feature.num_ids as usize + 1
}

/// Returns a feature's value in each sample of a batch.
fn values<'a>(feature: &IdFeature, batch: &'a Batch) -> impl Iterator<Item = f32> + use<'a> {
    let values = batch.inputs.features().iter().copied();
    (values.skip(feature.position)).step_by(batch.shape.iter().product())
}
