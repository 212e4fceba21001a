//! The [`StepMode`] of a world: how its ranks compute, sum and apply gradients.

/// The way in which a rank runs the steps of a world. Each mode has a module with its `compute_`,
/// `reduce_` and `finish_` functions, which `step` calls in turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepMode {
    /// Every rank has all parameters, and the ranks all-reduce the whole gradient. The optimizer
    /// state may be sharded.
    Replicated,
    /// Each rank has some of the parameters, and receives only their gradient sums.
    Partitioned,
    /// Programs keep the state on their devices, and all-reduce among themselves. The optimizer
    /// state may be sharded. Unless it is, programs that cannot connect to each other fall back to
    /// [`Self::Replicated`] for good.
    Resident,
}
