//! The available optimizers, each with one file and one line in [`ALL`]. They implement only the
//! elementwise update rule; [`crate::optimizer`] handles state sharding and device placement.

pub mod adam;
pub mod adamw;
pub mod lion;
pub mod rmsprop;
mod rule;
pub mod sgd;
#[cfg(test)]
pub(crate) mod testing;

use muster_cluster::job::key::{Decides, Key};
use muster_cluster::job::{Alternative, Choice, Section, Table, TableError};

pub use self::rule::{Listed, OptimizerSpec, Rule, Update, weight_decay};
#[cfg(feature = "cube")]
pub use self::rule::{Moved, OnDevice};

/// All optimizers that a job file can select, in alphabetical order.
#[rustfmt::skip] // One entry per line.
pub const ALL: &[&Listed] = &[
    &adam::LISTED,
    &adamw::LISTED,
    &lion::LISTED,
    &rmsprop::LISTED,
    &sgd::LISTED,
];

/// Returns the schema of the `[optimizer]` section of a job file.
#[must_use]
pub fn section() -> Section {
    use std::ops::Bound::{Excluded, Included};
    let learning_rate = Key::number("learning_rate", Excluded(0.0), Included(1e6), "0.001");
    let learning_rate = learning_rate.or_example().decides(Decides::Steps);
    let alternative = |entry: &&'static Listed| Alternative {
        name: entry.name,
        keys: entry.keys,
    };
    Section {
        name: "optimizer",
        keys: vec![
            learning_rate
                .about("The base learning rate, before warmup and the schedule are applied."),
        ],
        choice: Some(Choice {
            key: Key::choice("kind", "optimizer", &[], "\"adamw\"")
                .or_example()
                .about("The optimization algorithm."),
            alternatives: ALL.iter().map(alternative).collect(),
        }),
    }
}

/// Reads the optimizer configuration from a job's settings.
///
/// # Errors
/// Returns an error if this build does not have the optimizer or a hyperparameter is missing.
pub fn from_table(table: &Table) -> Result<OptimizerSpec, TableError> {
    let kind = table.text("optimizer.kind")?;
    let listed = ALL.iter().find(|entry| entry.name == kind);
    let listed = listed
        .ok_or_else(|| table.unknown("optimizer.kind", "an optimizer supported by this build"))?;
    Ok(OptimizerSpec {
        rule: (listed.rule)(table)?,
        learning_rate: table.value("optimizer.learning_rate")?,
        weight_decay: table.value("optimizer.weight_decay")?,
    })
}
