//! The `cnn` family: 3x3 convolutions, each followed by ReLU and 2x2 max-pooling, then a hidden
//! linear layer with ReLU and dropout, and an output layer.

use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Learner, Objective, keys};

use crate::family::{
    self, ComputeOptions, ConfigError, InputKind, ModelSize, SUPERVISED, SampleShape,
};
use crate::learner::NetworkLearner;
use crate::limits::{MAX_LAYERS, MAX_WIDTH};
use crate::network::{Conv, Linear, Network, flatten, unflatten};
use crate::shared_keys;
use crate::test_case::TestCase;

/// The `cnn` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    /// The family's keys in `[model]`.
    pub OPTIONS:
    CHANNELS: Vec<u32> = Key::integers("model.channels", MAX_LAYERS, MAX_WIDTH, "[16, 32]")
        .default_to_example()
        .about("Output channels of each 3x3 convolution; each is followed by 2x2 max-pooling.");
    HIDDEN: usize = shared_keys::HIDDEN.key
        .kind(shared_keys::up_to(MAX_WIDTH))
        .example("64")
        .about("Width of the hidden linear layer.");
    DROPOUT: f64 = shared_keys::DROPOUT.key;
}

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "cnn"
    }

    fn options(&self) -> &'static [Key] {
        OPTIONS
    }

    fn takes(&self) -> InputKind {
        InputKind::Images
    }

    fn objectives(&self) -> &'static [Objective] {
        SUPERVISED
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const {
            &[TestCase::new(
                "cnn forward and backward pass",
                &["channels=[8, 16]", "hidden=32", "dropout=0.25"],
                &[1, 8, 8],
                Objective::Classification,
            )]
        }
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let config = CnnConfig::new(options, samples)?;
        let [channels, height, width] = config.sample;
        let num_poolings = config.channels.len();
        // Each pooling layer halves the image, so a side of 8 allows three: 8, 4, 2, 1.
        let num_possible = height.min(width).max(1).ilog2() as usize;
        if num_poolings > num_possible {
            let expected = match num_possible {
                0 => "expected a height and a width of at least 2".to_owned(),
                num => format!("shorten model.channels to at most {num}"),
            };
            let shape = &samples.shape;
            let message = format!(
                "shape = {shape:?} is too small for {num_poolings} convolutions, each of which halves height and \
                 width; {expected}"
            );
            return Err(ConfigError::new(keys::data::SHAPE, message));
        }
        let mut size = ModelSize::new(samples);
        let [mut inputs, mut height, mut width] = [channels, height, width].map(|size| size as u64);
        for &outputs in &config.channels {
            let outputs = outputs as u64;
            let pixels = height.saturating_mul(width);
            size = size.with_layer(
                9 * inputs * outputs + outputs,
                outputs.saturating_mul(pixels),
            );
            inputs = outputs;
            height /= 2;
            width /= 2;
        }
        let num_flat_features = inputs.saturating_mul(height * width);
        let hidden = config.hidden as u64;
        Ok(size
            .with_linear(num_flat_features, hidden)
            .with_linear(hidden, config.classes as u64))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let network = build_network(&CnnConfig::new(options, samples)?);
        NetworkLearner::boxed(network, options, samples, compute)
    }
}

/// The dimensions of a CNN.
#[derive(Clone, Debug)]
struct CnnConfig {
    /// `[channels, height, width]` of a sample.
    sample: [usize; 3],
    /// The output channels of each convolution.
    channels: Vec<usize>,
    /// The width of the hidden linear layer.
    hidden: usize,
    /// The number of classes.
    classes: usize,
}

impl CnnConfig {
    fn new(options: &Table, samples: &SampleShape) -> Result<Self, ConfigError> {
        let channels = options.list(CHANNELS)?;
        Ok(Self {
            sample: samples.image("cnn")?,
            channels: channels.into_iter().map(|size| size as usize).collect(),
            hidden: options.value(HIDDEN)?,
            classes: samples.num_classes,
        })
    }
}

/// Builds the network. Its parameters are `conv1.weight` `[outputs, inputs, 3, 3]`, `conv1.bias`,
/// ..., `fc1.weight` `[inputs, outputs]`, `fc1.bias`, `fc2.weight` and `fc2.bias`.
fn build_network(config: &CnnConfig) -> Network {
    let mut network = Network::new();
    let [mut channels, mut height, mut width] = config.sample;
    for (number, &outputs) in (1..).zip(&config.channels) {
        let name = format!("conv{number}");
        network.section(&name, [channels, height, width], |layout| {
            let conv = Conv::new(layout, &name, channels, outputs);
            move |images, pass| conv.forward(images, pass).relu().max_pool()
        });
        network.declare_activations(2 * outputs * height * width);
        channels = outputs;
        height /= 2;
        width /= 2;
    }
    network.section("fc1", [channels, height, width], |layout| {
        let num_flat_features = channels * height * width;
        let layer = Linear::new(layout, "fc1", num_flat_features, config.hidden);
        move |maps, pass| {
            let hidden = layer.forward(flatten(maps), pass).relu();
            unflatten(pass.dropout.apply("dropout1", hidden))
        }
    });
    network.declare_activations(2 * config.hidden);
    network.output("fc2", config.hidden, config.classes);
    network
}
