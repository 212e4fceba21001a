//! The model families: a file or folder each, and a line each in [`FAMILIES`]. What a family says of itself is
//! enough for job files, their reference, their refusals and the trainer.

mod cnn;
mod gpt;
mod lstm;
mod mlp;
mod resnet;

use muster_trainer::job::{Alternative, Choice, JobDraft, Key, Override, Schema, Section};
use muster_trainer::job::{Decides, Error, Kind, Table, TableError};

pub use crate::family::{Computing, Decoder, Family, InPytorch, SampleShape, Takes, Unfit};

/// Every family that a job file may name, in alphabetical order.
#[rustfmt::skip] // A line each.
pub static FAMILIES: &[&dyn Family] = &[
    &cnn::Family,
    &gpt::Family,
    &lstm::Family,
    &mlp::Family,
    &resnet::Family,
];

/// The keys of the section `[model]` that all families have.
const COMMON_KEYS: [Key; 4] = [
    Key::of("from", Kind::Path, "\"model.safetensors\"")
        .or_nothing()
        .decides(Decides::Nothing)
        .about("Start with the parameters of a file, Muster's or PyTorch's, or of the job of this name."),
    Key::of("rename", Kind::Texts, "[\"0=fc1\", \"2=fc2\"]")
        .or_nothing()
        .about("Layers of that file, each with the name that is expected of it."),
    Key::of("freeze", Kind::Texts, "[\"conv1\"]").or_nothing().about("Layers whose parameters stay as they are."),
    Key::of("from_digest", Kind::Text, "\"\"")
        .or_nothing()
        .about("The hash of the parameters that the job starts with, as Muster wrote it down; not for people to write."),
];

/// The family that a job names.
///
/// # Errors
/// Where this build has none of that name.
pub fn family_of(table: &Table) -> Result<&'static dyn Family, TableError> {
    let name = table.text("model.family")?;
    let family = FAMILIES
        .iter()
        .copied()
        .find(|family| family.name() == name);
    family.ok_or_else(|| table.unknown("model.family", "a family of this build"))
}

/// The section `[model]` of a job file.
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
            key: Key::choice("family", "model family", &[], "\"cnn\"").about("What is trained."),
            alternatives: FAMILIES.iter().map(alternative).collect(),
        }),
    }
}

/// The options of a model without a job around it: `settings` are those of the section `[model]`, such as
/// `hidden=[8]`, and defaults are filled in.
///
/// # Errors
/// As for a job file.
pub fn options(family: &str, settings: &[&str]) -> Result<Table, Error> {
    let schema = Schema {
        sections: vec![muster_trainer::job::spec::top(), section()],
    };
    let family = format!("family={family}");
    let settings = std::iter::once(family.as_str()).chain(settings.iter().copied());
    let set: Result<Vec<_>, _> = settings
        .map(|setting| Override::parse(&format!("model.{setting}")))
        .collect();
    let draft = JobDraft::parse(&schema, "", "the model", "model", &set?)?;
    draft.resolve(&schema, std::path::Path::new("/")).finish()
}
