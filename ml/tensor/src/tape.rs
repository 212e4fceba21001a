//! The tape for reverse-mode automatic differentiation on the host. For each result of the forward
//! pass, it stores a backward function that propagates the result's gradient to the inputs.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use crate::array::Array;

/// Accumulates the gradients of an operation's inputs, given the gradient of its output.
type BackwardFn = Box<dyn FnOnce(Array, &mut Gradients) + Send>;

enum Entry {
    Backward(BackwardFn),
    /// A parameter that requires a gradient. If it has a name, its gradient is reported as soon as
    /// it is complete.
    Leaf(Option<usize>),
}

/// The operations of one forward pass, in execution order.
#[derive(Clone, Default)]
pub(crate) struct Tape(Arc<Mutex<Vec<Entry>>>);

impl fmt::Debug for Tape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tape")
    }
}

/// A handle to a result on a tape.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    tape: Tape,
    index: usize,
}

/// The gradients accumulated so far, indexed by node.
#[derive(Debug)]
pub(crate) struct Gradients(Vec<Option<Array>>);

impl Tape {
    fn push(&self, entry: Entry) -> Node {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.push(entry);
        Node {
            tape: self.clone(),
            index: entries.len() - 1,
        }
    }

    pub(crate) fn leaf(&self, name: Option<usize>) -> Node {
        self.push(Entry::Leaf(name))
    }
}

impl Node {
    /// Records an operation that has this node as an input.
    pub(crate) fn record_use(
        &self,
        backward: impl FnOnce(Array, &mut Gradients) + Send + 'static,
    ) -> Node {
        self.tape.push(Entry::Backward(Box::new(backward)))
    }

    /// Backpropagates `gradient` from this node and returns the gradients of all leaves. Empties
    /// the tape.
    pub(crate) fn backward(
        &self,
        gradient: Array,
        mut on_gradient: impl FnMut(usize, &Array),
    ) -> Gradients {
        let mut entries = self.tape.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entries = std::mem::take(&mut *entries);
        let mut gradients = Gradients(entries.iter().map(|_| None).collect());
        gradients.add(self, gradient);
        for (index, entry) in entries.into_iter().enumerate().rev() {
            let Some(gradient) = gradients.0[index].take() else {
                continue;
            };
            match entry {
                Entry::Backward(backward) => backward(gradient, &mut gradients),
                // Every use of a leaf comes later on the tape, so its gradient is complete here.
                Entry::Leaf(name) => {
                    if let Some(name) = name {
                        on_gradient(name, &gradient);
                    }
                    gradients.0[index] = Some(gradient);
                }
            }
        }
        gradients
    }
}

impl Gradients {
    /// Adds `part` to the gradient of `node`.
    pub(crate) fn add(&mut self, node: &Node, part: Array) {
        let gradient = &mut self.0[node.index];
        *gradient = Some(match gradient.take() {
            None => part,
            Some(gradient) => part.add(gradient),
        });
    }

    pub(crate) fn take(&mut self, node: &Node) -> Option<Array> {
        self.0[node.index].take()
    }
}
