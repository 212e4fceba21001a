//! Evaluates a model on labelled samples. As in training, chunks are assigned to ranks round-robin
//! and summed in chunk order.

use std::collections::BTreeMap;

use muster_data::Objective;
use serde::{Deserialize, Serialize};

use crate::chunks::{self, Chunk};
use crate::predictions::Prediction;
use crate::ranking::Ranking;
pub use crate::source::Samples;
use crate::source::{Source, sample_names};
pub use crate::totals::TargetMetrics;
use crate::totals::Totals;
use crate::{Error, Model};

/// The subset of chunks that one rank evaluates.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    /// The 0-based rank.
    pub rank: usize,
    /// The number of ranks, at least 1.
    pub num_ranks: usize,
}

/// A misclassified row.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Misclassification {
    /// The 1-based row number.
    pub row: u64,
    /// The true class.
    pub class: usize,
    /// The predicted class.
    pub predicted: usize,
    /// The probability of the predicted class.
    pub probability: f32,
    /// The row's cross-entropy loss.
    pub loss: f32,
}

/// A row with a large regression error, or with a high score from an unsupervised model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outlier {
    /// The 1-based row number.
    pub row: u64,
    /// The row's loss, as training defines it.
    pub loss: f64,
    /// The true value of each target. Empty for an unsupervised model.
    pub actual: Vec<f64>,
    /// The predicted value of each target, or the value of each of the model's scores.
    pub predicted: Vec<f64>,
    /// The index of the target that contributes most to the loss.
    pub worst_target: usize,
}

/// The evaluation results for a set of chunks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// The totals of each chunk. They are kept apart until the chunks of all ranks can be added in
    /// order.
    chunks: Vec<Totals>,
    /// The sum of the chunks that have been added.
    totals: Totals,
    /// The scores of a classifier, until [`Self::merge`] has ranked them.
    ranking: Ranking,
    /// The AUC of each class.
    aucs: Vec<Option<f64>>,
    /// The number of rows or tokens evaluated.
    pub num_samples: u64,
    /// The number of rows dropped because their label or another value is missing.
    #[serde(rename = "num_left_out")]
    pub num_incomplete: u64,
    /// The number of rows that the job dropped before it split off the evaluated validation set.
    pub num_dropped_by_job: u64,
    /// One-sentence warnings about the data.
    pub warnings: Vec<String>,
    /// The sparse confusion matrix: row counts by true class, then by predicted class.
    pub confusion: BTreeMap<usize, BTreeMap<usize, u64>>,
    /// The misclassified rows, highest loss first.
    pub worst: Vec<Misclassification>,
    /// The rows with the highest loss, highest first, if the model is not a classifier.
    pub outliers: Vec<Outlier>,
}

/// The metrics of one class. A ratio is `None` if its denominator is 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClassMetrics {
    /// The number of rows with this true class.
    pub num_rows: u64,
    /// The fraction of predictions of this class that are correct.
    pub precision: Option<f64>,
    /// The fraction of this class's rows that are predicted correctly.
    pub recall: Option<f64>,
    /// The harmonic mean of precision and recall.
    pub f1: Option<f64>,
    /// The area under the ROC curve of this class against the others. See [`Evaluation::auc`].
    pub auc: Option<f64>,
}

/// Evaluates one rank's share of the samples, and keeps the `num_worst` rows with the highest loss.
/// For a classifier, it keeps only misclassified rows.
///
/// # Errors
/// Returns an error if the file is not the job's data file, or contains invalid input for the
/// model.
pub fn evaluate(
    model: &Model,
    samples: Samples<'_>,
    share: Share,
    num_worst: usize,
) -> Result<Evaluation, Error> {
    let mut source = Source::open(model, samples)?;
    let mut sum = Evaluation::default();
    if share.rank == 0 {
        sum.num_dropped_by_job = source.num_dropped_by_job()?;
    }
    let rank_chunks = source.chunks(model).skip(share.rank);
    chunks::compute(
        model,
        rank_chunks.step_by(share.num_ranks),
        |chunk| evaluate_chunk(model, chunk),
        |result| {
            sum.add(result, num_worst);
            if share.num_ranks == 1 {
                sum.chunks
                    .drain(..)
                    .for_each(|chunk| sum.totals.add(&chunk));
            }
            Ok(())
        },
    )?;
    // Every rank reads all of the data, so only rank 0 reports its warnings.
    if let (Source::Reader(reader), 0) = (source, share.rank) {
        sum.warnings.extend(reader.warnings());
    }
    Ok(sum)
}

