//! The `[data]` section of a job file, and [`DataSpec`], its parsed form. Ranks read the spec from
//! a [`Table`], which maps each job key to its resolved value.

use std::path::PathBuf;
use std::sync::LazyLock;

use muster_cluster::job::{Affects, Alternative, Choice, Key, Kind, Section, Table, TableError};

use crate::formats::images::{ImagePreprocessing, ImageRules};
use crate::formats::{FORMATS, Format};
use crate::objective::{MAX_TARGETS, Objective};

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
            source: PathBuf::from(table.text("data.source")?),
            format,
            shape: table.list("data.shape")?,
            objective,
            num_classes: match objective {
                Objective::Classification => table.value(format.num_classes_key())?,
                Objective::Regression => table.optional("data.num_targets")?.unwrap_or(1),
                Objective::Unsupervised => 0,
            },
            scale: if format.is_tokens() || format.is_images() {
                1.0
            } else {
                table.value("data.scale")?
            },
            holdout: table.value("data.holdout")?,
            digest: table.text("data.digest")?.to_owned(),
            parse_settings: table.text("data.reading")?.to_owned(),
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
    let format = Format::named(table.text("data.format")?);
    format.ok_or_else(|| table.unknown("data.format", "a data format supported by this build"))
}

/// The keys shared by all formats.
const COMMON_KEYS: [Key; 5] = [
    Key::of("source", Kind::Path, "\"digits.csv.gz\"")
        .affects(Affects::Nothing)
        .about("The path of the data file, relative to the job file, or its URL."),
    Objective::KEY,
    Key::integer("num_targets", 1, MAX_TARGETS as u64, "1")
        .optional()
        .about("Regression only: the number of targets; default: the number found in the file."),
    Key::fraction("holdout", "0.2").default_to_example().about(
        "The fraction of samples used for validation. An unsupervised job may set it to 0, to \
         train and validate on all samples.",
    ),
    Key::of("reading", Kind::Text, "\"\"")
        .default_to_example()
        .added_later()
        .about("The parse settings that Muster detected for the file; do not set this by hand."),
];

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
    // Stored jobs may predate this key.
    let format = Key::choice("format", "data format", &[], "\"csv\"").default_to_example();
    Section {
        name: "data",
        keys: COMMON_KEYS.to_vec(),
        choice: Some(Choice {
            key: format.added_later().about(&FORMAT_HELP),
            alternatives: FORMATS.into_iter().map(alternative).collect(),
        }),
    }
}

#[cfg(test)]
mod tests;
