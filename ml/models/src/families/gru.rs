//! The `gru` family: a single layer of gated recurrent units (Cho et al. 2014), as in
//! `torch.nn.GRU`.

use muster_tensor::Var;
use muster_trainer::Objective;

use crate::recurrent::Cell;
use crate::test_case::TestCase;

/// The `gru` entry in `FAMILIES`.
pub(crate) const FAMILY: Cell = Cell {
    name: "gru",
    num_gates: 3,
    update,
    test_cases: &[TestCase::new(
        "gru regression",
        &["hidden=5"],
        &[4, 3],
        Objective::Regression,
    )],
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
