//! The optimizers: a file each, and a line each in [`ALL`]. A rule says how elements follow their gradient;
//! where they lie, in which segments and on which device, is known elsewhere ([`crate::optimizer`]).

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

/// Every optimizer that a job file may name, in alphabetical order.
#[rustfmt::skip] // A line each.
pub const ALL: &[&Listed] = &[
    &adam::LISTED,
    &adamw::LISTED,
    &lion::LISTED,
    &rmsprop::LISTED,
    &sgd::LISTED,
];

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
