//! The `mlp` family: a multilayer perceptron with ReLU and dropout after each hidden layer.

use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Learner, Objective};

use crate::dropout::DROPOUT;
use crate::family::{
    self, ComputeOptions, ConfigError, InputKind, ModelSize, SUPERVISED, SampleShape, widths,
};
use crate::learner::NetworkLearner;
use crate::limits::{MAX_LAYERS, MAX_WIDTH};
use crate::network::{Linear, Network, flatten, unflatten};
use crate::test_case::TestCase;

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

    fn objectives(&self) -> &'static [Objective] {
        SUPERVISED
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const {
            &[TestCase::new(
                "mlp regression",
                &["hidden=[9, 7]", "dropout=0.25"],
                &[6],
                Objective::Regression,
            )]
        }
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let widths = [widths(options)?, vec![samples.num_classes]].concat();
        Ok(ModelSize::new(samples).with_linears(samples.num_features(), &widths))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let network = build_network(samples, &widths(options)?);
        NetworkLearner::boxed(network, options, samples, compute)
    }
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
