//! Reference implementations of the families' losses, as plain f64 loops. They are slow, but share
//! only the parameter layout and the dropout masks with the code under test.

use muster_models::families::gpt;
use muster_trainer::job::Table;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, Inputs, Layout};

/// The parameters in f64, with the random number generator and the rate for dropout.
pub(crate) struct Reference<'a> {
    pub(crate) layout: &'a Layout,
    pub(crate) values: Vec<f64>,
    pub(crate) rng: &'a ShardRng,
    pub(crate) rate: f64,
}

/// A matrix stored as rows.
type Rows = Vec<Vec<f64>>;

impl Reference<'_> {
    fn parameter(&self, name: &str) -> &[f64] {
        let entry = self.layout.entry(name);
        &self.values[entry.expect("in the layout").range()]
    }

    fn has(&self, name: &str) -> bool {
        self.layout.entry(name).is_some()
    }

    /// Returns the dropout mask for `site`, which names a position in the model.
    fn mask(&self, site: &str, len: usize) -> Vec<f64> {
        if self.rate == 0.0 {
            return vec![1.0; len];
        }
        let mut mask = vec![0.0; len];
        self.rng
            .stream(site)
            .mask((1.0 - self.rate) as f32, &mut mask);
        mask.into_iter().map(f64::from).collect()
    }

    fn apply_dropout(&self, site: &str, rows: &mut Rows) {
        let mask = self.mask(site, rows.iter().map(Vec::len).sum());
        let values = rows.iter_mut().flatten();
        values
            .zip(mask)
            .for_each(|(value, mask_value)| *value *= mask_value);
    }

    fn linear(&self, name: &str, rows: &Rows) -> Rows {
        let weight = self.parameter(&format!("{name}.weight"));
        let bias = self.parameter(&format!("{name}.bias"));
        let map_row = |row: &Vec<f64>| {
            let output = |index: usize| {
                let inputs = row.iter().enumerate();
                bias[index]
                    + inputs
                        .map(|(input, x)| x * weight[input * bias.len() + index])
                        .sum::<f64>()
            };
            (0..bias.len()).map(output).collect()
        };
        rows.iter().map(map_row).collect()
    }
}

fn relu(rows: &mut Rows) {
    for value in rows.iter_mut().flatten() {
        *value = value.max(0.0);
    }
}

/// Returns the mean cross-entropy of rows of scores.
fn cross_entropy(rows: &Rows, labels: &[u32]) -> f64 {
    let losses = rows.iter().zip(labels).map(|(row, label)| {
        let sum: f64 = row.iter().map(|score| score.exp()).sum();
        sum.ln() - row[*label as usize]
    });
    losses.sum::<f64>() / labels.len() as f64
}

/// Feature maps, one `[channels][height][width]` image per sample.
#[derive(Clone)]
struct FeatureMaps {
    shape: [usize; 3],
    /// The flattened values of each sample.
    samples: Rows,
}

impl FeatureMaps {
    fn get(&self, sample: usize, channel: usize, y: usize, x: usize) -> f64 {
        let [_, height, width] = self.shape;
        self.samples[sample][(channel * height + y) * width + x]
    }

    /// Builds maps of a new shape by calling `value(sample, channel, y, x)` for each element.
    fn map_indexed(
        &self,
        shape: [usize; 3],
        value: impl Fn(usize, usize, usize, usize) -> f64,
    ) -> FeatureMaps {
        let [channels, height, width] = shape;
        let sample = |sample: usize| {
            let values = (0..channels * height * width).map(|index| {
                let channel = index / (height * width);
                let rest = index % (height * width);
                value(sample, channel, rest / width, rest % width)
            });
            values.collect()
        };
        FeatureMaps {
            shape,
            samples: (0..self.samples.len()).map(sample).collect(),
        }
    }

