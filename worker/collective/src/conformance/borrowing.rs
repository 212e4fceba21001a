//! Tests of reductions that read one partial sum from the caller's memory.

use super::*;
use crate::values::Values;

/// Values whose channel disconnects when they are dropped.
struct Tracked {
    values: Vec<f32>,
    _alive: mpsc::Sender<()>,
}

impl AsRef<[f32]> for Tracked {
    fn as_ref(&self) -> &[f32] {
        &self.values
    }
}

pub(super) fn borrowed_shard_is_summed_and_then_released(driver: Driver) {
    const LEN: usize = 300_001;
    // One rank holds a single shard, and the other a shard and the sum of two more.
    let holdings = [vec![(0, 1)], vec![(1, 2), (2, 4)]];
    let expected = tree_sum(IndexRange::new(0, 4), LEN);
    on_ranks(driver(2, Generation(1)), |mut group| {
        let rank = group.membership().rank.0;
        let mut accumulator = Accumulator::new(4, LEN, group.pool());
        push(&mut accumulator, (1..2).filter(|_| rank == 1));
        let to_ranges =
            |ranges: &Vec<_>| ranges.iter().map(|&(a, b)| IndexRange::new(a, b)).collect();
        let operation = Operation {
            holdings: holdings.iter().map(to_ranges).collect(),
            local_sums: accumulator.subtrees(),
            ..operation(&group, 0, 4, LEN)
        };
        let (_alive, released) = mpsc::channel();
        let node = [IndexRange::new(0, 1), IndexRange::new(2, 4)][rank as usize];
        let values = tree_sum(node, LEN);
        let values = Values::borrowed(Tracked { values, _alive });
        let reduced = group.all_reduce_borrowing(operation, node, values, TIMEOUT);
        assert_reduced(&group, 0, &reduced.expect("all ranks take part"), &expected);
        let outcome = released.recv_timeout(TIMEOUT);
        assert_eq!(outcome, Err(mpsc::RecvTimeoutError::Disconnected));
    });
}
