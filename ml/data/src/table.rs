//! Statistics over all rows of a converted table, independent of the source format, and the
//! standardization that uses them.
//!
//! Means and standard deviations are computed over the training set, row by row in f64. The results
//! are bitwise identical on every machine, and memory use does not grow with the file.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use serde::{Deserialize, Serialize};

use crate::holdout::Holdout;
use crate::linear_path::{Example, LinearPath, MAX_LAGS};
use crate::permutation::Permutation;
use crate::series::{Series, row_tail};

/// A table's class names, and the means and standard deviations of its features.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TableStats {
    /// The class names. Empty if the classes are 0-based indices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// The names of the regression targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// The mean subtracted from each feature. Empty if features were not standardized.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub means: Vec<f64>,
    /// The standard deviation that each feature was divided by. Empty if features were not
    /// standardized.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deviations: Vec<f64>,
}

impl TableStats {
    /// Whether the classes are 0-based indices and the features were not standardized.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The feature means, and the standard deviations if features are standardized.
pub(crate) type Statistics = (Vec<f64>, Vec<f64>);

/// Returns the model input for a feature. Replaces NaN (a missing value) with the mean, and
/// standardizes the result if a standard deviation is given.
pub(crate) fn preprocess_feature(feature: f32, mean: f64, deviation: Option<f64>) -> f32 {
    let value = if feature.is_nan() {
        mean
    } else {
        f64::from(feature)
    };
    deviation.map_or(value, |deviation| (value - mean) / deviation) as f32
}

/// A file of converted rows, which is read and updated in chunks.
pub(crate) struct RowFile<'a> {
    file: &'a File,
    /// The number of values in a row: its features and its label.
    stride: usize,
    num_features: usize,
    num_rows: u64,
}

impl<'a> RowFile<'a> {
    /// Wraps `file`, which contains `num_rows` rows.
    pub(crate) fn new(
        file: &'a File,
        num_features: usize,
        label_len: usize,
        num_rows: u64,
    ) -> Self {
        Self {
            file,
            stride: num_features + label_len,
            num_features,
            num_rows,
        }
    }

    /// Returns the classes that appear in no training row.
    pub(crate) fn absent_classes(
        &self,
        holdout: &Holdout,
        num_classes: u32,
    ) -> io::Result<Vec<u32>> {
        let mut is_present = vec![false; num_classes as usize];
        self.for_each_row(false, |row, _, label| {
            if let Some(is_present) = is_present.get_mut(label[0].to_bits() as usize) {
                *is_present |= !holdout.is_held_out(row);
            }
        })?;
        let classes = (0..num_classes).zip(is_present);
        let absent = classes.filter(|(_, is_present)| !is_present);
        Ok(absent.map(|(class, _)| class).collect())
    }

    /// Returns the position and value of a regression target that is the same in all training rows
    /// from `first_row` on.
    pub(crate) fn constant_target(
        &self,
        holdout: &Holdout,
        first_row: u64,
    ) -> io::Result<Option<(usize, f32)>> {
        let mut ranges = vec![(f32::INFINITY, f32::NEG_INFINITY); self.stride - self.num_features];
        self.for_each_row(false, |row, _, targets| {
            if row >= first_row && !holdout.is_held_out(row) {
                for ((min, max), target) in ranges.iter_mut().zip(targets) {
                    *min = min.min(*target);
                    *max = max.max(*target);
                }
            }
        })?;
        let position = ranges.iter().position(|(min, max)| min == max);
        Ok(position.map(|position| (position, ranges[position].0)))
    }

    /// Computes the means of the training rows, and their standard deviations if `standardize` is
    /// set.
    pub(crate) fn statistics(
        &self,
        holdout: &Holdout,
        standardize: bool,
    ) -> io::Result<Statistics> {
        let num_features = self.num_features;
        let mut sums = vec![0.0; num_features];
        let mut counts = vec![0_u64; num_features];
        self.for_each_row(false, |row, features, _| {
            if !holdout.is_held_out(row) {
                for ((feature, sum), count) in features.iter().zip(&mut sums).zip(&mut counts) {
                    if !feature.is_nan() {
                        *sum += f64::from(*feature);
                        *count += 1;
                    }
                }
            }
        })?;
        let mean = |(sum, count): (&f64, &u64)| sum / (*count).max(1) as f64;
        let means: Vec<f64> = sums.iter().zip(&counts).map(mean).collect();
        let mut squares = vec![0.0; num_features];
        if standardize {
            self.for_each_row(false, |row, features, _| {
                if !holdout.is_held_out(row) {
                    for ((feature, mean), square) in features.iter().zip(&means).zip(&mut squares) {
                        // Missing values are imputed with the mean, so they add no variance.
                        if !feature.is_nan() {
                            let difference = f64::from(*feature) - mean;
                            *square += difference * difference;
                        }
                    }
                }
            })?;
        }
        let num_training = self.num_rows.saturating_sub(holdout.num_held_out()).max(1);
        let deviation = |square: &f64| (square / num_training as f64).sqrt();
        // A constant feature standardizes to 0.
        let or_one = |deviation: f64| if deviation > 0.0 { deviation } else { 1.0 };
        let deviations = squares
            .iter()
            .filter(|_| standardize)
            .map(deviation)
            .map(or_one);
        Ok((means, deviations.collect()))
    }