    fn conv(&self, reference: &Reference<'_>, name: &str, stride: usize) -> FeatureMaps {
        let entry = reference
            .layout
            .entry(&format!("{name}.weight"))
            .expect("a layer");
        let [outputs, inputs, size, _] = entry.shape[..] else {
            panic!("kernels have four dimensions")
        };
        let weight = &reference.values[entry.range()];
        let bias = format!("{name}.bias");
        let bias = reference.has(&bias).then(|| reference.parameter(&bias));
        let padding = size / 2;
        let [_, height, width] = self.shape;
        let shape = [outputs, height.div_ceil(stride), width.div_ceil(stride)];
        self.map_indexed(shape, |sample, output, y, x| {
            let mut sum = bias.map_or(0.0, |bias| bias[output]);
            let image = self.samples[sample].as_slice();
            let y = y * stride;
            let x = x * stride;
            // Taps that fall on the padding contribute nothing.
            for down in padding.saturating_sub(y)..size.min(height + padding - y) {
                for right in padding.saturating_sub(x)..size.min(width + padding - x) {
                    let pixel = (y + down - padding) * width + x + right - padding;
                    let tap = (output * inputs * size + down) * size + right;
                    for input in 0..inputs {
                        sum += weight[tap + input * size * size]
                            * image[pixel + input * height * width];
                    }
                }
            }
            sum
        })
    }

    fn pool(&self) -> FeatureMaps {
        let [channels, height, width] = self.shape;
        self.map_indexed(
            [channels, height / 2, width / 2],
            |sample, channel, y, x| {
                let values = [(0, 0), (0, 1), (1, 0), (1, 1)]
                    .map(|(down, right)| self.get(sample, channel, 2 * y + down, 2 * x + right));
                values.into_iter().fold(f64::MIN, f64::max)
            },
        )
    }

    fn norm(&self, reference: &Reference<'_>, name: &str) -> FeatureMaps {
        let [channels, height, width] = self.shape;
        let count = (self.samples.len() * height * width) as f64;
        let statistics = (0..channels).map(|channel| {
            let channel_range = channel * height * width..(channel + 1) * height * width;
            let values = || {
                self.samples
                    .iter()
                    .flat_map(|sample| &sample[channel_range.clone()])
            };
            let mean = values().sum::<f64>() / count;
            let variance = values().map(|value| (value - mean).powi(2)).sum::<f64>() / count;
            (mean, (variance + 1e-5).sqrt())
        });
        let statistics: Vec<_> = statistics.collect();
        let weight = reference.parameter(&format!("{name}.weight"));
        let bias = reference.parameter(&format!("{name}.bias"));
        self.map_indexed(self.shape, |sample, channel, y, x| {
            let (mean, std_dev) = statistics[channel];
            let value = self.get(sample, channel, y, x);
            (value - mean) / std_dev * weight[channel] + bias[channel]
        })
    }

    fn relu(mut self) -> FeatureMaps {
        relu(&mut self.samples);
        self
    }

    fn add(mut self, other: &FeatureMaps) -> FeatureMaps {
        let values = self.samples.iter_mut().flatten();
        let others = other.samples.iter().flatten();
        values
            .zip(others)
            .for_each(|(value, other)| *value += other);
        self
    }
}

/// The classifier families that have a reference implementation.
pub(crate) enum Classifier {
    Mlp,
    Cnn,
    Resnet,
}

impl Classifier {
    pub(crate) fn new(family: &str) -> Self {
        match family {
            "mlp" => Self::Mlp,
            "cnn" => Self::Cnn,
            "resnet" => Self::Resnet,
            other => panic!("no reference implementation for {other}"),
        }
    }

    pub(crate) fn loss(&self, reference: &Reference<'_>, batch: &Batch) -> f64 {
        let features = batch
            .inputs
            .features()
            .iter()
            .map(|value| f64::from(*value));
        let features: Vec<f64> = features.collect();
        let rows = features
            .chunks(features.len() / batch.labels.len())
            .map(<[f64]>::to_vec);
        let rows: Rows = rows.collect();
        let logits = match self {
            Self::Mlp => mlp(reference, rows),
            Self::Cnn => cnn(reference, maps(batch, rows)),
            Self::Resnet => resnet(reference, &maps(batch, rows)),
        };
        cross_entropy(&logits, &batch.labels)
    }
}

