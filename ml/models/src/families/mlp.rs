//! The `mlp` family: a multilayer perceptron with ReLU and dropout after each hidden layer. It
//! embeds the features that hold ids.

use muster_trainer::data::IdFeature;
use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Layout, Learner, Objective};

use crate::embedding::{self, Embeddings};
use crate::family::{
    self, ComputeOptions, ConfigError, InputKind, ModelSize, PytorchMapping, SUPERVISED,
    SampleShape,
};
use crate::init;
use crate::learner::NetworkLearner;
use crate::network::{Linear, Network, flatten, unflatten};
use crate::shared_keys::{DROPOUT, HIDDEN, widths};
use crate::test_case::TestCase;

/// The `mlp` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

const OPTIONS: [Key; 2] = [HIDDEN.key, DROPOUT.key];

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

    fn has_embeddings(&self) -> bool {
        true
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
        let ids = embedding::features(options);
        let inputs = embedding::num_outputs(&ids, samples);
        Ok(embedding::size(&ids, samples).with_linears(inputs, &widths))
    }

    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        let mut mapping = PytorchMapping::named(entry.name.clone(), entry);
        mapping.is_transposed &= !embedding::is_table(&entry.name);
        mapping
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let hidden = widths(options)?;
        let network = match &embedding::features(options)[..] {
            [] => build_network(samples, &hidden),
            ids => build_with_embeddings(samples, &hidden, ids, Objective::from_table(options)?),
        };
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

/// Builds the same layers after embeddings. They form one section, because the training of the
/// embeddings depends on the errors of the outputs.
fn build_with_embeddings(
    samples: &SampleShape,
    hidden: &[usize],
    ids: &[IdFeature],
    objective: Objective,
) -> Network {
    let num_inputs = embedding::num_outputs(ids, samples);
    let widths = [&[num_inputs], hidden, &[samples.num_classes]].concat();
    let num_targets = (objective == Objective::Regression).then_some(samples.num_classes);
    let mut network = Network::with_initializer(initialize);
    network.section("mlp", [samples.num_features(), 1, 1], |layout| {
        let embeddings = Embeddings::new(layout, ids, num_targets);
        let layers: Vec<Linear> = (1..)
            .zip(widths.windows(2))
            .map(|(number, pair)| Linear::new(layout, &format!("fc{number}"), pair[0], pair[1]))
            .collect();
        move |samples, pass| {
            let mut activations = embeddings.forward(&flatten(samples).value(), pass);
            for (number, layer) in (1..).zip(&layers) {
                activations = layer.forward(activations, pass);
                if number < layers.len() {
                    let site = format!("dropout{number}");
                    activations = pass.dropout.apply(&site, activations.relu());
                }
            }
            embeddings.observe(activations.value(), pass);
            unflatten(activations)
        }
    });
    network.declare_activations(2 * widths.iter().sum::<usize>());
    network
}

fn initialize(layout: &Layout, entry: &Entry, seed: u64, values: &mut [f32]) {
    if embedding::is_table(&entry.name) {
        values.fill(0.0);
    } else {
        init::kaiming_uniform(layout, entry, seed, values);
    }
}
