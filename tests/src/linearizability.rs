//! A linearizability checker: decides whether each operation can have taken effect at one instant
//! between its call and its return (Herlihy and Wing, "Linearizability", 1990). It uses the search
//! of Wing and Gong with Lowe's memoization ("Testing for linearizability", 2017). A [`Model`]
//! defines the correct responses.

use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::Hash;

/// The sequential specification of an object.
pub trait Model {
    /// The object's state between operations.
    type State: Clone + Debug + Eq + Hash;
    /// An operation, with its arguments.
    type Op: Debug;
    /// An operation's result.
    type Response: Debug + PartialEq;

    /// Returns the initial state.
    fn initial_state() -> Self::State;

    /// Returns the state after an operation, and the operation's result.
    fn apply(state: &Self::State, op: &Self::Op) -> (Self::State, Self::Response);

    /// Whether this operation never changes the state.
    fn is_read_only(op: &Self::Op) -> bool;
}

/// One client operation and its result. All clients use the same clock.
#[derive(Clone, Debug)]
pub struct Operation<Op, Response> {
    /// The operation.
    pub op: Op,
    /// The time of the call.
    pub call_time: u64,
    /// The time and value of the response. If `None`, the operation may have taken effect at any
    /// time after the call, or never.
    pub response: Option<(u64, Response)>,
}

/// Checks that these operations have a valid order in which each takes effect between its call and
/// its return.
///
/// # Errors
/// Returns an error with the longest valid order found if no order includes all answered
/// operations.
pub fn linearizable<M: Model>(operations: &[Operation<M::Op, M::Response>]) -> Result<(), String> {
    Search::<M>::new(operations).run()
}

/// An operation that has been placed in the order.
struct LinearizedOp<M: Model> {
    /// The index of its call event.
    event: usize,
    before: M::State,
    /// Whether this operation is a read that matches the current state. Such a read needs no
    /// backtracking, because placing it later allows no additional orders.
    is_forced: bool,
}