fn evaluate_chunk(model: &Model, chunk: &Chunk) -> Result<Evaluation, Error> {
    let mut result = Evaluation {
        num_incomplete: (chunk.row_range.end - chunk.row_range.start)
            .saturating_sub(chunk.rows.len() as u64),
        ..Evaluation::default()
    };
    let mut totals = Totals::default();
    if model.card().vocabulary.is_some() {
        totals.use_metrics(model.metrics(&chunk.batch)?);
    } else {
        let predictions = model.infer(&chunk.batch, &chunk.rows, &chunk.references)?;
        for ((prediction, label), row) in predictions.with_labels(&chunk.batch).zip(&chunk.rows) {
            totals.add_sample(prediction, label);
            result.add_sample(model, *row, prediction, label);
        }
        // Only the model defines the loss of the other objectives.
        if model.objective() != Objective::Classification && !chunk.rows.is_empty() {
            totals.use_metrics(model.metrics(&chunk.batch)?);
        }
    }
    result.num_samples = totals.num_samples;
    result.chunks.push(totals);
    Ok(result)
}

impl Evaluation {
    /// Merges the results of all ranks, which must be in rank order.
    #[must_use]
    pub fn merge(mut shares: Vec<Self>, num_worst: usize) -> Self {
        let mut sum = Self::default();
        for round in 0..shares.first().map_or(0, |first| first.chunks.len()) {
            let chunks = shares.iter().filter_map(|share| share.chunks.get(round));
            chunks.for_each(|chunk| sum.totals.add(chunk));
        }
        shares.iter_mut().for_each(|share| share.chunks.clear());
        shares
            .into_iter()
            .for_each(|share| sum.add(share, num_worst));
        sum.truncate_worst(num_worst);
        sum.aucs = std::mem::take(&mut sum.ranking).into_aucs();
        sum
    }

