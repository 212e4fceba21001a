//! The `rnn` family: a single Elman (1990) recurrent layer with tanh, as in `torch.nn.RNN`.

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

/// The `rnn` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

const CELL: Cell = Cell {
    name: "rnn",
    num_gates: 1,
    update,
};

fn update(from_input: Var<2>, from_state: Var<2>, _state: Var<2>) -> Var<2> {
    (from_input + from_state).tanh()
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
                "rnn classification",
                &["hidden=5", "dropout=0.2"],
                &[4, 3],
                Objective::Classification,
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
