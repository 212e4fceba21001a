//! The schedule of a pipeline stage: one forward, one backward (1F1B; Narayanan et al., PipeDream,
//! SOSP 2019). The unit that moves through the pipeline is a logical shard, a fixed slice of the
//! global batch. All shards of a step finish before the next step begins.

use crate::ids::ShardId;
use crate::tree::IndexRange;

/// An operation of a stage on one shard. Messages between two stages arrive in order, and sending
/// does not block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// Receives activations from the previous stage and sends its output to the next. The last
    /// stage has no separate forward pass.
    Forward(ShardId),
    /// Receives a gradient from the next stage and sends the input gradient to the previous stage.
    /// The last stage receives activations instead and runs both passes. The first stage sends its
    /// gradient for tied parameters to the last stage.
    Backward(ShardId),
    /// Receives the first stage's gradient for tied parameters and adds it to the last stage's
    /// gradient.
    AddTiedGradient(ShardId),
}

/// Returns the number of forward passes by which a stage runs ahead of its next backward pass.
pub(super) fn num_ahead(stage: usize, depth: usize, lookahead: u32) -> u32 {
    u32::try_from(depth - 1 - stage)
        .map_or(u32::MAX, |num_later| num_later.saturating_mul(lookahead))
}

/// Returns the schedule of one stage in a pipeline of `depth` stages. Each stage runs `lookahead`
/// shards ahead of the next.
#[must_use]
pub fn order(
    stage: usize,
    depth: usize,
    shards: IndexRange,
    lookahead: u32,
    is_tied: bool,
) -> Vec<Op> {
    let interleave = |first: fn(ShardId) -> Op, second: fn(ShardId) -> Op, num_ahead: u32| {
        let mut leading = shards.shards().map(ShardId).map(first);
        let mut ops: Vec<Op> = leading.by_ref().take(num_ahead as usize).collect();
        for shard in shards.shards().map(ShardId) {
            ops.extend(leading.next());
            ops.push(second(shard));
        }
        ops
    };
    if stage + 1 < depth {
        interleave(
            Op::Forward,
            Op::Backward,
            num_ahead(stage, depth, lookahead),
        )
    } else if is_tied && depth > 1 {
        // The first stage sends a shard's tied gradient before its next activations. Receive them
        // in the same order.
        interleave(
            Op::Backward,
            Op::AddTiedGradient,
            num_ahead(0, depth, lookahead),
        )
    } else {
        shards.shards().map(ShardId).map(Op::Backward).collect()
    }
}
