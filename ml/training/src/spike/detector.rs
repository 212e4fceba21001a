//! Compares each shard's loss and gradient norm with those of recent steps.
//!
//! The results decide which updates are skipped, so they must be equal on all machines. The
//! detector therefore uses only basic arithmetic, and no function of the system's math library.

use serde::{Deserialize, Serialize};

/// The maximum number of shards that a spike lists.
const MAX_OUTLIERS: usize = 4;

/// Each spike adds `SPIKE_COST` to a debt, and each step repays 1. This allows five spikes in a
/// row, and one in ten steps in the long run. Any more are a lasting change.
const SPIKE_COST: u32 = 10;
const MAX_DEBT: u32 = 50;

/// The name of each signal, and its smallest rise that is a spike, relative to its level.
/// The gradient norm of a healthy recurrent network can jump by a factor of 30.
const SIGNALS: [(&str, f64); 2] = [("loss", 0.5), ("gradient norm", 49.0)];

/// The factors of a [`Baseline`]'s statistics in its margin.
const DEVIATION_FACTOR: f64 = 20.0;
const SPREAD_FACTOR: f64 = 12.0;
const PEAK_FACTOR: f64 = 5.0;
/// With this spread, as when most values are zero, the level says nothing about the highest ones.
const MAX_SPREAD: f64 = 3.0;
/// After `n` steps, the margin is wider by this factor divided by `n` squared.
const WARMUP_FACTOR: f64 = 10.0;

/// The rates of the moving averages.
const LEVEL_RATE: f64 = 0.2;
const RATE: f64 = 0.05;

/// The limit on one step's deviation, relative to the average, and on one value's spread. It keeps
/// an outlier that was missed from hiding the next.
const MAX_INFLUENCE: f64 = 4.0;

/// Values are clamped to this magnitude, so that all statistics are finite in f32.
const MAX_VALUE: f64 = 1e30;

/// The measurements of one shard in one step.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub struct ShardValues {
    /// Its weight in the step's mean, usually its number of samples or tokens.
    pub weight: f64,
    /// The mean loss over its samples.
    pub loss: Option<f64>,
    /// The norm of the mean gradient over its samples.
    pub grad_norm: Option<f64>,
}

/// A step with outlying shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Spike {
    /// The most extreme value and its shard, in one sentence.
    pub reason: String,
    /// The number of outlying shards.
    pub num_shards: u32,
    /// The most extreme of them, in descending order.
    pub shards: Vec<Outlier>,
    /// Whether spikes have become so frequent that this step is taken as the new normal.
    pub is_lasting: bool,
}

/// An outlying shard. The owner of the data fills in its samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outlier {
    /// The shard's number.
    pub shard: u32,
    /// Its [`ShardValues::loss`].
    pub loss: Option<f64>,
    /// Its [`ShardValues::grad_norm`].
    pub grad_norm: Option<f64>,
    /// The number of its samples that have an index.
    pub num_samples: u64,
    /// The first of those indices.
    pub samples: Vec<u64>,
}

/// The statistics of the earlier steps without a spike.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SpikeHistory {
    /// One for each of [`SIGNALS`].
    baselines: [Baseline; 2],
    /// The moving average of a shard's weight.
    weight: f32,
    debt: u32,
    /// Whether the history reaches back to the untrained model.
    is_complete: bool,
}

// No statistic is ever NaN.
impl Eq for SpikeHistory {}

/// The statistics of one signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Baseline {
    num_steps: u32,
    num_values: u32,
    /// The moving average of the median over the shards.
    level: f32,
    /// The moving average of the distance between the level and a step's highest value.
    deviation: f32,
    /// The moving average of the distance between the level and any value, in powers of two.
    spread: f32,
    /// The highest sum of the level's magnitude and the deviation so far.
    peak: f32,
}

impl ShardValues {
    fn signal(&self, index: usize) -> Option<f64> {
        let value = [self.loss, self.grad_norm][index]?;
        (self.weight > 0.0 && !value.is_nan()).then(|| value.clamp(-MAX_VALUE, MAX_VALUE))
    }
}

impl SpikeHistory {
    /// Returns the spike of a step, or else adds the step to the statistics.
    pub(super) fn observe(&mut self, step: u64, shards: &[ShardValues]) -> Option<Spike> {
        self.is_complete |= step == 1;
        self.debt = self.debt.saturating_sub(1);
        let spike = self.find_spike(shards);
        match &spike {
            None => self.add(shards),
            Some(spike) if spike.is_lasting => {
                self.baselines = Default::default();
                self.is_complete = false;
                self.add(shards);
            }
            Some(_) => self.debt += SPIKE_COST,
        }
        spike
    }

