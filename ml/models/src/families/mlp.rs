//! The `mlp` family: a multilayer perceptron with ReLU and dropout after each hidden layer.

use muster_trainer::Learner;
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;

use crate::classifier::ClassifierLearner;
use crate::dropout::DROPOUT;
use crate::family::{self, ComputeOptions, ConfigError, InputKind, ModelSize, SampleShape};
use crate::limits::{MAX_LAYERS, MAX_WIDTH};
use crate::network::{Linear, Network, flatten, unflatten};

/// The `mlp` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

const OPTIONS: [Key; 2] = [
    Key::integers("hidden", MAX_LAYERS, MAX_WIDTH, "[64]")
        .default_to_example()
        .about("Width of each hidden layer."),
    DROPOUT,
];

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "mlp"
    }

    fn options(&self) -> &'static [Key] {
        &OPTIONS
    }

    fn takes(&self) -> InputKind {
        InputKind::Rows
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        if !matches!(samples.shape[..], [_] | [_, _, _]) {
            let shape = &samples.shape;
            let message = format!(
                "shape = {shape:?} is neither [features] nor [channels, height, width]; use \
                 one of these forms, e.g. shape = [64]"
            );
            return Err(ConfigError::new("data.shape", message));
        }
        let mut size = ModelSize::new(samples);
        let mut inputs = samples.num_features() as u64;
        let outputs = hidden_sizes(options)?
            .into_iter()
            .chain([samples.num_classes]);
        for outputs in outputs.map(|size| size as u64) {
            size = size.with_linear(inputs, outputs);
            inputs = outputs;
        }
        Ok(size)
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let network = build_network(samples, &hidden_sizes(options)?);
        ClassifierLearner::boxed(network, options, samples, compute)
    }
}

fn hidden_sizes(options: &Table) -> Result<Vec<usize>, TableError> {
    let hidden = options.list("model.hidden")?;
    Ok(hidden.into_iter().map(|size| size as usize).collect())
}

/// Builds the network. Its parameters are `fc1.weight`, `fc1.bias`, `fc2.weight`, and so on.
fn build_network(samples: &SampleShape, hidden: &[usize]) -> Network {
    let mut network = Network::new();
    let mut inputs = samples.num_features();
    for (number, &outputs) in (1..).zip(hidden) {
        let name = format!("fc{number}");
        network.section(&name, [inputs, 1, 1], |layout| {
            let layer = Linear::new(layout, &name, inputs, outputs);
            let site = format!("dropout{number}");
            move |activations, pass| {
                let hidden = layer.forward(flatten(activations), pass).relu();
                unflatten(pass.dropout.apply(&site, hidden))
            }
        });
        network.declare_activations(2 * outputs);
        inputs = outputs;
    }
    let name = format!("fc{}", hidden.len() + 1);
    network.output(&name, inputs, samples.num_classes);
    network
}
