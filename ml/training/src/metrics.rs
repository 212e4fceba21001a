//! Metrics as sums, which shards can add in any grouping, and the values derived from them.

use std::collections::BTreeMap;

/// The prefix of a regression target's sum of squared errors. The target's index follows it.
pub const SQUARED_ERROR: &str = "squared_error.";
/// The prefix of the sum of a regression target's values.
pub const TARGET: &str = "target.";
/// The prefix of the sum of a regression target's squared values.
pub const SQUARED_TARGET: &str = "squared_target.";

/// Named metrics, summed over a set of predictions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics {
    /// The number of predictions summed: one per sample, or one per token for token inputs. The
    /// mean loss of a token model is therefore per token, and its exponential is the perplexity.
    pub num_samples: u64,
    /// The sums by name: `loss` (total loss) and, for a classifier, `accuracy` (number of correct
    /// predictions). Regression adds sums for each target, such as [`SQUARED_ERROR`].
    pub sums: BTreeMap<String, f64>,
}

impl Metrics {
    /// Returns zero loss and accuracy over zero predictions.
    #[must_use]
    pub fn none() -> Self {
        let names = ["loss", "accuracy"].into_iter();
        Self {
            num_samples: 0,
            sums: names.map(|name| (name.to_owned(), 0.0)).collect(),
        }
    }

    /// Adds each sum in `other` to the sum of the same name.
    pub fn add(&mut self, other: &Metrics) {
        self.num_samples += other.num_samples;
        for (name, sum) in &other.sums {
            *self.sums.entry(name.clone()).or_default() += sum;
        }
    }

    /// Returns the mean of each metric, or an empty map if there were no predictions.
    #[must_use]
    pub fn means(&self) -> BTreeMap<String, f64> {
        if self.num_samples == 0 {
            return BTreeMap::new();
        }
        let count = self.num_samples as f64;
        self.sums
            .iter()
            .map(|(name, sum)| (name.clone(), sum / count))
            .collect()
    }

    /// Returns the metrics to report: the [`Self::means`], with RMSE and R² in place of the sums
    /// that they are derived from.
    #[must_use]
    pub fn summary(&self) -> BTreeMap<String, f64> {
        let mut means = self.means();
        derive_metrics(&mut means);
        means
    }
}

/// Replaces the means of the per-target sums with `rmse` and `r2`, each averaged over the targets.
/// R² is omitted if a target is constant.
fn derive_metrics(means: &mut BTreeMap<String, f64>) {
    let mut rmse = 0.0;
    let mut r2 = Some(0.0);
    let mut num_targets = 0_u32;
    while let Some(mse) = means.remove(&format!("{SQUARED_ERROR}{num_targets}")) {
        let [mean, mean_square] = [TARGET, SQUARED_TARGET]
            .map(|prefix| means.remove(&format!("{prefix}{num_targets}")))
            .map(Option::unwrap_or_default);
        let variance = mean_square - mean * mean;
        // The variance of a constant is rounding error, not necessarily zero.
        let varies = variance > 1e-12 * mean_square;
        r2 = r2.filter(|_| varies).map(|sum| sum + 1.0 - mse / variance);
        rmse += mse.sqrt();
        num_targets += 1;
    }
    if num_targets > 0 {
        means.insert("rmse".to_owned(), rmse / f64::from(num_targets));
        means.extend(r2.map(|sum| ("r2".to_owned(), sum / f64::from(num_targets))));
    }
}