struct Search<'a, M: Model> {
    operations: &'a [Operation<M::Op, M::Response>],
    /// Calls and returns in time order. Each entry is the operation's index and a flag that is true
    /// for a return.
    events: Vec<(usize, bool)>,
    /// For each operation, whether it has been placed.
    is_placed: Vec<bool>,
    /// The number of answered operations that have not been placed.
    num_pending: usize,
    state: M::State,
    order: Vec<LinearizedOp<M>>,
    /// The visited search states: the set of placed operations and the resulting model state.
    visited: HashSet<(Vec<bool>, M::State)>,
    longest_order: Vec<usize>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(operations: &'a [Operation<M::Op, M::Response>]) -> Self {
        let mut events = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            // Calls sort before returns with the same timestamp, so such operations count as
            // concurrent.
            events.push((operation.call_time, false, index));
            if let Some((return_time, _)) = &operation.response {
                events.push((*return_time, true, index));
            }
        }
        events.sort_unstable();
        let events = events.into_iter();
        let completed_ops = operations
            .iter()
            .filter(|operation| operation.response.is_some());
        Self {
            operations,
            events: events
                .map(|(_, is_return, index)| (index, is_return))
                .collect(),
            is_placed: vec![false; operations.len()],
            num_pending: completed_ops.count(),
            state: M::initial_state(),
            order: Vec::new(),
            visited: HashSet::new(),
            longest_order: Vec::new(),
        }
    }

    fn run(mut self) -> Result<(), String> {
        let mut cursor = 0;
        while self.num_pending > 0 {
            let Some((index, is_return)) = self.events.get(cursor).copied() else {
                // The search reaches an answered operation's return event before it runs out of
                // events.
                unreachable!("an unplaced answered operation has a later return event");
            };
            if self.is_placed[index] {
                cursor += 1;
            } else if is_return {
                // This operation had to be placed before its return, so an earlier choice was
                // wrong.
                let Some(event) = self.backtrack() else {
                    return Err(self.explain());
                };
                cursor = event + 1;
            } else if self.try_place(cursor) {
                cursor = 0;
            } else {
                cursor += 1;
            }
        }
        Ok(())
    }

    /// Appends the operation with this call event to the order, unless its response contradicts the
    /// model or the resulting search state was already visited.
    fn try_place(&mut self, event: usize) -> bool {
        let (index, _) = self.events[event];
        let operation = &self.operations[index];
        let (after, response) = M::apply(&self.state, &operation.op);
        let observed = operation.response.as_ref().map(|(_, observed)| observed);
        if observed.is_some_and(|observed| *observed != response) {
            return false;
        }
        // An unanswered operation that changes nothing does not need to be placed here.
        if observed.is_none() && after == self.state {
            return false;
        }
        let is_forced = M::is_read_only(&operation.op);
        self.is_placed[index] = true;
        if !is_forced && !self.visited.insert((self.is_placed.clone(), after.clone())) {
            self.is_placed[index] = false;
            return false;
        }
        self.num_pending -= usize::from(observed.is_some());
        self.order.push(LinearizedOp {
            event,
            before: std::mem::replace(&mut self.state, after),
            is_forced,
        });
        if self.order.len() > self.longest_order.len() {
            let order = self.order.iter();
            self.longest_order = order
                .map(|operation| self.events[operation.event].0)
                .collect();
        }
        true
    }

    /// Backtracks over the last choice, and returns its call event so that the search can resume
    /// after it. Returns `None` if no choice is left.
    fn backtrack(&mut self) -> Option<usize> {
        loop {
            let last = self.order.pop()?;
            let (index, _) = self.events[last.event];
            self.is_placed[index] = false;
            self.num_pending += usize::from(self.operations[index].response.is_some());
            self.state = last.before;
            if !last.is_forced {
                return Some(last.event);
            }
        }
    }

    fn explain(&self) -> String {
        let mut state = M::initial_state();
        let mut lines = vec!["longest valid order:".to_owned()];
        for index in &self.longest_order {
            let operation = &self.operations[*index];
            state = M::apply(&state, &operation.op).0;
            lines.push(format!("  {operation:?}\n    -> {state:?}"));
        }
        lines.push("could not be placed after it:".to_owned());
        let others = self.operations.iter().enumerate();
        let others = others.filter(|(index, _)| !self.longest_order.contains(index));
        lines.extend(others.map(|(_, operation)| format!("  {operation:?}")));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A number that can be set, added to and read.
    struct Counter;

    #[derive(Clone, Copy, Debug)]
    enum Op {
        Add(u64),
        Set(u64),
        Read,
    }

    impl Model for Counter {
        type State = u64;
        type Op = Op;
        type Response = u64;

        fn initial_state() -> u64 {
            0
        }

        fn apply(state: &u64, op: &Op) -> (u64, u64) {
            match op {
                Op::Add(num) => (state + num, 0),
                Op::Set(num) => (*num, 0),
                Op::Read => (*state, *state),
            }
        }

        fn is_read_only(op: &Op) -> bool {
            matches!(op, Op::Read)
        }
    }

    fn completed_op(op: Op, call_time: u64, return_time: u64, response: u64) -> Operation<Op, u64> {
        Operation {
            op,
            call_time,
            response: Some((return_time, response)),
        }
    }

    fn pending_op(op: Op, call_time: u64) -> Operation<Op, u64> {
        Operation {
            op,
            call_time,
            response: None,
        }
    }

    fn is_linearizable(operations: &[Operation<Op, u64>]) -> bool {
        linearizable::<Counter>(operations).is_ok()
    }

    #[test]
    fn sequential_operations_are_linearizable() {
        let operations = [
            completed_op(Op::Read, 0, 1, 0),
            completed_op(Op::Add(5), 2, 3, 0),
            completed_op(Op::Read, 4, 5, 5),
        ];
        assert!(is_linearizable(&operations));
        assert!(is_linearizable(&[]));
    }

    #[test]
    fn stale_read_is_rejected() {
        let operations = [
            completed_op(Op::Add(5), 0, 1, 0),
            completed_op(Op::Read, 2, 3, 0),
        ];
        let error = linearizable::<Counter>(&operations).unwrap_err();
        let (found, left) = error.split_once("could not be placed").unwrap();
        assert!(found.contains("Add(5)") && left.contains("Read"), "{error}");
    }

    #[test]
    fn non_monotonic_reads_are_rejected_though_each_alone_is_valid() {
        let add = completed_op(Op::Add(5), 0, 9, 0);
        let new = completed_op(Op::Read, 1, 2, 5);
        let old = completed_op(Op::Read, 3, 4, 0);
        assert!(is_linearizable(&[add.clone(), new.clone()]));
        assert!(is_linearizable(&[add.clone(), old.clone()]));
        assert!(!is_linearizable(&[add, new, old]));
    }

    #[test]
    fn lost_write_is_rejected() {
        let operations = [
            completed_op(Op::Add(5), 0, 1, 0),
            completed_op(Op::Add(2), 2, 3, 0),
            completed_op(Op::Read, 4, 5, 2),
        ];
        assert!(!is_linearizable(&operations));
    }

    #[test]
    fn write_applied_twice_is_rejected() {
        let operations = [
            completed_op(Op::Add(5), 0, 1, 0),
            completed_op(Op::Read, 2, 3, 10),
        ];
        assert!(!is_linearizable(&operations));
        let with_pending = [pending_op(Op::Add(5), 0), completed_op(Op::Read, 2, 3, 10)];
        assert!(!is_linearizable(&with_pending));
    }

    #[test]
    fn concurrent_operations_may_apply_in_any_order() {
        let first = completed_op(Op::Add(1), 0, 9, 0);
        let second = completed_op(Op::Add(2), 1, 8, 0);
        for observed in [0, 1, 2, 3] {
            let read = completed_op(Op::Read, 2, 7, observed);
            assert!(is_linearizable(&[first.clone(), second.clone(), read]));
        }
        let read = completed_op(Op::Read, 2, 7, 4);
        assert!(!is_linearizable(&[first, second, read]));
    }

    #[test]
    fn redundant_write_may_take_effect_later() {
        let operations = [
            completed_op(Op::Set(5), 0, 1, 0),
            completed_op(Op::Set(5), 2, 9, 0),
            completed_op(Op::Set(7), 3, 4, 0),
            completed_op(Op::Read, 5, 6, 5),
        ];
        assert!(is_linearizable(&operations));
        let [first, _, third, last] = operations;
        assert!(!is_linearizable(&[first, third, last]));
    }

    #[test]
    fn unanswered_operation_may_apply_late_or_never_but_not_before_its_call() {
        let pending = pending_op(Op::Add(5), 2);
        let before = completed_op(Op::Read, 0, 1, 0);
        let late_reads = [
            completed_op(Op::Read, 10, 11, 0),
            completed_op(Op::Read, 12, 13, 5),
        ];
        assert!(is_linearizable(
            &[&[pending.clone(), before], &late_reads[..]].concat()
        ));
        assert!(is_linearizable(&[
            pending.clone(),
            completed_op(Op::Read, 10, 11, 0)
        ]));
        assert!(!is_linearizable(&[
            pending.clone(),
            completed_op(Op::Read, 0, 1, 5)
        ]));
        let reverted = [
            completed_op(Op::Read, 10, 11, 5),
            completed_op(Op::Read, 12, 13, 0),
        ];
        assert!(!is_linearizable(&[&[pending], &reverted[..]].concat()));
    }

    /// Many concurrent unanswered operations have too many orders for an exhaustive search.
    #[test]
    fn many_concurrent_operations_are_checked_quickly() {
        let pending = (0..12).map(|time| pending_op(Op::Add(1), time));
        let reads = (0..40).map(|time| completed_op(Op::Read, 100 + time, 200 + time, 12));
        let mut operations: Vec<_> = pending.chain(reads).collect();
        assert!(is_linearizable(&operations));
        operations.push(completed_op(Op::Read, 300, 301, 13));
        assert!(!is_linearizable(&operations));
    }
}
