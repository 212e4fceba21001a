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

use muster_cluster::job::{Alternative, Choice, Section, Table, TableError};

use crate::keys::optimizer::{KIND, LEARNING_RATE, WEIGHT_DECAY};

#[cfg(feature = "cube")]
pub use self::rule::{DeviceUpdate, UpdatedTensors};
pub use self::rule::{OptimizerDefinition, OptimizerSpec, Rule, Update};

/// All optimizers that a job file can select, in alphabetical order.
#[rustfmt::skip] // One entry per line.
pub const ALL: &[&OptimizerDefinition] = &[
    &adam::DEFINITION,
    &adamw::DEFINITION,
    &lion::DEFINITION,
    &rmsprop::DEFINITION,
    &sgd::DEFINITION,
];

/// Returns the schema of the `[optimizer]` section of a job file.
#[must_use]
pub fn section() -> Section {
    let alternative = |entry: &&'static OptimizerDefinition| Alternative {
        name: entry.name,
        keys: entry.keys,
    };
    Section {
        name: "optimizer",
        keys: vec![LEARNING_RATE.key],
        choice: Some(Choice {
            key: KIND.key,
            alternatives: ALL.iter().map(alternative).collect(),
        }),
    }
}

/// Reads the optimizer configuration from a job's settings.
///
/// # Errors
/// Returns an error if this build does not have the optimizer or a hyperparameter is missing.
pub fn from_table(table: &Table) -> Result<OptimizerSpec, TableError> {
    let kind = table.text(KIND)?;
    let definition = ALL.iter().find(|entry| entry.name == kind);
    let definition =
        definition.ok_or_else(|| table.unknown(KIND, "an optimizer supported by this build"))?;
    Ok(OptimizerSpec {
        rule: (definition.rule)(table)?,
        learning_rate: table.value(LEARNING_RATE)?,
        weight_decay: table.value(WEIGHT_DECAY)?,
    })
}
