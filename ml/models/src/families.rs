//! The registry of model families, and the `[model]` section of a job file. Each family has one
//! module and one line in [`FAMILIES`]. Its [`Family`] implementation supplies everything that job
//! validation, the job reference and the trainer need.

mod autoencoder;
mod bayesian;
mod cnn;
mod dbn;
mod gpt;
mod gru;
mod hopfield;
mod lstm;
mod mlp;
mod rbf;
mod resnet;
mod rnn;
mod som;

use muster_trainer::job::{Affects, Error, Kind, Table, TableError};
use muster_trainer::job::{Alternative, Choice, JobDraft, Key, Override, Schema, Section};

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

/// The `[model]` keys shared by all families, which configure fine-tuning.
const COMMON_KEYS: [Key; 4] = [
    Key::of("from", Kind::Path, "\"model.safetensors\"")
        .optional()
        .affects(Affects::Nothing)
        .about("Pretrained weights for fine-tuning: a Muster or PyTorch file or URL, or a job."),
    Key::of("rename", Kind::TextList, "[\"0=fc1\", \"2=fc2\"]")
        .optional()
        .about("Layers of the pretrained model to rename, as \"old=new\" pairs."),
    Key::of("freeze", Kind::TextList, "[\"conv1\"]")
        .optional()
        .about("Layers to freeze during fine-tuning; their parameters are not updated."),
    Key::of("from_digest", Kind::Text, "\"\"")
        .optional()
        .about("Hash of the pretrained weights. Muster sets this key; do not set it yourself."),
];

/// Returns the family selected by `model.family`.
///
/// # Errors
/// Returns an error if the key is missing or this build has no family with that name.
pub fn family_of(table: &Table) -> Result<&'static dyn Family, TableError> {
    let name = table.text("model.family")?;
    let family = FAMILIES
        .iter()
        .copied()
        .find(|family| family.name() == name);
    family.ok_or_else(|| table.unknown("model.family", "a model family supported by this build"))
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
        keys: COMMON_KEYS.to_vec(),
        choice: Some(Choice {
            key: Key::choice("family", "model family", &[], "\"cnn\"")
                .about("The model architecture."),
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
    let family = format!("family={family}");
    let settings = std::iter::once(family.as_str()).chain(settings.iter().copied());
    let overrides: Result<Vec<_>, _> = settings
        .map(|setting| Override::parse(&format!("model.{setting}")))
        .collect();
    let draft = JobDraft::parse(&schema, "", "the model", "model", &overrides?)?;
    draft.resolve(&schema, std::path::Path::new("/")).finish()
}
