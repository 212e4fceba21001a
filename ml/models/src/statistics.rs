//! Values that a model derives from its training set before the first step: statistics that are
//! stored with the parameters, and samples that initialize parameters. They are computed in f64 and
//! in sample order, so every rank gets the same values.

use muster_trainer::job::{Table, TableError};
use muster_trainer::permutation::Permutation;
use muster_trainer::{Batch, Dataset};

use crate::family::InitialValues;

/// The mean of each regression target.
pub(crate) const TARGET_MEAN: &str = "statistics.target_mean";
/// The name of the parameter with the standard deviation of each regression target.
pub const TARGET_DEVIATION: &str = "statistics.target_deviation";
/// The minimum of each feature.
pub(crate) const MINIMUM: &str = "statistics.minimum";
/// The difference between the maximum and the minimum of each feature, or 1 if they are equal.
pub(crate) const RANGE: &str = "statistics.range";
/// The reciprocal of the summed variances of the features, which makes squared distances unitless.
pub(crate) const GAMMA: &str = "statistics.gamma";
/// The reciprocal of the number of training samples.
pub(crate) const SAMPLE_WEIGHT: &str = "statistics.sample_weight";
/// The running mean of the squared error. Unlike the other statistics, it changes in every step.
pub(crate) const NOISE_VARIANCE: &str = "statistics.noise_variance";
/// The prefix of the statistics with the number of training samples of each id.
pub(crate) const ID_COUNTS: &str = "statistics.id_counts";

/// The number of samples that are in memory at once.
pub(crate) const SAMPLES_PER_CHUNK: u64 = 64;

/// Returns the neutral value that a statistic has until it is computed, or `None` if `name` is not
/// a statistic.
pub(crate) fn neutral_value(name: &str) -> Option<f32> {
    match name {
        TARGET_MEAN | MINIMUM => Some(0.0),
        TARGET_DEVIATION | RANGE | GAMMA | SAMPLE_WEIGHT | NOISE_VARIANCE => Some(1.0),
        _ => name.starts_with(ID_COUNTS).then_some(1.0),
    }
}

/// Whether the parameter `name` is a statistic, which no optimizer changes.
pub(crate) fn is_statistic(name: &str) -> bool {
    neutral_value(name).is_some()
}

/// The running statistics of one feature or target (Welford 1962).
#[derive(Clone, Copy, Debug)]
struct Column {
    count: f64,
    mean: f64,
    squared_deviations: f64,
    min: f32,
    max: f32,
}

impl Column {
    const EMPTY: Self = Self {
        count: 0.0,
        mean: 0.0,
        squared_deviations: 0.0,
        min: f32::INFINITY,
        max: f32::NEG_INFINITY,
    };

    fn add(&mut self, value: f32) {
        let difference = f64::from(value) - self.mean;
        self.count += 1.0;
        self.mean += difference / self.count;
        self.squared_deviations += difference * (f64::from(value) - self.mean);
        self.min = self.min.min(value);
        self.max = self.max.max(value);
    }

    fn variance(&self) -> f64 {
        self.squared_deviations / self.count
    }
}

/// Computes the statistics of the training set's columns. `values` returns a batch's rows.
fn columns(dataset: &Dataset, values: impl Fn(&Batch) -> Vec<f32>) -> Vec<Column> {
    let mut columns = Vec::new();
    for start in (0..dataset.train_len()).step_by(SAMPLES_PER_CHUNK as usize) {
        let ids: Vec<u64> = (start..dataset.train_len().min(start + SAMPLES_PER_CHUNK)).collect();
        let values = values(&dataset.batch(&ids));
        columns.resize(values.len() / ids.len(), Column::EMPTY);
        for row in values.chunks_exact(columns.len()) {
            (columns.iter_mut().zip(row)).for_each(|(column, value)| column.add(*value));
        }
    }
    columns
}

fn feature_columns(dataset: &Dataset) -> Vec<Column> {
    columns(dataset, |batch| batch.inputs.features().to_vec())
}

/// Replaces a scale that cannot be divided by.
fn or_one(scale: f64) -> f32 {
    Some(scale as f32)
        .filter(|scale| scale.is_normal())
        .unwrap_or(1.0)
}

fn statistic(name: &str, columns: &[Column], value: fn(&Column) -> f32) -> (String, Vec<f32>) {
    (name.to_owned(), columns.iter().map(value).collect())
}

/// Computes [`TARGET_MEAN`] and [`TARGET_DEVIATION`].
pub(crate) fn target_scale(
    _: &Table,
    dataset: &Dataset,
    _: u64,
) -> Result<InitialValues, TableError> {
    let columns = columns(dataset, Batch::targets);
    Ok(vec![
        statistic(TARGET_MEAN, &columns, |column| column.mean as f32),
        statistic(TARGET_DEVIATION, &columns, |column| {
            or_one(column.variance().sqrt())
        }),
    ])
}

/// Computes [`MINIMUM`] and [`RANGE`].
pub(crate) fn feature_ranges(dataset: &Dataset) -> InitialValues {
    let columns = feature_columns(dataset);
    vec![
        statistic(MINIMUM, &columns, |column| column.min),
        statistic(RANGE, &columns, |column| {
            or_one(f64::from(column.max) - f64::from(column.min))
        }),
    ]
}

/// Computes [`GAMMA`], like `gamma="scale"` in scikit-learn.
pub(crate) fn gamma(dataset: &Dataset) -> (String, Vec<f32>) {
    let variance: f64 = feature_columns(dataset).iter().map(Column::variance).sum();
    (GAMMA.to_owned(), vec![or_one(1.0 / variance)])
}

/// Initializes the parameter `name`, of shape `[features, count]`, with one random training sample
/// per column. A sample is repeated only after all others have been used.
pub(crate) fn random_samples(
    name: &str,
    dataset: &Dataset,
    count: usize,
    seed: u64,
) -> (String, Vec<f32>) {
    let order = Permutation::new(seed, dataset.train_len());
    let mut values = Vec::new();
    for column in 0..count {
        let sample = dataset.batch(&[order.get(column as u64 % dataset.train_len())]);
        values.resize(count * sample.inputs.len(), 0.0);
        for (row, value) in values.chunks_exact_mut(count).zip(sample.inputs.features()) {
            row[column] = *value;
        }
    }
    (name.to_owned(), values)
}