    fn find_spike(&self, shards: &[ShardValues]) -> Option<Spike> {
        let margins =
            [0, 1].map(|index| self.baselines[index].margin(SIGNALS[index].1, self.is_complete));
        let mut outliers = Vec::new();
        for (shard, values) in (0_u32..).zip(shards) {
            // The mean of a small shard, as in an epoch's last batch, varies more.
            let discount = (values.weight / f64::from(self.weight)).min(1.0);
            let [loss, norm] = [0, 1].map(|index| {
                let level = f64::from(self.baselines[index].level);
                let rise = values.signal(index).map_or(0.0, |value| value - level);
                rise * discount / margins[index]
            });
            if loss.max(norm) > 1.0 {
                let signal = if loss > 1.0 { 0 } else { 1 };
                outliers.push((loss.max(norm), signal, shard, values));
            }
        }
        outliers.sort_by(|left, right| right.0.total_cmp(&left.0));
        let &(_, signal, shard, values) = outliers.first()?;
        let listed = outliers.iter().take(MAX_OUTLIERS);
        let listed = listed.map(|&(_, _, shard, values)| Outlier {
            shard,
            loss: values.signal(0),
            grad_norm: values.signal(1),
            ..Outlier::default()
        });
        Some(Spike {
            reason: format!(
                "the {} of shard {shard} is {}, up from about {}",
                SIGNALS[signal].0,
                format_value(values.signal(signal)?),
                format_value(self.baselines[signal].level.into()),
            ),
            num_shards: outliers.len() as u32,
            shards: listed.collect(),
            is_lasting: self.debt > MAX_DEBT - SPIKE_COST,
        })
    }

    fn add(&mut self, shards: &[ShardValues]) {
        for (index, baseline) in self.baselines.iter_mut().enumerate() {
            baseline.add(
                shards
                    .iter()
                    .filter_map(|shard| shard.signal(index))
                    .collect(),
            );
        }
        let weights = shards.iter().map(|shard| shard.weight.min(MAX_VALUE));
        let weights = Vec::from_iter(weights.filter(|weight| *weight > 0.0));
        if !weights.is_empty() {
            let rate = if self.weight > 0.0 { RATE } else { 1.0 };
            let mean = weights.iter().sum::<f64>() / weights.len() as f64;
            move_towards(&mut self.weight, mean, rate);
        }
    }
}

impl Baseline {
    /// Returns the largest rise above the level that is not a spike.
    fn margin(&self, min_rise: f64, is_complete: bool) -> f64 {
        // Near convergence, most shards have tiny values, but one with a hard sample looks like the
        // start of training. The spread reveals such a heavy tail before it is hit.
        let size = f64::from(self.level.abs());
        // A few values can be close together by chance.
        let spread = f64::from(self.spread) + 1.0 / f64::from(self.num_values);
        let mut tail = if size > 0.0 && spread < MAX_SPREAD {
            size * (exp2(SPREAD_FACTOR * spread) - 1.0)
        } else {
            f64::INFINITY
        };
        if is_complete && self.peak > 0.0 {
            tail = tail.min(PEAK_FACTOR * f64::from(self.peak));
        }
        let noise = DEVIATION_FACTOR * f64::from(self.deviation);
        let num_steps = f64::from(self.num_steps);
        noise.max(min_rise * size).max(tail) * (1.0 + WARMUP_FACTOR / (num_steps * num_steps))
    }

    fn add(&mut self, mut values: Vec<f64>) {
        values.sort_by(f64::total_cmp);
        let Some(&highest) = values.last() else {
            return;
        };
        let median = values[(values.len() - 1) / 2];
        if self.num_steps == 0 {
            self.level = median as f32;
            self.deviation = median.abs() as f32;
        }
        self.num_steps = self.num_steps.saturating_add(1);
        self.num_values = self.num_values.saturating_add(values.len() as u32);
        let level = f64::from(self.level);
        let num_steps = f64::from(self.num_steps);
        let mut deviation = (highest - level).abs();
        if self.deviation > 0.0 {
            deviation = deviation.min(MAX_INFLUENCE * f64::from(self.deviation));
        }
        let spreads = values.iter().map(|value| {
            if value * level > 0.0 {
                log2(value / level).abs().min(MAX_INFLUENCE)
            } else {
                MAX_INFLUENCE
            }
        });
        let spread = spreads.sum::<f64>() / values.len() as f64;
        // The initial level and deviation count as one more step.
        let rate = 1.0 / (num_steps + 1.0);
        move_towards(&mut self.level, median, rate.max(LEVEL_RATE));
        move_towards(&mut self.deviation, deviation, rate.max(RATE));
        move_towards(&mut self.spread, spread, RATE.max(1.0 / num_steps));
        self.peak = self.peak.max(self.level.abs() + self.deviation);
    }
}

fn move_towards(average: &mut f32, value: f64, rate: f64) {
    *average += (rate * (value - f64::from(*average))) as f32;
}

/// The difference between the bits of a float and those of its double.
const OCTAVE: f64 = (1_u64 << 52) as f64;

/// Returns the logarithm of a positive number, interpolated linearly between powers of two.
fn log2(value: f64) -> f64 {
    value.to_bits() as f64 / OCTAVE - 1023.0
}

/// The inverse of [`log2`].
fn exp2(value: f64) -> f64 {
    f64::from_bits(((value + 1023.0) * OCTAVE) as u64)
}

fn format_value(value: f64) -> String {
    match value.abs() {
        100.0..1e6 => format!("{value:.0}"),
        0.1..100.0 => format!("{value:.2}"),
        _ => format!("{value:.1e}"),
    }
}
