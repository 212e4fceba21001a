//! Job configuration: as the user wrote it ([`draft`]), with defaults filled in ([`resolve`]), and
//! as the control plane stores it ([`spec`]).
//!
//! ```text
//! job.toml + --set  --JobDraft::parse-->  JobDraft  --resolve-->  Table  --JobSpec::new-->  JobSpec
//!                                          |   ^                    ^ validated by the caller
//!                                  to_toml v   | parse
//!                              the text that a client submits
//! ```
//!
//! A [`schema`] lists the [`key`]s that a job file accepts. Each part of Muster adds its keys to
//! the schema. This crate declares the [`keys`] of the control plane and of programs, and knows
//! nothing about models, optimizers or data formats. It opens no files: the caller supplies the text.

pub mod arguments;
mod checkpoint;
mod choices;
pub(crate) mod closest_match;
pub mod draft;
pub(crate) mod error;
mod groups;
pub(crate) mod inputs;
pub mod key;
pub mod keys;
mod kind;
mod kind_guess;
mod limits;
pub(crate) mod lookalikes;
pub mod program_settings;
pub mod queue;
pub mod resolve;
pub mod resources;
pub mod schema;
pub mod secrets;
pub mod source;
pub mod spec;
pub mod string_list;
pub mod table;
#[cfg(test)]
mod tests;
mod typed_key;
mod values;
pub mod variables;

pub use choices::{Reduction, StateLocation};
pub use draft::{JobDraft, Override, is_url};
pub use error::Error;
pub use groups::GroupSpec;
pub use key::{Affects, Key, Kind};
pub use kind::JobKind;
pub use kind_guess::KindGuess;
pub use program_settings::ProgramSettings;
pub use resolve::Resolved;
pub use resources::{Capacity, Resources};
pub use schema::{Alternative, Choice, Schema, Section};
pub use spec::{JobSpec, TrainingSettings};
pub use table::{Change, Table, TableError};
pub use typed_key::TypedKey;
