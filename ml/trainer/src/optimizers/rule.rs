//! The interface that every optimizer implements: its update [`Rule`] and its job file entry ([`Listed`]).

use std::fmt;
use std::sync::Arc;

use muster_cluster::job::key::{Decides, Key};
use muster_cluster::job::{Table, TableError};

#[cfg(feature = "cube")]
use crate::device::{Groups, Scale};

/// An optimizer as a job file knows it.
#[derive(Debug)]
pub struct Listed {
    /// Its name.
    pub name: &'static str,
    /// Its keys in the section `[optimizer]`.
    pub keys: &'static [Key],
    /// The rule with the constants of a job.
    pub rule: fn(&Table) -> Result<Arc<dyn Rule>, TableError>,
}

/// An optimizer with the constants of a job.
#[derive(Clone, Debug)]
pub struct OptimizerSpec {
    /// How elements follow their gradient.
    pub rule: Arc<dyn Rule>,
    /// The learning rate before the schedule.
    pub learning_rate: f64,
    /// Decay of the weights; biases and buffers do not decay.
    pub weight_decay: f64,
}

/// What is the same for all elements of one update.
#[derive(Clone, Copy, Debug)]
pub struct Update {
    /// The learning rate of the step.
    pub learning_rate: f64,
    /// The decay of these elements: that of weights, or 0.
    pub decay: f64,
    /// The number of the update, counted from 1.
    pub t: u64,
}

/// How an optimizer moves parameters. Every loop is elementwise, so that the bits depend on nothing but the
/// numbers, and follows the formulas and the order of operations of a published one, PyTorch's where it has it.
pub trait Rule: fmt::Debug + Send + Sync {
    /// PyTorch's names of the vectors of its state; each has a number for every element, 0 at first.
    fn vectors(&self) -> &'static [&'static str];

    /// Makes one update of elements that decay alike. `state` has their part of each vector.
    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    );

    /// The same over the memory of a device, by a kernel of its own; `None` for a rule without one, whose
    /// elements are moved on the host.
    #[cfg(feature = "cube")]
    fn update_on_device(&self, _update: Update, _elements: OnDevice<'_>) -> Option<Moved> {
        None
    }
}

/// Elements of all groups on a device.
#[cfg(feature = "cube")]
#[derive(Debug)]
pub struct OnDevice<'a> {
    /// The sums of the contributions, of which `scale` makes the gradient.
    pub(crate) sums: muster_tensor::Tensor<1>,
    pub(crate) scale: Scale,
    pub(crate) parameters: muster_tensor::Tensor<1>,
    /// The vectors of the state.
    pub(crate) state: &'a [muster_tensor::Tensor<1>],
    /// Which elements are weights, biases and buffers.
    pub(crate) groups: &'a Groups,
}

/// New parameters, and the new vectors of the state.
#[cfg(feature = "cube")]
pub type Moved = (muster_tensor::Tensor<1>, Vec<muster_tensor::Tensor<1>>);

/// Decay of the weights, which each optimizer lists itself: their defaults differ.
#[must_use]
pub const fn weight_decay(default: &'static str, about: &'static str) -> Key {
    use std::ops::Bound::Included;
    Key::number("weight_decay", Included(0.0), Included(1e6), default)
        .or_example()
        .decides(Decides::Steps)
        .about(about)
}
