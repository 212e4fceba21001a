//! Sums over a set of samples, from which the metrics of every objective are derived.

use std::collections::BTreeMap;

use muster_data::{BaselineErrors, Objective, Reference};
use muster_trainer::Metrics;
use serde::{Deserialize, Serialize};

use crate::predictions::Prediction;

/// Sums over a set of samples, in f64.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) num_samples: u64,
    /// See [`Metrics::sums`].
    sums: BTreeMap<String, f64>,
    targets: Vec<TargetSums>,
    /// Whether the labels are changes, so that the model's sums do not give the R² of the values.
    has_changes: bool,
}

/// The metrics of one regression target, in the units of the data.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct TargetMetrics {
    /// The root mean squared error.
    pub rmse: f64,
    /// The mean absolute error.
    pub mae: f64,
    /// The coefficient of determination, or `None` if the target is constant.
    pub r2: Option<f64>,
    /// The mean of the true values.
    pub mean: f64,
    /// The standard deviation of the true values, which is the RMSE of always predicting the mean.
    pub deviation: f64,
    /// The RMSE of each of the [`muster_data::BASELINES`] of a forecast.
    #[serde(skip)]
    pub baselines: [Option<f64>; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct TargetSums {
    count: f64,
    mean: f64,
    /// The sum of the squared differences from `mean`.
    variation: f64,
    squared_error: f64,
    absolute_error: f64,
    baselines: BaselineErrors,
}

impl Totals {
    pub(crate) fn add_sample(&mut self, prediction: Prediction<'_>, label: &[u32]) {
        self.num_samples += 1;
        match prediction.model.objective() {
            Objective::Classification => {
                let class = label[0] as usize;
                self.add_sum("loss", -f64::from(prediction.log_probabilities[class]));
                self.add_sum("accuracy", f64::from(prediction.class() == class));
            }
            Objective::Regression => {
                self.targets.resize(label.len(), TargetSums::default());
                self.has_changes = prediction.model.predicts_changes();
                for (index, sums) in self.targets.iter_mut().enumerate() {
                    let predicted = prediction.values()[index];
                    let actual = f32::from_bits(label[index]);
                    sums.add(TargetSums::of(
                        predicted,
                        actual,
                        &prediction.references[index],
                    ));
                }
            }
            Objective::Unsupervised => {
                for (name, score) in prediction.scores() {
                    self.add_sum(name, score.into());
                }
            }
        }
    }

    pub(crate) fn add_sum(&mut self, name: &str, value: f64) {
        match self.sums.get_mut(name) {
            Some(sum) => *sum += value,
            None => drop(self.sums.insert(name.to_owned(), 0.0 + value)),
        }
    }

    /// Replaces the named sums with those that the model computed for the same samples.
    pub(crate) fn use_metrics(&mut self, metrics: Metrics) {
        self.num_samples = metrics.num_samples;
        self.sums = metrics.sums;
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.num_samples += other.num_samples;
        self.has_changes |= other.has_changes;
        for (name, sum) in &other.sums {
            self.add_sum(name, *sum);
        }
        let num_targets = self.targets.len().max(other.targets.len());
        self.targets.resize(num_targets, TargetSums::default());
        for (sums, other) in self.targets.iter_mut().zip(&other.targets) {
            sums.add(*other);
        }
    }

    /// Returns the metrics by name. Regression metrics are averaged over the targets, and R² is
    /// omitted if a target is constant.
    pub(crate) fn metrics(&self) -> BTreeMap<String, f64> {
        let num_samples = self.num_samples;
        let sums = self.sums.clone();
        let mut metrics = Metrics { num_samples, sums }.summary();
        let targets = self.targets();
        let mean = |name: &str, value: fn(&TargetMetrics) -> Option<f64>| {
            let sum = targets.iter().map(value).sum::<Option<f64>>();
            sum.map(|sum| (name.to_owned(), sum / targets.len() as f64))
        };
        let lacks_sums = !targets.is_empty() && !metrics.contains_key("rmse");
        if lacks_sums {
            metrics.extend(mean("rmse", |target| Some(target.rmse)));
            metrics.extend(mean("mae", |target| Some(target.mae)));
        }
        if lacks_sums || self.has_changes {
            metrics.remove("r2");
            metrics.extend(mean("r2", |target| target.r2));
        }
        let baselines: Vec<_> = self.targets.iter().map(|sums| sums.baselines).collect();
        metrics.extend(BaselineErrors::metrics(&baselines));
        metrics
    }

    pub(crate) fn targets(&self) -> Vec<TargetMetrics> {
        let metrics = |sums: &TargetSums| TargetMetrics {
            rmse: (sums.squared_error / sums.count).sqrt(),
            mae: sums.absolute_error / sums.count,
            r2: (sums.variation > 0.0).then(|| 1.0 - sums.squared_error / sums.variation),
            mean: sums.mean,
            baselines: sums.baselines.rmse(),
            deviation: (sums.variation / sums.count).sqrt(),
        };
        self.targets.iter().map(metrics).collect()
    }
}

impl TargetSums {
    fn of(predicted: f32, actual: f32, reference: &Reference) -> Self {
        let error = f64::from(predicted) - f64::from(actual);
        Self {
            count: 1.0,
            mean: reference.value(actual),
            variation: 0.0,
            squared_error: error * error,
            absolute_error: error.abs(),
            baselines: BaselineErrors::of(reference, actual),
        }
    }

    /// Merges means and variances without cancellation (Chan, Golub and LeVeque, 1979).
    fn add(&mut self, other: Self) {
        let share = other.count / (self.count + other.count);
        let difference = other.mean - self.mean;
        self.variation += other.variation + difference * difference * self.count * share;
        self.mean += difference * share;
        self.count += other.count;
        self.squared_error += other.squared_error;
        self.absolute_error += other.absolute_error;
        self.baselines.merge(other.baselines);
    }
}