    /// Returns the metrics that validation reports during training, by name.
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        self.sum().metrics()
    }

    /// Returns the mean loss, which for a classifier is the cross-entropy.
    #[must_use]
    pub fn loss(&self) -> f64 {
        self.metrics().remove("loss").unwrap_or(f64::NAN)
    }

    /// Returns the fraction of correct predictions, or NaN if the model is not a classifier.
    #[must_use]
    pub fn accuracy(&self) -> f64 {
        self.metrics().remove("accuracy").unwrap_or(f64::NAN)
    }

    /// Returns the mean AUC of the classes that have one. Only the result of [`Self::merge`] has
    /// AUCs, and only if the model has few classes and the rows have at least two of them.
    #[must_use]
    pub fn auc(&self) -> Option<f64> {
        let aucs = self.aucs.iter().flatten();
        let count = aucs.clone().count();
        (count > 0).then(|| aucs.sum::<f64>() / count as f64)
    }

    /// Returns the lowest loss of a classifier that ignores its inputs: the entropy of the classes.
    #[must_use]
    pub fn class_entropy(&self) -> f64 {
        let counts = self.confusion.values().map(|row| row.values().sum::<u64>());
        let shares = counts.map(|count| count as f64 / self.num_samples as f64);
        shares.map(|share| share * share.recip().ln()).sum()
    }

    /// Returns the metrics of each regression target.
    #[must_use]
    pub fn targets(&self) -> Vec<TargetMetrics> {
        self.sum().targets()
    }

    /// Returns the most frequent true class and its share of the rows. The first class wins a tie.
    #[must_use]
    pub fn majority_class(&self) -> Option<(usize, f64)> {
        let rows = self.confusion.iter().rev();
        let counts = rows.map(|(class, row)| (*class, row.values().sum::<u64>()));
        let (class, count) = counts.max_by_key(|(_, count)| *count)?;
        Some((class, count as f64 / self.num_samples as f64))
    }

    /// Looks up the names of the worst rows, by row number. The result is empty unless samples have
    /// names, as images do.
    ///
    /// # Errors
    /// Returns an error if the samples can no longer be read.
    pub fn worst_names(
        &self,
        model: &Model,
        samples: Samples<'_>,
    ) -> Result<BTreeMap<u64, String>, Error> {
        let mistakes = self.worst.iter().map(|mistake| mistake.row);
        let rows = mistakes.chain(self.outliers.iter().map(|outlier| outlier.row));
        sample_names(model, samples, &rows.collect::<Vec<_>>())
    }

    /// Returns the non-zero cells of the confusion matrix as (true class, predicted class, row
    /// count).
    pub fn cells(&self) -> impl Iterator<Item = (usize, usize, u64)> {
        let rows = self.confusion.iter();
        rows.flat_map(|(class, row)| {
            row.iter()
                .map(|(predicted, count)| (*class, *predicted, *count))
        })
    }

    /// Returns the metrics of each class.
    #[must_use]
    pub fn classes(&self, num_classes: usize) -> Vec<ClassMetrics> {
        let mut counts = vec![[0; 3]; num_classes];
        for (class, predicted, count) in self.cells() {
            counts[class][0] += count;
            counts[predicted][1] += count;
            counts[class][2] += if class == predicted { count } else { 0 };
        }
        let ratio = |part: u64, total: u64| (total > 0).then(|| part as f64 / total as f64);
        let class_metrics =
            |(class, [num_rows, num_predicted, num_correct]): (usize, [u64; 3])| ClassMetrics {
                num_rows,
                precision: ratio(num_correct, num_predicted),
                recall: ratio(num_correct, num_rows),
                f1: ratio(2 * num_correct, num_predicted + num_rows),
                auc: self.aucs.get(class).copied().flatten(),
            };
        counts.into_iter().enumerate().map(class_metrics).collect()
    }

    fn sum(&self) -> Totals {
        let mut sum = self.totals.clone();
        self.chunks.iter().for_each(|chunk| sum.add(chunk));
        sum
    }

    fn add_sample(&mut self, model: &Model, row: u64, prediction: Prediction<'_>, label: &[u32]) {
        match model.objective() {
            Objective::Classification => {
                let class = label[0] as usize;
                let predicted = prediction.class();
                self.count(class, predicted, 1);
                self.ranking.add_row(prediction.log_probabilities, class);
                if predicted != class {
                    self.worst.push(Misclassification {
                        row,
                        class,
                        predicted,
                        probability: prediction.log_probabilities[predicted].exp(),
                        loss: -prediction.log_probabilities[class],
                    });
                }
            }
            Objective::Regression => {
                let (actual, predicted): (Vec<f64>, Vec<f64>) = prediction.pairs(label).unzip();
                let pairs = predicted.iter().zip(&actual);
                let errors = pairs
                    .zip(model.target_deviations())
                    .map(|((a, b), scale)| ((a - b) / f64::from(*scale)).powi(2));
                let errors: Vec<f64> = errors.collect();
                let largest = (0..errors.len()).max_by(|a, b| errors[*a].total_cmp(&errors[*b]));
                self.outliers.push(Outlier {
                    row,
                    loss: errors.iter().sum::<f64>() / actual.len() as f64,
                    worst_target: largest.unwrap_or_default(),
                    actual,
                    predicted,
                });
            }
            Objective::Unsupervised => {
                let scores: Vec<f64> = prediction.scores().map(|(_, score)| score.into()).collect();
                self.outliers.push(Outlier {
                    row,
                    loss: scores.first().copied().unwrap_or_default(),
                    actual: Vec::new(),
                    predicted: scores,
                    worst_target: 0,
                });
            }
        }
    }

    fn count(&mut self, class: usize, predicted: usize, count: u64) {
        *self
            .confusion
            .entry(class)
            .or_default()
            .entry(predicted)
            .or_default() += count;
    }

    fn add(&mut self, other: Self, num_worst: usize) {
        other
            .cells()
            .for_each(|(class, predicted, count)| self.count(class, predicted, count));
        self.num_samples += other.num_samples;
        self.num_incomplete += other.num_incomplete;
        self.num_dropped_by_job += other.num_dropped_by_job;
        self.warnings.extend(other.warnings);
        self.chunks.extend(other.chunks);
        self.totals.add(&other.totals);
        self.ranking.add(other.ranking);
        self.outliers.extend(other.outliers);
        self.worst.extend(other.worst);
        if (self.worst.len() + self.outliers.len()) / 2 > num_worst {
            self.truncate_worst(num_worst);
        }
    }

    fn truncate_worst(&mut self, limit: usize) {
        self.worst
            .sort_by(|a, b| b.loss.total_cmp(&a.loss).then(a.row.cmp(&b.row)));
        self.worst.truncate(limit);
        self.outliers
            .sort_by(|a, b| b.loss.total_cmp(&a.loss).then(a.row.cmp(&b.row)));
        self.outliers.truncate(limit);
    }
}
