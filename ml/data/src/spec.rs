//! The `[data]` section of a job file, and [`DataSpec`], its parsed form. Ranks read the spec from
//! a [`Table`], which maps each job key to its resolved value.

use std::path::PathBuf;
use std::sync::LazyLock;

use muster_cluster::job::keys::built_in::DATA_DIGEST;
use muster_cluster::job::{Alternative, Choice, Section, Table, TableError};

use crate::formats::images::{ImagePreprocessing, ImageRules};
use crate::formats::{FORMATS, Format};
use crate::keys;
use crate::objective::Objective;

pub use crate::hints::{has_hints, hint_values, hints, validate_hints};

/// The description of a job's samples: rows of a labelled table, or windows of a token sequence.
#[derive(Clone, Debug, PartialEq)]
pub struct DataSpec {
    /// The absolute path of the data file.
    pub source: PathBuf,
    /// The file format.
    pub format: &'static Format,
    /// The shape of one sample. For a table it is `[channels, height, width]` or `[features]`, and
    /// its product is the number of features. For tokens it is `[context]`.
    pub shape: Vec<u32>,
    /// The kind of target that the samples have.
    pub objective: Objective,
    /// The number of classes; labels are in `0..num_classes`. For tokens, the vocabulary size. For
    /// regression, the number of targets, and 0 without labels.
    pub num_classes: u32,
    /// The divisor applied to features. Always 1 for tokens and image folders.
    pub scale: f64,
    /// The fraction of samples used for validation, in `[0, 1)`. If it is 0, the training set also
    /// serves as the validation set.
    pub holdout: f64,
    /// The BLAKE3 digest of the file as stored on disk, in hex.
    pub digest: String,
    /// The format-specific parse settings detected when the job was submitted. Empty for the
    /// format's defaults.
    pub parse_settings: String,
}

impl DataSpec {
    /// Reads the spec from a job's resolved settings. These include keys that the coordinator adds:
    /// the file's digest and, for tokens, the shape.
    ///
    /// # Errors
    /// Returns an error if a key is missing or this build does not support the format.
    pub fn from_table(table: &Table) -> Result<Self, TableError> {
        let format = format_of(table)?;
        let objective = Objective::from_table(table)?;
        Ok(Self {
            source: PathBuf::from(table.text(keys::SOURCE)?),
            format,
            shape: table.list(keys::SHAPE)?,
            objective,
            num_classes: match objective {
                Objective::Classification => table.value(format.num_classes_key())?,
                Objective::Regression => table.optional(keys::NUM_TARGETS)?.unwrap_or(1),
                Objective::Unsupervised => 0,
            },
            scale: if format.is_tokens() || format.is_images() {
                1.0
            } else {
                table.value(keys::SCALE)?
            },
            holdout: table.value(keys::HOLDOUT)?,
            digest: table.text(DATA_DIGEST)?.to_owned(),
            parse_settings: table.text(keys::READING)?.to_owned(),
        })
    }

    /// Returns the rules by which the job reads an image folder.
    #[must_use]
    pub fn image_rules(&self) -> ImageRules {
        ImagePreprocessing::rules_of(&self.parse_settings)
    }

    /// Returns the number of words in one row's label. See [`Objective::label_len`].
    #[must_use]
    pub fn label_len(&self) -> usize {
        self.objective.label_len(self.num_classes as usize)
    }
}

/// Whether a job's samples are windows of a token sequence.
///
/// # Errors
/// Returns an error if this build does not support the job's format.
pub fn is_tokens(table: &Table) -> Result<bool, TableError> {
    format_of(table).map(Format::is_tokens)
}

fn format_of(table: &Table) -> Result<&'static Format, TableError> {
    let format = Format::named(table.text(keys::FORMAT)?);
    format.ok_or_else(|| table.unknown(keys::FORMAT, "a data format supported by this build"))
}

/// Returns the schema of the `[data]` section.
#[must_use]
pub fn section() -> Section {
    static FORMAT_HELP: LazyLock<String> = LazyLock::new(|| {
        let formats = FORMATS.map(|format| format!("{:?}: {}", format.name, format.about));
        let compressed = "Files in any format may be compressed with gzip, zstd, bzip2 or zip.";
        format!("{}. {compressed}", formats.join("; "))
    });
    let alternative = |format: &'static Format| Alternative {
        name: format.name,
        keys: format.keys,
    };
    Section {
        name: "data",
        keys: keys::COMMON_KEYS.to_vec(),
        choice: Some(Choice {
            key: keys::FORMAT.key.about(&FORMAT_HELP),
            alternatives: FORMATS.into_iter().map(alternative).collect(),
        }),
    }
}

#[cfg(test)]
mod tests;
