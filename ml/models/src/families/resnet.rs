//! The `resnet` family: the ResNet-18 variant (He et al. 2016) for 32x32 images. It has a 3x3 stem
//! without max-pooling, four stages of two basic blocks, global average pooling, and an output
//! layer.

use muster_tensor::Var;
use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Layout, Learner, Objective};

use crate::family::{
    self, ComputeOptions, ConfigError, InputKind, ModelSize, PytorchMapping, SUPERVISED,
    SampleShape,
};
use crate::learner::NetworkLearner;
use crate::limits::MAX_WIDTH;
use crate::network::{BatchNorm, Conv, ForwardPass, Linear, Network, Shape, unflatten};
use crate::test_case::TestCase;
use crate::{init, shared_keys};

/// The `resnet` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

muster_trainer::declare_keys! {
    OPTIONS:
    // The last stage has eight times as many channels.
    WIDTH: usize = shared_keys::WIDTH
        .kind(shared_keys::up_to(MAX_WIDTH / 8))
        .about("Number of channels in the first stage; each later stage doubles it.");
}

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "resnet"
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
        // Batch norm over three samples is too sensitive for finite differences in f32.
        const {
            &[TestCase::new(
                "resnet forward and backward pass",
                &["width=8"],
                &[3, 8, 8],
                Objective::Classification,
            )
            .with_own_gradient_test()]
        }
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let [channels, height, image_width] = samples.image("resnet")?.map(|size| size as u64);
        let width = options.value(WIDTH)? as u64;
        let conv = |inputs: u64, outputs: u64| 9 * inputs * outputs + 2 * outputs;
        let pixels = height.saturating_mul(image_width);
        let mut size =
            ModelSize::new(samples).with_layer(conv(channels, width), width.saturating_mul(pixels));
        let mut inputs = width;
        for outputs in STAGE_MULTIPLIERS.map(|factor| factor as u64 * width) {
            let shortcut = if inputs == outputs {
                0
            } else {
                inputs * outputs + 2 * outputs
            };
            size = size.with_layer(
                conv(inputs, outputs) + 3 * conv(outputs, outputs) + shortcut,
                0,
            );
            inputs = outputs;
        }
        Ok(size.with_linear(inputs, samples.num_classes as u64))
    }

    /// Uses torchvision's parameter names.
    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        const RENAMES: [(&str, &str); 7] = [
            ("stage", "layer"),
            ("block1", "0"),
            ("block2", "1"),
            ("shortcut.conv", "downsample.0"),
            ("shortcut.bn", "downsample.1"),
            ("conv.", "conv1."),
            ("bn.", "bn1."),
        ];
        let name = RENAMES
            .iter()
            .fold(entry.name.clone(), |name, (muster_name, pytorch_name)| {
                name.replace(muster_name, pytorch_name)
            });
        PytorchMapping::named(name, entry)
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let sample = samples.image("resnet")?;
        let width = options.value(WIDTH)?;
        let network = build_network(sample, width, samples.num_classes);
        NetworkLearner::boxed(network, options, samples, compute)
    }
}

/// The channel count of each stage, as a multiple of the first stage's.
const STAGE_MULTIPLIERS: [usize; 4] = [1, 2, 4, 8];

/// A convolution followed by batch normalization.
#[derive(Clone, Copy, Debug)]
struct ConvNorm {
    conv: Conv,
    norm: BatchNorm,
}

/// A basic residual block: two convolutions and a skip connection.
#[derive(Clone, Copy, Debug)]
struct Block {
    first: ConvNorm,
    second: ConvNorm,
    /// A projection for the skip connection. Set if the block changes the shape of its input.
    shortcut: Option<ConvNorm>,
}

impl ConvNorm {
    /// Adds a convolution and its batch norm to the layout under the given names.
    fn new(
        layout: &mut Layout,
        [conv, norm]: [&str; 2],
        [inputs, outputs]: [usize; 2],
        size: usize,
        stride: usize,
    ) -> ConvNorm {
        ConvNorm {
            conv: Conv::without_bias(layout, conv, [inputs, outputs], size, stride),
            norm: BatchNorm::new(layout, norm, outputs),
        }
    }

    fn forward(&self, maps: Var<4>, pass: &mut ForwardPass<'_>) -> Var<4> {
        let maps = self.conv.forward(maps, pass);
        self.norm.forward(maps, pass)
    }
}

impl Block {
    fn new(layout: &mut Layout, name: &str, channels: [usize; 2], stride: usize) -> Block {
        let [inputs, outputs] = channels;
        let mut conv_norm = |parts: [&str; 2], inputs, size, stride| {
            let names = parts.map(|part| format!("{name}.{part}"));
            let names = [&*names[0], &*names[1]];
            ConvNorm::new(layout, names, [inputs, outputs], size, stride)
        };
        Block {
            first: conv_norm(["conv1", "bn1"], inputs, 3, stride),
            second: conv_norm(["conv2", "bn2"], outputs, 3, 1),
            shortcut: (inputs != outputs || stride != 1)
                .then(|| conv_norm(["shortcut.conv", "shortcut.bn"], inputs, 1, stride)),
        }
    }

    fn forward(&self, maps: Var<4>, pass: &mut ForwardPass<'_>) -> Var<4> {
        let residual = self.first.forward(maps.clone(), pass).relu();
        let residual = self.second.forward(residual, pass);
        let maps = match &self.shortcut {
            Some(shortcut) => shortcut.forward(maps, pass),
            None => maps,
        };
        (residual + maps).relu()
    }
}

/// Builds the network for samples of shape `[channels, height, width]`. Its parameters are
/// `conv.weight`, `bn.weight`, `bn.bias`, `bn.running_mean`, `bn.running_var`,
/// `stage1.block1.conv1.weight`, ..., `stage2.block1.shortcut.conv.weight`, ..., `fc.weight` and
/// `fc.bias`.
fn build_network(sample: Shape, width: usize, classes: usize) -> Network {
    let mut network = Network::with_initializer(init::resnet);
    network.section("stem", sample, |layout| {
        let stem = ConvNorm::new(layout, ["conv", "bn"], [sample[0], width], 3, 1);
        move |images, pass| stem.forward(images, pass).relu()
    });
    let mut shape = [width, sample[1], sample[2]];
    network.declare_activations(2 * shape.iter().product::<usize>());
    for (stage, factor) in (1..).zip(STAGE_MULTIPLIERS) {
        for (block, stride) in [(1, if factor == 1 { 1 } else { 2 }), (2, 1)] {
            let name = format!("stage{stage}.block{block}");
            let outputs = factor * width;
            network.section(&name, shape, |layout| {
                let block = Block::new(layout, &name, [shape[0], outputs], stride);
                move |maps, pass| block.forward(maps, pass)
            });
            let [_, height, width] = shape;
            shape = [outputs, height.div_ceil(stride), width.div_ceil(stride)];
            network.declare_activations(4 * shape.iter().product::<usize>());
        }
    }
    network.section("fc", shape, |layout| {
        let layer = Linear::new(layout, "fc", shape[0], classes);
        move |maps, pass| unflatten(layer.forward(maps.means(), pass))
    });
    network
}
