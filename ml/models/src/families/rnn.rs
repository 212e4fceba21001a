//! The `rnn` family: a single Elman (1990) recurrent layer with tanh, as in `torch.nn.RNN`.

use muster_tensor::Var;
use muster_trainer::Objective;

use crate::recurrent::Cell;
use crate::test_case::TestCase;

/// The `rnn` entry in `FAMILIES`.
pub(crate) const FAMILY: Cell = Cell {
    name: "rnn",
    num_gates: 1,
    update,
    test_cases: &[TestCase::new(
        "rnn classification",
        &["hidden=5", "dropout=0.2"],
        &[4, 3],
        Objective::Classification,
    )],
};

fn update(from_input: Var<2>, from_state: Var<2>, _state: Var<2>) -> Var<2> {
    (from_input + from_state).tanh()
}
