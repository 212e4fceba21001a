//! The record of a forward pass on the host: for each result a step from its gradient to those of its inputs.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use crate::array::Array;

/// Gives the gradients of an operation's inputs, from that of its result.
type Step = Box<dyn FnOnce(Array, &mut Gradients) + Send>;

enum Entry {
    Step(Step),
    /// Its gradient is wanted; perhaps at once, under this name.
    Leaf(Option<usize>),
}

/// The operations of a pass in their order.
#[derive(Clone, Default)]
pub(crate) struct Tape(Arc<Mutex<Vec<Entry>>>);

impl fmt::Debug for Tape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tape")
    }
}

/// A result on a tape.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    tape: Tape,
    number: usize,
}

/// The gradients of a tape's results, as far as they are known, by their numbers.
#[derive(Debug)]
pub(crate) struct Gradients(Vec<Option<Array>>);

impl Tape {
    fn push(&self, step: Entry) -> Node {
        let mut steps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        steps.push(step);
        Node {
            tape: self.clone(),
            number: steps.len() - 1,
        }
    }

    pub(crate) fn leaf(&self, name: Option<usize>) -> Node {
        self.push(Entry::Leaf(name))
    }
}

impl Node {
    /// Records an operation that has this as an input.
    pub(crate) fn then(&self, step: impl FnOnce(Array, &mut Gradients) + Send + 'static) -> Node {
        self.tape.push(Entry::Step(Box::new(step)))
    }

    /// The gradients of all leaves, from that of this result. The tape is empty after it.
    pub(crate) fn backward(
        &self,
        gradient: Array,
        mut tell: impl FnMut(usize, &Array),
    ) -> Gradients {
        let mut steps = self.tape.0.lock().unwrap_or_else(PoisonError::into_inner);
        let steps = std::mem::take(&mut *steps);
        let mut gradients = Gradients(steps.iter().map(|_| None).collect());
        gradients.add(self, gradient);
        for (number, step) in steps.into_iter().enumerate().rev() {
            let Some(gradient) = gradients.0[number].take() else {
                continue;
            };
            match step {
                Entry::Step(step) => step(gradient, &mut gradients),
                // All that uses a leaf was recorded behind it.
                Entry::Leaf(name) => {
                    if let Some(name) = name {
                        tell(name, &gradient);
                    }
                    gradients.0[number] = Some(gradient);
                }
            }
        }
        gradients
    }
}

impl Gradients {
    /// Adds a part of a result's gradient.
    pub(crate) fn add(&mut self, node: &Node, part: Array) {
        let gradient = &mut self.0[node.number];
        *gradient = Some(match gradient.take() {
            None => part,
            Some(gradient) => part.plus(gradient),
        });
    }

    pub(crate) fn take(&mut self, node: &Node) -> Option<Array> {
        self.0[node.number].take()
    }
}