fn maps(batch: &Batch, samples: Rows) -> FeatureMaps {
    let shape = batch.shape.as_slice().try_into().expect("images");
    FeatureMaps { shape, samples }
}

fn mlp(reference: &Reference<'_>, mut rows: Rows) -> Rows {
    let mut number = 1;
    while reference.has(&format!("fc{}.weight", number + 1)) {
        rows = reference.linear(&format!("fc{number}"), &rows);
        relu(&mut rows);
        reference.apply_dropout(&format!("dropout{number}"), &mut rows);
        number += 1;
    }
    reference.linear(&format!("fc{number}"), &rows)
}

fn cnn(reference: &Reference<'_>, mut maps: FeatureMaps) -> Rows {
    let mut number = 1;
    while reference.has(&format!("conv{number}.weight")) {
        maps = maps
            .conv(reference, &format!("conv{number}"), 1)
            .relu()
            .pool();
        number += 1;
    }
    let mut rows = reference.linear("fc1", &maps.samples);
    relu(&mut rows);
    reference.apply_dropout("dropout1", &mut rows);
    reference.linear("fc2", &rows)
}

fn resnet(reference: &Reference<'_>, maps: &FeatureMaps) -> Rows {
    let mut maps = maps.conv(reference, "conv", 1).norm(reference, "bn").relu();
    for stage in 1..=4 {
        for block in 1..=2 {
            let stride = if stage > 1 && block == 1 { 2 } else { 1 };
            let name = |part: &str| format!("stage{stage}.block{block}.{part}");
            let inner = maps.conv(reference, &name("conv1"), stride);
            let inner = inner.norm(reference, &name("bn1")).relu();
            let inner = inner
                .conv(reference, &name("conv2"), 1)
                .norm(reference, &name("bn2"));
            if reference.has(&name("shortcut.conv.weight")) {
                let shortcut = maps.conv(reference, &name("shortcut.conv"), stride);
                maps = shortcut.norm(reference, &name("shortcut.bn"));
            }
            maps = inner.add(&maps).relu();
        }
    }
    let [_, height, width] = maps.shape;
    let means = |sample: &Vec<f64>| {
        let channels = sample.chunks(height * width);
        channels
            .map(|values| values.iter().sum::<f64>() / values.len() as f64)
            .collect()
    };
    reference.linear("fc", &maps.samples.iter().map(means).collect())
}

/// The reference GPT.
pub(crate) struct Gpt {
    heads: usize,
    context: usize,
}

impl Gpt {
    pub(crate) fn new(model: &Table) -> Self {
        Self {
            heads: model.value(gpt::HEADS).expect("a number"),
            context: model.value(gpt::CONTEXT).expect("a number") as usize,
        }
    }

    pub(crate) fn loss(&self, reference: &Reference<'_>, batch: &Batch) -> f64 {
        let Inputs::Tokens(tokens) = &batch.inputs else {
            panic!("a gpt expects tokens")
        };
        let wte = reference.parameter("wte.weight");
        let wpe = reference.parameter("wpe.weight");
        let width = wpe.len() / self.context;
        let embedded = tokens.iter().enumerate().map(|(index, token)| {
            let token = &wte[*token as usize * width..][..width];
            let position = &wpe[index % self.context * width..][..width];
            token
                .iter()
                .zip(position)
                .map(|(left, right)| left + right)
                .collect()
        });
        let mut rows: Rows = embedded.collect();
        reference.apply_dropout("embedding", &mut rows);
        let mut number = 1;
        while reference.has(&format!("h{number}.ln_1.weight")) {
            let name = |part: &str| format!("h{number}.{part}");
            let normed = layer_norm(reference, &name("ln_1"), &rows);
            let qkv = reference.linear(&name("attn.c_attn"), &normed);
            let attended = self.attend(reference, &name("attn.probabilities"), &qkv);
            let branch = reference.linear(&name("attn.c_proj"), &attended);
            add_residual(reference, &name("attn"), &mut rows, branch);
            let normed = layer_norm(reference, &name("ln_2"), &rows);
            let mut hidden = reference.linear(&name("mlp.c_fc"), &normed);
            for value in hidden.iter_mut().flatten() {
                let inner =
                    (2.0 / std::f64::consts::PI).sqrt() * (*value + 0.044_715 * value.powi(3));
                *value *= 0.5 * (1.0 + inner.tanh());
            }
            let branch = reference.linear(&name("mlp.c_proj"), &hidden);
            add_residual(reference, &name("mlp"), &mut rows, branch);
            number += 1;
        }
        let last = layer_norm(reference, "ln_f", &rows);
        let logits = last.iter().map(|row| {
            let scores = wte.chunks(width).map(|token| dot(row, token));
            scores.collect()
        });
        cross_entropy(&logits.collect(), &batch.labels)
    }

