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
    type Answer: Debug + PartialEq;

    /// Returns the initial state.
    fn first() -> Self::State;

    /// Returns the state after an operation, and the operation's result.
    fn apply(state: &Self::State, op: &Self::Op) -> (Self::State, Self::Answer);

    /// Whether this operation never changes the state.
    fn is_read_only(op: &Self::Op) -> bool;
}

/// One client operation and its result. All clients use the same clock.
#[derive(Clone, Debug)]
pub struct Operation<Op, Answer> {
    /// The operation.
    pub op: Op,
    /// The time of the call.
    pub called: u64,
    /// The time and value of the response. If `None`, the operation may have taken effect at any
    /// time after the call, or never.
    pub answer: Option<(u64, Answer)>,
}

/// Checks that these operations have a valid order in which each takes effect between its call and
/// its return.
///
/// # Errors
/// Returns an error with the longest valid order found if no order includes all answered
/// operations.
pub fn linearizable<M: Model>(operations: &[Operation<M::Op, M::Answer>]) -> Result<(), String> {
    Search::<M>::new(operations).run()
}

/// An operation that has been placed in the order.
struct Placed<M: Model> {
    /// The index of its call event.
    event: usize,
    before: M::State,
    /// Whether this is a read of the current state. Placing it later would allow no further orders.
    is_certain: bool,
}

