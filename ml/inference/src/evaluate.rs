//! Evaluates a model on labelled samples. As in training, chunks are assigned to ranks round-robin
//! and summed in chunk order.

use std::collections::BTreeMap;
use std::path::Path;

use muster_data::formats::csv::count_dropped_rows;
use muster_data::{DataError, DataHints, DataSpec, digest_file, inspection};
use muster_trainer::{Dataset, LearnerError};
use serde::{Deserialize, Serialize};

use crate::chunks::{self, Chunk};
use crate::{Error, Model};

/// The samples to evaluate.
#[derive(Clone, Copy, Debug)]
pub enum Samples<'a> {
    /// The validation set of the model's training job, whose data file is at this path.
    HeldOut(&'a Path),
    /// All samples in a file.
    All(&'a Path),
}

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

/// The evaluation results for a set of chunks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// The summed loss of each chunk.
    losses: Vec<f64>,
    /// The number of rows or tokens evaluated.
    pub num_samples: u64,
    #[serde(rename = "num_right")]
    num_correct: u64,
    /// The number of rows dropped because their class or another value is missing.
    #[serde(rename = "num_left_out")]
    pub num_incomplete: u64,
    /// The number of rows that the job dropped before it split off the evaluated validation set.
    pub num_dropped_by_job: u64,
    /// One-sentence warnings about the table.
    pub warnings: Vec<String>,
    /// The sparse confusion matrix: row counts by true class, then by predicted class.
    pub confusion: BTreeMap<usize, BTreeMap<usize, u64>>,
    /// The misclassified rows, highest loss first.
    pub worst: Vec<Misclassification>,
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
}

/// Evaluates one rank's share of the samples, and keeps the `num_worst` misclassified rows with the
/// highest loss.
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
    let dataset;
    let (mut opened_table, mut sum) = (None, Evaluation::default());
    let all_chunks: Box<dyn Iterator<Item = Result<Chunk, DataError>>> = match samples {
        Samples::All(path) if model.card().vocabulary.is_none() => {
            let table = opened_table.insert(model.rows(path)?);
            table.expect_labels()?;
            Box::new(chunks::table_chunks(model, table, |table: &_| {
                table.label()
            }))
        }
        _ => {
            let spec = data_spec(model, samples)?;
            dataset = Dataset::load(&spec)?;
            if share.rank == 0 && !spec.format.is_tokens() {
                let num_samples = dataset.train_len() + dataset.validation_len();
                sum.num_dropped_by_job =
                    count_dropped_rows(&spec.source, &spec.parse_settings, num_samples)?;
            }
            Box::new(chunks::validation_chunks(&dataset))
        }
    };
    let rank_chunks = all_chunks.skip(share.rank).step_by(share.num_ranks);
    chunks::compute(
        model,
        rank_chunks,
        |chunk| evaluate_chunk(model, chunk),
        |result| {
            sum.add(result, num_worst);
            Ok(())
        },
    )?;
    // Every rank reads the whole table, so only rank 0 reports its warnings.
    if let Some(table) = opened_table.filter(|_| share.rank == 0) {
        sum.warnings.extend(table.notices());
    }
    Ok(sum)
}

/// Returns a data spec whose validation set is the requested samples.
fn data_spec(model: &Model, samples: Samples<'_>) -> Result<DataSpec, Error> {
    let (Samples::HeldOut(path) | Samples::All(path)) = samples;
    let mut card = model.card().clone();
    card.settings
        .insert("data.source".to_owned(), String::new());
    let spec = DataSpec {
        source: path.to_owned(),
        ..DataSpec::from_table(&card.table()).map_err(LearnerError::from)?
    };
    let digest = digest_file(path)?;
    match samples {
        Samples::HeldOut(_) if digest == spec.digest && (0.0..1.0).contains(&spec.holdout) => {
            Ok(spec)
        }
        Samples::HeldOut(_) => Err(Error::Unsuitable(format!(
            "{}: this is not the file that the model was trained on; pass that file with \
             --held-out, or omit --held-out to evaluate any file",
            path.display()
        ))),
        Samples::All(_) => {
            let hints = DataHints {
                num_classes: card.vocabulary,
                ..DataHints::for_format(spec.format)
            };
            Ok(DataSpec {
                parse_settings: inspection::inspect_file(path, &digest, &hints)?.parse_settings,
                digest,
                holdout: 1.0,
                ..spec
            })
        }
    }
}

fn evaluate_chunk(model: &Model, chunk: &Chunk) -> Result<Evaluation, Error> {
    let mut result = Evaluation {
        num_samples: chunk.batch.labels.len() as u64,
        num_incomplete: (chunk.row_range.end - chunk.row_range.start)
            .saturating_sub(chunk.rows.len() as u64),
        ..Evaluation::default()
    };
    if model.card().vocabulary.is_some() {
        let sums = model.metrics(&chunk.batch)?.sums;
        return Ok(Evaluation {
            losses: vec![sums["loss"]],
            num_correct: sums["accuracy"] as u64,
            ..result
        });
    }
    let (scores, mut sum) = (model.scores(&chunk.batch, &chunk.rows)?, 0.0);
    for (((predicted, log_probs), label), row) in
        scores.rows().zip(&chunk.batch.labels).zip(&chunk.rows)
    {
        let (class, loss) = (*label as usize, -log_probs[*label as usize]);
        sum += f64::from(loss);
        result.count(class, predicted, 1);
        match predicted == class {
            true => result.num_correct += 1,
            false => result.worst.push(Misclassification {
                row: *row,
                class,
                predicted,
                probability: log_probs[predicted].exp(),
                loss,
            }),
        }
    }
    Ok(Evaluation {
        losses: vec![sum],
        ..result
    })
}

impl Evaluation {
    /// Merges the results of all ranks, which must be in rank order.
    #[must_use]
    pub fn merge(shares: Vec<Self>, num_worst: usize) -> Self {
        let rounds = 0..shares.first().map_or(0, |first| first.losses.len());
        let losses = rounds.flat_map(|round| {
            shares
                .iter()
                .filter_map(move |share| share.losses.get(round))
        });
        let (losses, mut sum) = (losses.copied().collect(), Self::default());
        shares
            .into_iter()
            .for_each(|share| sum.add(share, num_worst));
        sum.truncate_worst(num_worst);
        Self { losses, ..sum }
    }

    /// Returns the mean cross-entropy loss.
    #[must_use]
    pub fn loss(&self) -> f64 {
        self.losses.iter().sum::<f64>() / self.num_samples as f64
    }

    /// Returns the fraction of correct predictions.
    #[must_use]
    pub fn accuracy(&self) -> f64 {
        self.num_correct as f64 / self.num_samples as f64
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
        let class_metrics = |[num_rows, num_predicted, num_correct]: [u64; 3]| ClassMetrics {
            num_rows,
            precision: ratio(num_correct, num_predicted),
            recall: ratio(num_correct, num_rows),
            f1: ratio(2 * num_correct, num_predicted + num_rows),
        };
        counts.into_iter().map(class_metrics).collect()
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
        self.num_correct += other.num_correct;
        self.num_incomplete += other.num_incomplete;
        self.num_dropped_by_job += other.num_dropped_by_job;
        self.warnings.extend(other.warnings);
        self.losses.extend(other.losses);
        self.worst.extend(other.worst);
        if self.worst.len() / 2 > num_worst {
            self.truncate_worst(num_worst);
        }
    }

    fn truncate_worst(&mut self, limit: usize) {
        self.worst
            .sort_by(|a, b| b.loss.total_cmp(&a.loss).then(a.row.cmp(&b.row)));
        self.worst.truncate(limit);
    }
}