    /// Replaces missing values with the mean. Also standardizes the features if standard deviations
    /// are given.
    pub(crate) fn fill_and_scale(&self, (means, deviations): &Statistics) -> io::Result<()> {
        self.for_each_row(true, |_, features, _| {
            for (index, (feature, mean)) in features.iter_mut().zip(means).enumerate() {
                *feature = preprocess_feature(*feature, *mean, deviations.get(index).copied());
            }
        })
    }

    /// Returns the root mean square of each feature's change between consecutive training rows of a
    /// series. The rows must end with a [`row_tail`].
    pub(crate) fn typical_changes(&self, holdout: &Holdout) -> io::Result<Vec<f32>> {
        let mut squares = vec![0.0; self.num_features];
        let mut count = 0_u64;
        let mut previous_rows: Vec<Vec<f32>> = Vec::new();
        self.for_each_row(false, |row, features, tail| {
            match previous_rows.get_mut(row_tail::series(tail)) {
                None => previous_rows.push(features.to_vec()),
                Some(_) if holdout.is_held_out(row) => {}
                Some(previous) => {
                    for ((square, old), new) in squares.iter_mut().zip(previous).zip(features) {
                        let change = f64::from(*new - *old);
                        *square += change * change;
                        *old = *new;
                    }
                    count += 1;
                }
            }
        })?;
        let root_mean = |square: f64| (square / count.max(1) as f64).sqrt() as f32;
        Ok(squares.into_iter().map(root_mean).collect())
    }

    /// Fits the linear path of a target. The rows must end with a [`row_tail`].
    pub(crate) fn linear_path(
        &self,
        holdout: &Holdout,
        series: Series,
        target: usize,
    ) -> io::Result<LinearPath> {
        const MAX_EXAMPLES: u64 = 8192;
        // A fixed stride could always hit the same series or season.
        let order = Permutation::new(0, self.num_rows.max(1));
        let horizon = series.horizon as usize;
        let len = horizon + MAX_LAGS.min(series.window as usize);
        let mut histories = Vec::<VecDeque<f64>>::new();
        let mut training = Vec::new();
        let mut validation = Vec::new();
        self.for_each_row(false, |row, _, tail| {
            let id = row_tail::series(tail);
            histories.resize_with(histories.len().max(id + 1), VecDeque::new);
            let history = &mut histories[id];
            history.push_front(row_tail::target(tail, target));
            history.truncate(len);
            if history.len() == len && order.get(row) < MAX_EXAMPLES {
                let examples = if holdout.is_held_out(row) {
                    &mut validation
                } else {
                    &mut training
                };
                examples.push(Example {
                    past: history.range(horizon..).copied().collect(),
                    future: history[0],
                });
            }
        })?;
        Ok(LinearPath::fit(&training, &validation))
    }

    /// Calls `visit` with the index, features and label of each row. Writes the features back if
    /// `write_back` is set.
    fn for_each_row(
        &self,
        write_back: bool,
        mut visit: impl FnMut(u64, &mut [f32], &[f32]),
    ) -> io::Result<()> {
        let row_bytes = self.stride * size_of::<f32>();
        let rows_per_chunk = ((1 << 20) / row_bytes.max(1)).max(1);
        let mut buffer = vec![0_f32; rows_per_chunk * self.stride];
        let mut row = 0;
        while row < self.num_rows {
            let rows = usize::try_from(self.num_rows - row)
                .unwrap_or(usize::MAX)
                .min(rows_per_chunk);
            let chunk = &mut buffer[..rows * self.stride];
            let offset = row * row_bytes as u64;
            self.file
                .read_exact_at(bytemuck::cast_slice_mut(chunk), offset)?;
            for (values, row_index) in chunk.chunks_exact_mut(self.stride).zip(row..) {
                let (features, label) = values.split_at_mut(self.num_features);
                visit(row_index, features, label);
            }
            if write_back {
                self.file
                    .write_all_at(bytemuck::cast_slice(chunk), offset)?;
            }
            row += rows as u64;
        }
        Ok(())
    }
}