    /// Computes causal attention. Each row of `qkv` holds the queries, keys and values of one
    /// position.
    fn attend(&self, reference: &Reference<'_>, site: &str, qkv: &Rows) -> Rows {
        let width = qkv[0].len() / 3;
        let size = width / self.heads;
        let mask = reference.mask(site, qkv.len() * self.heads * self.context);
        let attended = qkv.iter().enumerate().map(|(index, query_row)| {
            let sample = index / self.context;
            let query = index % self.context;
            let visible_rows = &qkv[sample * self.context..=index];
            let mut row = Vec::with_capacity(width);
            for head in 0..self.heads {
                let part = |row: &[f64], number: usize| {
                    row[number * width + head * size..][..size].to_vec()
                };
                let scores = visible_rows
                    .iter()
                    .map(|other| dot(&part(query_row, 0), &part(other, 1)) / (size as f64).sqrt());
                let exp_scores: Vec<f64> = scores.map(f64::exp).collect();
                let sum: f64 = exp_scores.iter().sum();
                let first = ((sample * self.heads + head) * self.context + query) * self.context;
                let weights = exp_scores
                    .iter()
                    .zip(&mask[first..])
                    .map(|(exp_score, mask_value)| exp_score / sum * mask_value);
                let weights: Vec<f64> = weights.collect();
                for column in 0..size {
                    let values = visible_rows.iter().map(|other| part(other, 2)[column]);
                    row.push(
                        values
                            .zip(&weights)
                            .map(|(value, weight)| value * weight)
                            .sum(),
                    );
                }
            }
            row
        });
        attended.collect()
    }
}

fn dot(left: &[f64], right: &[f64]) -> f64 {
    left.iter()
        .zip(right)
        .map(|(left, right)| left * right)
        .sum()
}

/// Applies dropout to `branch`, then adds it to `rows`.
fn add_residual(reference: &Reference<'_>, site: &str, rows: &mut Rows, mut branch: Rows) {
    reference.apply_dropout(site, &mut branch);
    let values = rows.iter_mut().flatten();
    values
        .zip(branch.iter().flatten())
        .for_each(|(value, branch)| *value += branch);
}

fn layer_norm(reference: &Reference<'_>, name: &str, rows: &Rows) -> Rows {
    let weight = reference.parameter(&format!("{name}.weight"));
    let bias = reference.parameter(&format!("{name}.bias"));
    let map_row = |row: &Vec<f64>| {
        let mean = row.iter().sum::<f64>() / row.len() as f64;
        let squares = row.iter().map(|value| (value - mean).powi(2));
        let std_dev = (squares.sum::<f64>() / row.len() as f64 + 1e-5).sqrt();
        let parameters = weight.iter().zip(bias);
        let normed = row.iter().zip(parameters);
        normed
            .map(|(value, (weight, bias))| (value - mean) / std_dev * weight + bias)
            .collect()
    };
    rows.iter().map(map_row).collect()
}
