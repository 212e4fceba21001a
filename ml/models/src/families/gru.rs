//! The `gru` family: a single layer of gated recurrent units (Cho et al. 2014), as in
//! `torch.nn.GRU`.

use muster_tensor::Var;
use muster_trainer::job::{Key, Table};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Learner, Objective};

use crate::family::{
    self, ComputeOptions, ConfigError, InputKind, ModelSize, PytorchMapping, SUPERVISED,
    SampleShape,
};
use crate::recurrent::{Cell, JOB_DEFAULTS, OPTIONS};
use crate::test_case::TestCase;

/// The `gru` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

const CELL: Cell = Cell {
    name: "gru",
    num_gates: 3,
    update,
};

/// Applies the reset, update and candidate gates, whose columns are in this order.
fn update(from_input: Var<2>, from_state: Var<2>, state: Var<2>) -> Var<2> {
    let [_, hidden] = state.dims();
    let gates = |all: Var<2>| {
        [0, 1, 2].map(|gate| all.clone().slice_dim(1, gate * hidden..(gate + 1) * hidden))
    };
    let [input_reset, input_update, input_candidate] = gates(from_input);
    let [state_reset, state_update, state_candidate] = gates(from_state);
    let reset = (input_reset + state_reset).sigmoid();
    let update = (input_update + state_update).sigmoid();
    let candidate = (input_candidate + reset * state_candidate).tanh();
    candidate.clone() + update * (state - candidate)
}

impl family::Family for Family {
    fn name(&self) -> &'static str {
        CELL.name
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
        const {
            &[TestCase::new(
                "gru regression",
                &["hidden=5"],
                &[4, 3],
                Objective::Regression,
            )]
        }
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        CELL.size(options, samples)
    }

    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        CELL.in_pytorch(entry)
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        CELL.build(options, samples, compute)
    }
}
