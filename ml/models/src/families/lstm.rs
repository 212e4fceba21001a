//! The `lstm` family: a single long short-term memory layer (Hochreiter and Schmidhuber 1997, with
//! the forget gates of Gers et al. 2000), and an output layer applied to the final hidden state.

use muster_tensor::{Tensor, Var};
use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Layout, Learner, Objective};

use crate::family::{
    self, ComputeOptions, ConfigError, InputKind, ModelSize, PytorchMapping, SUPERVISED,
    SampleShape,
};
use crate::init;
use crate::learner::NetworkLearner;
use crate::network::{ForwardPass, Linear, Network, unflatten};
use crate::recurrent::{sequence_shape, time_steps};
use crate::shared_keys::{DROPOUT, HIDDEN_STATE};
use crate::test_case::TestCase;

/// The `lstm` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

const OPTIONS: [Key; 2] = [
    HIDDEN_STATE.key.about("Size of the LSTM's hidden state."),
    DROPOUT.key,
];

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "lstm"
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

    fn is_recurrent(&self) -> bool {
        true
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const {
            &[TestCase::new(
                "lstm regression",
                &["hidden=5"],
                &[4, 3],
                Objective::Regression,
            )]
        }
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let [_, features] = sequence_shape(samples).map(|size| size as u64);
        let hidden = options.value(HIDDEN_STATE)? as u64;
        let size = ModelSize::new(samples).with_linear(features, 4 * hidden);
        let size = size.with_layer(4 * hidden * hidden, 4 * hidden);
        Ok(size.with_linear(hidden, samples.num_classes as u64))
    }

    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        let (name, added_tensor) = match entry.name.as_str() {
            "input.weight" => ("lstm.weight_ih_l0", None),
            "input.bias" => ("lstm.bias_ih_l0", Some("lstm.bias_hh_l0")),
            "recurrent.weight" => ("lstm.weight_hh_l0", None),
            name => (name, None),
        };
        PytorchMapping {
            added_tensor,
            ..PytorchMapping::named(name.to_owned(), entry)
        }
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let hidden = options.value(HIDDEN_STATE)?;
        let mut network = Network::with_initializer(init::lstm);
        network.section("recurrence", [samples.num_features(), 1, 1], |layout| {
            let lstm = Lstm::new(layout, samples, hidden);
            move |samples, pass| unflatten(lstm.forward(samples.value(), pass))
        });
        network.declare_activations(8 * hidden * sequence_shape(samples)[0]);
        network.output("fc", hidden, samples.num_classes);
        NetworkLearner::boxed(network, options, samples, compute)
    }
}

/// The LSTM layer. Its parameters are `input.weight` `[features, 4 * hidden]`, `input.bias` and
/// `recurrent.weight` `[hidden, 4 * hidden]`, followed in the layout by `fc.weight` and `fc.bias`.
/// The columns hold the input, forget, candidate and output gates, in PyTorch's order.
#[derive(Debug)]
struct Lstm {
    input: Linear,
    recurrent: Linear,
    hidden: usize,
    sample: SampleShape,
}

impl Lstm {
    fn new(layout: &mut Layout, samples: &SampleShape, hidden: usize) -> Lstm {
        let [_, features] = sequence_shape(samples);
        Lstm {
            input: Linear::new(layout, "input", features, 4 * hidden),
            recurrent: Linear::without_bias(layout, "recurrent", hidden, 4 * hidden),
            hidden,
            sample: samples.clone(),
        }
    }

    /// Returns the hidden state after the last time step.
    fn forward(&self, samples: Tensor<4>, pass: &ForwardPass<'_>) -> Var<2> {
        let [num_samples, ..] = samples.dims();
        let hidden = self.hidden;
        let zeros = Tensor::zeros([num_samples, hidden], &samples.device());
        let mut state = Var::from(zeros);
        let mut cell = state.clone();
        for input in time_steps(samples, &self.sample) {
            let gates = self.input.forward(input, pass) + self.recurrent.forward(state, pass);
            let gate = |index: usize| {
                gates
                    .clone()
                    .slice_dim(1, index * hidden..(index + 1) * hidden)
            };
            let [input, forget, output] = [0, 1, 3].map(|index| gate(index).sigmoid());
            cell = forget * cell + input * gate(2).tanh();
            state = output * cell.clone().tanh();
        }
        pass.dropout.apply("dropout1", state)
    }
}

#[cfg(test)]
mod tests;