struct Search<'a, M: Model> {
    operations: &'a [Operation<M::Op, M::Answer>],
    /// Calls and returns in time order, as the operation's index and whether the event is its
    /// return.
    events: Vec<(usize, bool)>,
    /// For each operation, whether it has been placed.
    done: Vec<bool>,
    /// The number of answered operations that have not been placed.
    num_open: usize,
    state: M::State,
    order: Vec<Placed<M>>,
    /// The visited search states: the set of placed operations and the resulting model state.
    tried: HashSet<(Vec<bool>, M::State)>,
    longest: Vec<usize>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(operations: &'a [Operation<M::Op, M::Answer>]) -> Self {
        let mut events = Vec::new();
        for (number, operation) in operations.iter().enumerate() {
            // Calls sort before returns with the same timestamp, so such operations count as
            // concurrent.
            events.push((operation.called, false, number));
            if let Some((returned, _)) = &operation.answer {
                events.push((*returned, true, number));
            }
        }
        events.sort_unstable();
        let events = events.into_iter();
        let answered = operations.iter().filter(|one| one.answer.is_some());
        Self {
            operations,
            events: events
                .map(|(_, returns, number)| (number, returns))
                .collect(),
            done: vec![false; operations.len()],
            num_open: answered.count(),
            state: M::first(),
            order: Vec::new(),
            tried: HashSet::new(),
            longest: Vec::new(),
        }
    }

    fn run(mut self) -> Result<(), String> {
        let mut at = 0;
        while self.num_open > 0 {
            let Some((number, returns)) = self.events.get(at).copied() else {
                // The search reaches an answered operation's return event before it runs out of
                // events.
                unreachable!("an unplaced answered operation has a later return event");
            };
            if self.done[number] {
                at += 1;
            } else if returns {
                // This operation had to be placed before its return, so an earlier choice was
                // wrong.
                let Some(event) = self.undo() else {
                    return Err(self.explain());
                };
                at = event + 1;
            } else if self.place(at) {
                at = 0;
            } else {
                at += 1;
            }
        }
        Ok(())
    }

    /// Appends the operation with this call event to the order, unless its response contradicts the
    /// model or the resulting search state was already visited.
    fn place(&mut self, event: usize) -> bool {
        let (number, _) = self.events[event];
        let operation = &self.operations[number];
        let (after, answer) = M::apply(&self.state, &operation.op);
        let seen = operation.answer.as_ref().map(|(_, seen)| seen);
        if seen.is_some_and(|seen| *seen != answer) {
            return false;
        }
        // An unanswered operation that changes nothing does not need to be placed here.
        if seen.is_none() && after == self.state {
            return false;
        }
        let is_certain = M::is_read_only(&operation.op);
        self.done[number] = true;
        if !is_certain && !self.tried.insert((self.done.clone(), after.clone())) {
            self.done[number] = false;
            return false;
        }
        self.num_open -= usize::from(seen.is_some());
        self.order.push(Placed {
            event,
            before: std::mem::replace(&mut self.state, after),
            is_certain,
        });
        if self.order.len() > self.longest.len() {
            let order = self.order.iter();
            self.longest = order.map(|one| self.events[one.event].0).collect();
        }
        true
    }

    /// Backtracks over the last choice, and returns its call event so that the search can resume
    /// after it. Returns `None` if no choice is left.
    fn undo(&mut self) -> Option<usize> {
        loop {
            let last = self.order.pop()?;
            let (number, _) = self.events[last.event];
            self.done[number] = false;
            self.num_open += usize::from(self.operations[number].answer.is_some());
            self.state = last.before;
            if !last.is_certain {
                return Some(last.event);
            }
        }
    }

    fn explain(&self) -> String {
        let mut state = M::first();
        let mut lines = vec!["longest valid order:".to_owned()];
        for number in &self.longest {
            let one = &self.operations[*number];
            state = M::apply(&state, &one.op).0;
            lines.push(format!("  {one:?}\n    -> {state:?}"));
        }
        lines.push("could not be placed after it:".to_owned());
        let others = self.operations.iter().enumerate();
        let others = others.filter(|(number, _)| !self.longest.contains(number));
        lines.extend(others.map(|(_, one)| format!("  {one:?}")));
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
        type Answer = u64;

        fn first() -> u64 {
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

    fn answered(op: Op, called: u64, returned: u64, answer: u64) -> Operation<Op, u64> {
        Operation {
            op,
            called,
            answer: Some((returned, answer)),
        }
    }

    fn unanswered(op: Op, called: u64) -> Operation<Op, u64> {
        Operation {
            op,
            called,
            answer: None,
        }
    }

    fn is_linearizable(operations: &[Operation<Op, u64>]) -> bool {
        linearizable::<Counter>(operations).is_ok()
    }

    #[test]
    fn sequential_operations_are_linearizable() {
        let operations = [
            answered(Op::Read, 0, 1, 0),
            answered(Op::Add(5), 2, 3, 0),
            answered(Op::Read, 4, 5, 5),
        ];
        assert!(is_linearizable(&operations));
        assert!(is_linearizable(&[]));
    }

    #[test]
    fn stale_read_is_rejected() {
        let operations = [answered(Op::Add(5), 0, 1, 0), answered(Op::Read, 2, 3, 0)];
        let error = linearizable::<Counter>(&operations).unwrap_err();
        let (found, left) = error.split_once("could not be placed").unwrap();
        assert!(found.contains("Add(5)") && left.contains("Read"), "{error}");
    }

    #[test]
    fn non_monotonic_reads_are_rejected_though_each_alone_is_valid() {
        let add = answered(Op::Add(5), 0, 9, 0);
        let new = answered(Op::Read, 1, 2, 5);
        let old = answered(Op::Read, 3, 4, 0);
        assert!(is_linearizable(&[add.clone(), new.clone()]));
        assert!(is_linearizable(&[add.clone(), old.clone()]));
        assert!(!is_linearizable(&[add, new, old]));
    }

    #[test]
    fn lost_write_is_rejected() {
        let operations = [
            answered(Op::Add(5), 0, 1, 0),
            answered(Op::Add(2), 2, 3, 0),
            answered(Op::Read, 4, 5, 2),
        ];
        assert!(!is_linearizable(&operations));
    }

    #[test]
    fn write_applied_twice_is_rejected() {
        let operations = [answered(Op::Add(5), 0, 1, 0), answered(Op::Read, 2, 3, 10)];
        assert!(!is_linearizable(&operations));
        let unsure = [unanswered(Op::Add(5), 0), answered(Op::Read, 2, 3, 10)];
        assert!(!is_linearizable(&unsure));
    }

    #[test]
    fn concurrent_operations_may_apply_in_any_order() {
        let first = answered(Op::Add(1), 0, 9, 0);
        let second = answered(Op::Add(2), 1, 8, 0);
        for seen in [0, 1, 2, 3] {
            let read = answered(Op::Read, 2, 7, seen);
            assert!(is_linearizable(&[first.clone(), second.clone(), read]));
        }
        let read = answered(Op::Read, 2, 7, 4);
        assert!(!is_linearizable(&[first, second, read]));
    }

    #[test]
    fn redundant_write_may_take_effect_later() {
        let operations = [
            answered(Op::Set(5), 0, 1, 0),
            answered(Op::Set(5), 2, 9, 0),
            answered(Op::Set(7), 3, 4, 0),
            answered(Op::Read, 5, 6, 5),
        ];
        assert!(is_linearizable(&operations));
        let [first, _, third, last] = operations;
        assert!(!is_linearizable(&[first, third, last]));
    }

    #[test]
    fn unanswered_operation_may_apply_late_or_never_but_not_before_its_call() {
        let lost = unanswered(Op::Add(5), 2);
        let before = answered(Op::Read, 0, 1, 0);
        let much_later = [answered(Op::Read, 10, 11, 0), answered(Op::Read, 12, 13, 5)];
        assert!(is_linearizable(
            &[&[lost.clone(), before], &much_later[..]].concat()
        ));
        assert!(is_linearizable(&[
            lost.clone(),
            answered(Op::Read, 10, 11, 0)
        ]));
        assert!(!is_linearizable(&[
            lost.clone(),
            answered(Op::Read, 0, 1, 5)
        ]));
        let taken_back = [answered(Op::Read, 10, 11, 5), answered(Op::Read, 12, 13, 0)];
        assert!(!is_linearizable(&[&[lost], &taken_back[..]].concat()));
    }

    /// Many concurrent unanswered operations have too many orders for an exhaustive search.
    #[test]
    fn many_concurrent_operations_are_checked_quickly() {
        let lost = (0..12).map(|at| unanswered(Op::Add(1), at));
        let reads = (0..40).map(|at| answered(Op::Read, 100 + at, 200 + at, 12));
        let mut operations: Vec<_> = lost.chain(reads).collect();
        assert!(is_linearizable(&operations));
        operations.push(answered(Op::Read, 300, 301, 13));
        assert!(!is_linearizable(&operations));
    }
}
