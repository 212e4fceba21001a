//! The samples of a job, as its file describes them: the section `[data]`, and [`DataSpec`], which ranks read from
//! the table of their job.

use std::ops::Bound::Excluded;
use std::path::PathBuf;
use std::sync::LazyLock;

use muster_cluster::job::{Alternative, Choice, Decides, Key, Kind, Section, Table, TableError};

use crate::formats::{FORMATS, Format};

pub use crate::hints::{has_hints, hints, judge, wants};

/// The samples of a job: rows of a labelled table, or windows of a run of tokens.
#[derive(Clone, Debug, PartialEq)]
pub struct DataSpec {
    /// The file. Absolute.
    pub source: PathBuf,
    /// What its bytes are.
    pub format: &'static Format,
    /// One sample's shape. Of a table `[channels, height, width]` or `[features]`, whose product is
    /// the number of fields before the label; of tokens `[context]`.
    pub shape: Vec<u32>,
    /// Labels are `0..num_classes`; of tokens, which are each other's labels, the vocabulary.
    pub num_classes: u32,
    /// Features are divided by this; 1 for tokens.
    pub scale: f64,
    /// The share of samples that is held out for evaluation, in `(0, 1)`.
    pub holdout: f64,
    /// BLAKE3 of the file's bytes as they are on disk, in hex.
    pub digest: String,
    /// How the file is read, as was found out when the job was submitted; empty for the plain form of its
    /// format, which alone understands it.
    pub reading: String,
}

impl DataSpec {
    /// The samples of a job by its table, in which the coordinator has written the digest of the file when it
    /// understood the job, and for tokens the shape.
    ///
    /// # Errors
    /// Where the table lacks a key, or names a format that this build does not have.
    pub fn of(table: &Table) -> Result<Self, TableError> {
        let format = format_of(table)?;
        Ok(Self {
            source: PathBuf::from(table.text("data.source")?),
            format,
            shape: table.list("data.shape")?,
            num_classes: table.value(format.num_classes_key())?,
            scale: if format.is_tokens() {
                1.0
            } else {
                table.value("data.scale")?
            },
            holdout: table.value("data.holdout")?,
            digest: table.text("data.digest")?.to_owned(),
            reading: table.text("data.reading")?.to_owned(),
        })
    }
}

/// Whether the samples of a job are windows of a run of tokens.
///
/// # Errors
/// Where the table names no format that this build has.
pub fn is_tokens(table: &Table) -> Result<bool, TableError> {
    format_of(table).map(Format::is_tokens)
}

fn format_of(table: &Table) -> Result<&'static Format, TableError> {
    let format = Format::named(table.text("data.format")?);
    format.ok_or_else(|| table.unknown("data.format", "a data format of this build"))
}

/// The keys that data of every format have.
const COMMON: [Key; 3] = [
    Key::of("source", Kind::Path, "\"digits.csv.gz\"")
        .decides(Decides::Nothing)
        .about("The file with the samples; relative to this file."),
    Key::number("holdout", Excluded(0.0), Excluded(1.0), "0.2")
        .or_example()
        .about("The share of samples that is kept for evaluation."),
    Key::of("reading", Kind::Text, "\"\"")
        .or_example()
        .later()
        .about(
            "How the file is read, as Muster found out and wrote down; not for people to write.",
        ),
];

/// The section `[data]` of a job file.
#[must_use]
pub fn section() -> Section {
    static ABOUT: LazyLock<String> = LazyLock::new(|| {
        let forms = FORMATS.map(|format| format!("{:?}: {}", format.name, format.about));
        let packed = "Any of them may be packed by gzip, zstd, bzip2 or zip.";
        format!("{}. {packed}", forms.join("; "))
    });
    let alternative = |format: &'static Format| Alternative {
        name: format.name,
        keys: format.keys,
    };
    // Jobs were stored before there was a choice.
    let format = Key::choice("format", "data format", &[], "\"csv\"").or_example();
    Section {
        name: "data",
        keys: COMMON.to_vec(),
        choice: Some(Choice {
            key: format.later().about(&ABOUT),
            alternatives: FORMATS.into_iter().map(alternative).collect(),
        }),
    }
}

#[cfg(test)]
mod tests;
