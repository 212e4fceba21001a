//! The registry of model families, and the `[model]` section of a job file. Each family has one
//! module and one line in [`FAMILIES`]. Its [`Family`] implementation supplies everything that job
//! validation, the job reference and the trainer need.

mod autoencoder;
mod bayesian;
pub mod cnn;
mod dbn;
pub mod gpt;
mod gru;
mod hopfield;
mod lstm;
mod mlp;
mod rbf;
mod resnet;
mod rnn;
pub mod som;

use muster_trainer::job::{Alternative, Choice, JobDraft, Override, Schema, Section};
use muster_trainer::job::{Error, Table, TableError};
use muster_trainer::keys;

pub use crate::family::{
    ComputeOptions, ConfigError, DataInitializer, Decoder, Family, InitialValues, InputKind,
    PytorchMapping, SampleShape,
};

/// All families that a job file can select, in alphabetical order.
pub static FAMILIES: &[&dyn Family] = &[
    &autoencoder::Family,
    &bayesian::Family,
    &cnn::Family,
    &dbn::Family,
    &gpt::Family,
    &gru::FAMILY,
    &hopfield::Family,
    &lstm::Family,
    &mlp::Family,
    &rbf::Family,
    &resnet::Family,
    &rnn::FAMILY,
    &som::Family,
];

/// Returns the family selected by `model.family`.
///
/// # Errors
/// Returns an error if the key is missing or this build has no family with that name.
pub fn family_of(table: &Table) -> Result<&'static dyn Family, TableError> {
    let name = table.text(keys::model::FAMILY)?;
    let family = FAMILIES
        .iter()
        .copied()
        .find(|family| family.name() == name);
    family.ok_or_else(|| {
        table.unknown(
            keys::model::FAMILY,
            "a model family supported by this build",
        )
    })
}

/// Returns the schema of the `[model]` section of a job file.
#[must_use]
pub fn section() -> Section {
    let alternative = |family: &&'static dyn Family| Alternative {
        name: family.name(),
        keys: family.options(),
    };
    Section {
        name: "model",
        keys: keys::model::FINE_TUNING_KEYS.to_vec(),
        choice: Some(Choice {
            key: keys::model::FAMILY.key,
            alternatives: FAMILIES.iter().map(alternative).collect(),
        }),
    }
}

/// Parses model options without a full job file, and fills in defaults. `settings` are keys of the
/// `[model]` section, such as `hidden=[8]`.
///
/// # Errors
/// Returns an error if a setting would be invalid in a job file.
pub fn options(family: &str, settings: &[&str]) -> Result<Table, Error> {
    let schema = Schema {
        sections: vec![muster_trainer::job::spec::top_level(), section()],
    };
    let family = format!("{}={family}", keys::model::FAMILY.key.name);
    let settings = std::iter::once(family.as_str()).chain(settings.iter().copied());
    let overrides: Result<Vec<_>, _> = settings
        .map(|setting| Override::parse(&format!("model.{setting}")))
        .collect();
    let draft = JobDraft::parse(&schema, "", "the model", "model", &overrides?)?;
    draft.resolve(&schema, std::path::Path::new("/")).finish()
}
