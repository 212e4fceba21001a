//! [`Embeddings`], the layer that replaces each id with its row of a table.
//!
//! Most ids occur in few samples, which a network would memorize. Training therefore follows
//! variational inference with a standard normal prior. A row is the mean of a Gaussian posterior,
//! whose variance is `1 / (1 + n)` for an id with `n` training samples. Each sample draws from that
//! posterior, and carries its share of the prior's pull towards zero. The pull alone would not
//! regularize, because the next layer could scale small rows up. With the noise, it cannot.
//!
//! The tables start at zero, the mean of the prior. Row 0 stands for a missing or unknown id, and
//! stays there.

use muster_tensor::{Indices, Tensor, Var};
use muster_trainer::Layout;
use muster_trainer::data::IdFeature;
use muster_trainer::sequential::Contribution;

use super::{NAME, WIDTH, num_rows, parameter_names, values};
use crate::loss::TargetScale;
use crate::network::{ForwardPass, NoiseVariance, Parameter};
use crate::ops;
use crate::token_sums::sum_by_token;

/// The layer that embeds all ids of a sample.
pub(crate) struct Embeddings {
    tables: Vec<IdTable>,
    /// The scale and the noise of a regression's targets, which set the weight of the prior.
    regression: Option<(TargetScale, NoiseVariance)>,
}

impl Embeddings {
    /// Adds the layer's parameters. `num_targets` is set for a regression.
    pub(crate) fn new(
        layout: &mut Layout,
        features: &[IdFeature],
        num_targets: Option<usize>,
    ) -> Self {
        let tables = features.iter().enumerate();
        Self {
            tables: tables
                .map(|(index, feature)| IdTable::new(layout, index, *feature))
                .collect(),
            regression: num_targets.map(|len| {
                (
                    TargetScale::new(layout, len),
                    NoiseVariance::new(layout, len),
                )
            }),
        }
    }

    /// Returns the samples with a row of a table in place of each id.
    pub(crate) fn forward(&self, samples: &Tensor<2>, pass: &mut ForwardPass<'_>) -> Var<2> {
        let [_, num_features] = samples.dims();
        let device = samples.device();
        let numbers = |start, end| (start < end).then(|| samples.clone().slice_dim(1, start..end));
        let mut parts = Vec::new();
        let mut lookups = Vec::new();
        let mut next_feature = 0;
        for (index, table) in self.tables.iter().enumerate() {
            let position = table.feature.position;
            parts.extend(numbers(next_feature, position));
            next_feature = position + 1;
            let ids = values(&table.feature, pass.batch).map(|value| value as u32);
            let ids: Vec<u32> = ids.collect();
            let indices = Indices::new(ids.clone(), &device);
            let rows = table.weight.value(pass).take_rows(&indices);
            let Some(rng) = pass.training_rng() else {
                parts.push(rows);
                continue;
            };
            let counts = table.counts.value(pass);
            let counts = (counts.reshape([num_rows(&table.feature), 1])).take_rows(&indices);
            let noise = ops::normal(rng, &format!("{NAME}{index}"), rows.dims(), &device);
            parts.push(rows.clone() + noise / counts.clone().add_scalar(1.0).sqrt());
            let prior_gradient = rows / counts.mul_scalar(ids.len() as f64);
            lookups.push(Lookup {
                entry: table.weight.index(),
                ids,
                start: position + index * (WIDTH - 1),
                prior_gradient: self.in_units_of_the_loss(prior_gradient, pass),
            });
        }
        parts.extend(numbers(next_feature, num_features));
        pass.with_manual_backward(Tensor::cat(parts, 1), move |gradient| {
            let lookups = lookups.into_iter();
            lookups.map(|lookup| lookup.backward(gradient)).collect()
        })
    }

    /// Updates the estimate of a regression's noise with the network's outputs, during training.
    pub(crate) fn observe(&self, outputs: Tensor<2>, pass: &mut ForwardPass<'_>) {
        if let Some((scale, noise_variance)) = self.regression
            && pass.training_rng().is_some()
        {
            let errors = scale.errors(outputs, pass);
            noise_variance.update(pass, errors.clone() * errors);
        }
    }

    /// Scales a term that is in nats. A cross-entropy is in nats too, but a mean squared error is
    /// twice the noise variance times the negative log-likelihood per target.
    fn in_units_of_the_loss(&self, term: Tensor<2>, pass: &ForwardPass<'_>) -> Tensor<2> {
        let Some((_, noise_variance)) = self.regression else {
            return term;
        };
        let variances = noise_variance.value(pass);
        let [_, num_targets] = variances.dims();
        term * variances.mean_dim(1).mul_scalar(2.0 / num_targets as f64)
    }
}

/// The table of one feature.
struct IdTable {
    feature: IdFeature,
    weight: Parameter<2>,
    counts: Parameter<1>,
}

impl IdTable {
    fn new(layout: &mut Layout, index: usize, feature: IdFeature) -> Self {
        let [weight, counts] = parameter_names(index);
        let num_rows = num_rows(&feature);
        Self {
            feature,
            weight: Parameter::new(layout, weight, [num_rows, WIDTH]),
            counts: Parameter::statistic(layout, &counts, [num_rows]),
        }
    }
}

/// The rows that a shard has read from one table during training.
struct Lookup {
    entry: usize,
    ids: Vec<u32>,
    /// The position of the rows' first value in the layer's output.
    start: usize,
    /// The gradient of the prior's term in the mean loss, with respect to the rows.
    prior_gradient: Tensor<2>,
}

impl Lookup {
    /// Returns the table's gradient, given that of the layer's output.
    fn backward(self, gradient: &Tensor<2>) -> (usize, Contribution) {
        let device = gradient.device();
        let is_known = self.ids.iter().map(|id| f32::from(*id > 0)).collect();
        let is_known = Tensor::new(is_known, [self.ids.len(), 1], &device);
        let rows = gradient
            .clone()
            .slice_dim(1, self.start..self.start + WIDTH);
        let (ids, sums) = sum_by_token((rows + self.prior_gradient) * is_known, &self.ids);
        let indices = Indices::new(ids, &device);
        (self.entry, Contribution::Rows(indices, sums))
    }
}
