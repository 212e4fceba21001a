//! The optimizers: a file each, and a line each in [`ALL`]. A rule says how elements follow their gradient;
//! where they lie, in which segments and on which device, is known elsewhere ([`crate::optimizer`]).

pub mod adam;
pub mod adamw;
pub mod lion;
pub mod rmsprop;
pub mod sgd;
#[cfg(test)]
pub(crate) mod testing;

use std::fmt;
use std::sync::Arc;

use muster_cluster::job::key::{Decides, Key};
use muster_cluster::job::{Alternative, Choice, Section, Table, TableError};

#[cfg(feature = "cube")]
use crate::device::{Groups, Scale};

/// Every optimizer that a job file may name, in alphabetical order.
#[rustfmt::skip] // A line each.
pub const ALL: &[&Listed] = &[
    &adam::LISTED,
    &adamw::LISTED,
    &lion::LISTED,
    &rmsprop::LISTED,
    &sgd::LISTED,
];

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

/// The section `[optimizer]` of a job file.
#[must_use]
pub fn section() -> Section {
    use std::ops::Bound::{Excluded, Included};
    let learning_rate = Key::number("learning_rate", Excluded(0.0), Included(1e6), "0.001");
    let learning_rate = learning_rate.or_example().decides(Decides::Steps);
    let alternative = |one: &&'static Listed| Alternative {
        name: one.name,
        keys: one.keys,
    };
    Section {
        name: "optimizer",
        keys: vec![learning_rate.about("The learning rate before the schedule.")],
        choice: Some(Choice {
            key: Key::choice("kind", "optimizer", &[], "\"adamw\"")
                .or_example()
                .about("The rule."),
            alternatives: ALL.iter().map(alternative).collect(),
        }),
    }
}

/// The optimizer of a job.
///
/// # Errors
/// Where the table names one that this build does not have, or lacks a constant.
pub fn of(table: &Table) -> Result<OptimizerSpec, TableError> {
    let kind = table.text("optimizer.kind")?;
    let listed = ALL.iter().find(|one| one.name == kind);
    let listed =
        listed.ok_or_else(|| table.unknown("optimizer.kind", "an optimizer of this build"))?;
    Ok(OptimizerSpec {
        rule: (listed.rule)(table)?,
        learning_rate: table.value("optimizer.learning_rate")?,
        weight_decay: table.value("optimizer.weight_decay")?,
    })
}
