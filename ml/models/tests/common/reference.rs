//! Reference implementations of the families' losses, as plain f64 loops. They are slow, but share
//! only the parameter layout and the dropout masks with the code under test.

use muster_trainer::job::Table;
use muster_trainer::rng::ShardRng;
use muster_trainer::{Batch, Inputs, Layout};

/// The parameters in f64, with a shard's random number generator and the dropout rate.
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

    /// Returns the dropout mask for `site`.
    fn mask(&self, site: &str, len: usize) -> Vec<f64> {
        if self.rate == 0.0 {
            return vec![1.0; len];
        }
        let mut mask = vec![0.0; len];
        self.rng
            .site(site)
            .mask((1.0 - self.rate) as f32, &mut mask);
        mask.into_iter().map(f64::from).collect()
    }

    fn drop_out(&self, site: &str, rows: &mut Rows) {
        let mask = self.mask(site, rows.iter().map(Vec::len).sum());
        let values = rows.iter_mut().flatten();
        values.zip(mask).for_each(|(value, kept)| *value *= kept);
    }

    fn linear(&self, name: &str, rows: &Rows) -> Rows {
        let weight = self.parameter(&format!("{name}.weight"));
        let bias = self.parameter(&format!("{name}.bias"));
        let of_row = |row: &Vec<f64>| {
            let output = |at: usize| {
                let inputs = row.iter().enumerate();
                bias[at]
                    + inputs
                        .map(|(input, x)| x * weight[input * bias.len() + at])
                        .sum::<f64>()
            };
            (0..bias.len()).map(output).collect()
        };
        rows.iter().map(of_row).collect()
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
struct Maps {
    shape: [usize; 3],
    /// The flattened values of each sample.
    samples: Rows,
}

impl Maps {
    fn at(&self, sample: usize, channel: usize, y: isize, x: isize) -> f64 {
        let [_, height, width] = self.shape;
        let is_inside = y >= 0 && x >= 0 && (y as usize) < height && (x as usize) < width;
        if !is_inside {
            return 0.0;
        }
        self.samples[sample][(channel * height + y as usize) * width + x as usize]
    }

    /// Builds maps of a new shape by calling `value(sample, channel, y, x)` for each element.
    fn made(&self, shape: [usize; 3], value: impl Fn(usize, usize, usize, usize) -> f64) -> Maps {
        let [channels, height, width] = shape;
        let sample = |sample: usize| {
            let places = (0..channels * height * width).map(|at| {
                let (channel, rest) = (at / (height * width), at % (height * width));
                value(sample, channel, rest / width, rest % width)
            });
            places.collect()
        };
        Maps {
            shape,
            samples: (0..self.samples.len()).map(sample).collect(),
        }
    }

    fn conv(&self, reference: &Reference<'_>, name: &str, stride: usize) -> Maps {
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
        let padding = (size / 2) as isize;
        let [_, height, width] = self.shape;
        let shape = [outputs, height.div_ceil(stride), width.div_ceil(stride)];
        self.made(shape, |sample, output, y, x| {
            let mut sum = bias.map_or(0.0, |bias| bias[output]);
            for input in 0..inputs {
                for tap in 0..size * size {
                    let y = (y * stride + tap / size) as isize - padding;
                    let x = (x * stride + tap % size) as isize - padding;
                    let weight = weight[(output * inputs + input) * size * size + tap];
                    sum += weight * self.at(sample, input, y, x);
                }
            }
            sum
        })
    }

    fn pool(&self) -> Maps {
        let [channels, height, width] = self.shape;
        self.made(
            [channels, height / 2, width / 2],
            |sample, channel, y, x| {
                let places = [(0, 0), (0, 1), (1, 0), (1, 1)].map(|(down, right)| {
                    self.at(
                        sample,
                        channel,
                        (2 * y + down) as isize,
                        (2 * x + right) as isize,
                    )
                });
                places.into_iter().fold(f64::MIN, f64::max)
            },
        )
    }

    fn norm(&self, reference: &Reference<'_>, name: &str) -> Maps {
        let [channels, height, width] = self.shape;
        let count = (self.samples.len() * height * width) as f64;
        let statistics = (0..channels).map(|channel| {
            let own = channel * height * width..(channel + 1) * height * width;
            let values = || self.samples.iter().flat_map(|sample| &sample[own.clone()]);
            let mean = values().sum::<f64>() / count;
            let variance = values().map(|value| (value - mean).powi(2)).sum::<f64>() / count;
            (mean, (variance + 1e-5).sqrt())
        });
        let statistics: Vec<_> = statistics.collect();
        let weight = reference.parameter(&format!("{name}.weight"));
        let bias = reference.parameter(&format!("{name}.bias"));
        self.made(self.shape, |sample, channel, y, x| {
            let (mean, deviation) = statistics[channel];
            let value = self.at(sample, channel, y as isize, x as isize);
            (value - mean) / deviation * weight[channel] + bias[channel]
        })
    }

    fn relu(mut self) -> Maps {
        relu(&mut self.samples);
        self
    }

    fn plus(mut self, other: &Maps) -> Maps {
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
    pub(crate) fn of(family: &str) -> Self {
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

fn maps(batch: &Batch, samples: Rows) -> Maps {
    let shape = batch.shape.as_slice().try_into().expect("images");
    Maps { shape, samples }
}

fn mlp(reference: &Reference<'_>, mut rows: Rows) -> Rows {
    let mut number = 1;
    while reference.has(&format!("fc{}.weight", number + 1)) {
        rows = reference.linear(&format!("fc{number}"), &rows);
        relu(&mut rows);
        reference.drop_out(&format!("dropout{number}"), &mut rows);
        number += 1;
    }
    reference.linear(&format!("fc{number}"), &rows)
}

fn cnn(reference: &Reference<'_>, mut maps: Maps) -> Rows {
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
    reference.drop_out("dropout1", &mut rows);
    reference.linear("fc2", &rows)
}

fn resnet(reference: &Reference<'_>, maps: &Maps) -> Rows {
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
                let short = maps.conv(reference, &name("shortcut.conv"), stride);
                maps = short.norm(reference, &name("shortcut.bn"));
            }
            maps = inner.plus(&maps).relu();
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
    pub(crate) fn of(model: &Table) -> Self {
        Self {
            heads: model.value("model.heads").expect("a number"),
            context: model.value("model.context").expect("a number"),
        }
    }

    pub(crate) fn loss(&self, reference: &Reference<'_>, batch: &Batch) -> f64 {
        let Inputs::Tokens(tokens) = &batch.inputs else {
            panic!("a gpt expects tokens")
        };
        let (wte, wpe) = (
            reference.parameter("wte.weight"),
            reference.parameter("wpe.weight"),
        );
        let width = wpe.len() / self.context;
        let embedded = tokens.iter().enumerate().map(|(at, token)| {
            let token = &wte[*token as usize * width..][..width];
            let place = &wpe[at % self.context * width..][..width];
            token
                .iter()
                .zip(place)
                .map(|(one, other)| one + other)
                .collect()
        });
        let mut rows: Rows = embedded.collect();
        reference.drop_out("embedding", &mut rows);
        let mut number = 1;
        while reference.has(&format!("h{number}.ln_1.weight")) {
            let name = |part: &str| format!("h{number}.{part}");
            let normed = norm(reference, &name("ln_1"), &rows);
            let parts = reference.linear(&name("attn.c_attn"), &normed);
            let attended = self.attend(reference, &name("attn.probabilities"), &parts);
            let added = reference.linear(&name("attn.c_proj"), &attended);
            add(reference, &name("attn"), &mut rows, added);
            let normed = norm(reference, &name("ln_2"), &rows);
            let mut hidden = reference.linear(&name("mlp.c_fc"), &normed);
            for value in hidden.iter_mut().flatten() {
                let inner =
                    (2.0 / std::f64::consts::PI).sqrt() * (*value + 0.044_715 * value.powi(3));
                *value *= 0.5 * (1.0 + inner.tanh());
            }
            let added = reference.linear(&name("mlp.c_proj"), &hidden);
            add(reference, &name("mlp"), &mut rows, added);
            number += 1;
        }
        let last = norm(reference, "ln_f", &rows);
        let logits = last.iter().map(|row| {
            let scores = wte.chunks(width).map(|token| dot(row, token));
            scores.collect()
        });
        cross_entropy(&logits.collect(), &batch.labels)
    }

    /// Computes causal attention. Each row of `parts` holds the queries, keys and values of one
    /// position.
    fn attend(&self, reference: &Reference<'_>, site: &str, parts: &Rows) -> Rows {
        let width = parts[0].len() / 3;
        let size = width / self.heads;
        let mask = reference.mask(site, parts.len() * self.heads * self.context);
        let attended = parts.iter().enumerate().map(|(at, own)| {
            let (sample, query) = (at / self.context, at % self.context);
            let seen = &parts[sample * self.context..=at];
            let mut row = Vec::with_capacity(width);
            for head in 0..self.heads {
                let part = |row: &[f64], number: usize| {
                    row[number * width + head * size..][..size].to_vec()
                };
                let scores = seen
                    .iter()
                    .map(|other| dot(&part(own, 0), &part(other, 1)) / (size as f64).sqrt());
                let powers: Vec<f64> = scores.map(f64::exp).collect();
                let sum: f64 = powers.iter().sum();
                let first = ((sample * self.heads + head) * self.context + query) * self.context;
                let shares = powers
                    .iter()
                    .zip(&mask[first..])
                    .map(|(power, kept)| power / sum * kept);
                let shares: Vec<f64> = shares.collect();
                for column in 0..size {
                    let values = seen.iter().map(|other| part(other, 2)[column]);
                    row.push(
                        values
                            .zip(&shares)
                            .map(|(value, share)| value * share)
                            .sum(),
                    );
                }
            }
            row
        });
        attended.collect()
    }
}

fn dot(one: &[f64], other: &[f64]) -> f64 {
    one.iter().zip(other).map(|(one, other)| one * other).sum()
}

/// Applies dropout to `added`, then adds it to `rows`.
fn add(reference: &Reference<'_>, site: &str, rows: &mut Rows, mut added: Rows) {
    reference.drop_out(site, &mut added);
    let values = rows.iter_mut().flatten();
    values
        .zip(added.iter().flatten())
        .for_each(|(value, added)| *value += added);
}

fn norm(reference: &Reference<'_>, name: &str, rows: &Rows) -> Rows {
    let weight = reference.parameter(&format!("{name}.weight"));
    let bias = reference.parameter(&format!("{name}.bias"));
    let of_row = |row: &Vec<f64>| {
        let mean = row.iter().sum::<f64>() / row.len() as f64;
        let squares = row.iter().map(|value| (value - mean).powi(2));
        let deviation = (squares.sum::<f64>() / row.len() as f64 + 1e-5).sqrt();
        let parameters = weight.iter().zip(bias);
        let normed = row.iter().zip(parameters);
        normed
            .map(|(value, (weight, bias))| (value - mean) / deviation * weight + bias)
            .collect()
    };
    rows.iter().map(of_row).collect()
}
