//! The parts that the recurrent families share: reading a sample as a sequence, and a network with
//! one recurrent layer and an output layer applied to the final hidden state.
//!
//! A sample of shape `[steps, features]` is used as is. A `[steps]` sample supplies one value per
//! time step, and a `[channels, height, width]` image supplies one row per time step.

use muster_tensor::{Tensor, Var};
use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Learner, Objective, keys};

use crate::family::{
    ComputeOptions, ConfigError, Family, InputKind, ModelSize, PytorchMapping, SUPERVISED,
    SampleShape,
};
use crate::learner::NetworkLearner;
use crate::network::{Linear, Network, unflatten};
use crate::shared_keys::{DROPOUT, HIDDEN_STATE};
use crate::test_case::TestCase;

/// The options of a family that is built from a [`Cell`].
const OPTIONS: [Key; 2] = [HIDDEN_STATE.key, DROPOUT.key];

/// Gradients through time can explode, so they are clipped (Pascanu et al. 2013).
const JOB_DEFAULTS: &[(&str, &str)] = &[(keys::train::CLIP_NORM.path(), "1.0")];

/// Returns the number of time steps in a sample, and the number of features per step.
pub(crate) fn sequence_shape(samples: &SampleShape) -> [usize; 2] {
    match samples.shape[..] {
        [channels, height, width] => [height, channels * width],
        [steps, features] => [steps, features],
        _ => [samples.num_features(), 1],
    }
}

/// Returns the input of each time step, with shape `[samples, features]`.
pub(crate) fn time_steps(
    samples: Tensor<4>,
    shape: &SampleShape,
) -> impl Iterator<Item = Var<2>> + use<> {
    let [num_samples, ..] = samples.dims();
    let [steps, features] = sequence_shape(shape);
    let sequences = match shape.shape[..] {
        [channels, height, width] => {
            let images = samples.reshape([num_samples, channels, height, width]);
            images
                .swap_dims(1, 2)
                .reshape([num_samples, steps, features])
        }
        _ => samples.reshape([num_samples, steps, features]),
    };
    (0..steps).map(move |step| {
        let input = sequences.clone().slice_dim(1, step..step + 1);
        input.reshape([num_samples, features]).into()
    })
}

/// A recurrent cell whose only state is its output. Its parameters are the linear layers `input`
/// and `recurrent`, each with `num_gates * hidden` outputs in PyTorch's order.
#[derive(Debug)]
pub(crate) struct Cell {
    /// The name of the family, and of the module in a PyTorch `state_dict`.
    pub(crate) name: &'static str,
    pub(crate) num_gates: usize,
    /// Computes the next state from the outputs of `input` and `recurrent`, and the current state.
    pub(crate) update: fn(Var<2>, Var<2>, Var<2>) -> Var<2>,
    pub(crate) test_cases: &'static [TestCase],
}

impl Family for Cell {
    fn name(&self) -> &'static str {
        self.name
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

    fn scales_inputs_by_default(&self) -> bool {
        true
    }

    fn job_defaults(&self) -> &'static [(&'static str, &'static str)] {
        JOB_DEFAULTS
    }

    fn test_cases(&self) -> &'static [TestCase] {
        self.test_cases
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let [steps, features] = sequence_shape(samples).map(|size| size as u64);
        let hidden = options.value(HIDDEN_STATE)? as u64;
        let gates = self.num_gates as u64 * hidden;
        let size = ModelSize::new(samples).with_linear(features, gates);
        // The backward pass needs the gates of every time step.
        let size = size.with_linear(hidden, gates).with_layer(0, steps * gates);
        Ok(size.with_linear(hidden, samples.num_classes as u64))
    }

    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        let name = match entry.name.split_once('.') {
            Some(("input", part)) => format!("{}.{part}_ih_l0", self.name),
            Some(("recurrent", part)) => format!("{}.{part}_hh_l0", self.name),
            _ => entry.name.clone(),
        };
        PytorchMapping::named(name, entry)
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let hidden = options.value(HIDDEN_STATE)?;
        let [steps, features] = sequence_shape(samples);
        let gates = self.num_gates * hidden;
        let mut network = Network::new();
        network.section("recurrence", [samples.num_features(), 1, 1], |layout| {
            let input = Linear::new(layout, "input", features, gates);
            let recurrent = Linear::new(layout, "recurrent", hidden, gates);
            let shape = samples.clone();
            let update = self.update;
            move |samples, pass| {
                let zeros = Tensor::zeros([samples.dims()[0], hidden], &samples.device());
                let mut state = Var::from(zeros);
                for step in time_steps(samples.value(), &shape) {
                    let from_input = input.forward(step, pass);
                    let from_state = recurrent.forward(state.clone(), pass);
                    state = update(from_input, from_state, state);
                }
                unflatten(pass.dropout.apply("dropout1", state))
            }
        });
        network.declare_activations(4 * gates * steps);
        network.output("fc", hidden, samples.num_classes);
        NetworkLearner::boxed(network, options, samples, compute)
    }
}
