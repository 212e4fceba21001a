//! The forms of data: a folder each, and a line each in [`FORMATS`]. A folder has all that only its form needs:
//! its keys in a job file, how a file is looked at, and how its samples are written.
//!
//! To add a form, write such a folder with a [`Format`] in it, and add its line. Only a form with hints of its own
//! has fields in [`DataHints`], too.
//!
//! Not here: what several forms need, which lies beside this file.

pub mod csv;
pub mod text;
pub mod tokens;

use std::fmt;
use std::fs::File;
use std::path::Path;

use encoding_rs::Encoding;
use muster_cluster::job::{Decides, JobDraft, Key};
use serde::Serialize;

use self::csv::{Fill, Label};
use self::tokens::TokenType;
use crate::conversion::{Conversion, Metadata};
use crate::error::{DataError, OutError};
use crate::findings::Found;
use crate::head::Head;

/// Every form that a job file may name. The first one is that of a job that names none. Where `muster data` is
/// given a file alone, it takes the first form that the file may have; the last one takes any file.
pub static FORMATS: [&Format; 3] = [&csv::FORMAT, &text::FORMAT, &tokens::FORMAT];

/// What the bytes of a data file are. Two are equal when they have the same name.
pub struct Format {
    /// Its name, as a job file writes it.
    pub name: &'static str,
    /// What such a file is, in a few words for the reader of `muster job-reference`.
    pub about: &'static str,
    /// The keys that it adds to the section `[data]`. Those that decide nothing are hints.
    pub keys: &'static [Key],
    /// See [`Format::is_tokens`].
    pub(crate) has_tokens: bool,
    /// Whether a file may have this form. It comes with its encoding, where it is a text.
    pub(crate) fits: fn(&Path, Option<&'static Encoding>) -> bool,
    /// Reads the hints that only this form has, and returns refusals of those that make no sense whatever the
    /// file holds. Unknown names and values of another type were refused before.
    pub(crate) hints: fn(&JobDraft, &mut DataHints) -> Vec<Refusal>,
    /// Finds out how a file is written, and what it holds.
    pub(crate) look: fn(&Head<'_>, &DataHints) -> Result<Found, DataError>,
    /// Writes the samples of a job to a file, as [`crate::samples`] describes them.
    pub(crate) write: fn(&Conversion<'_>, &File, OutError<'_>) -> Result<Metadata, DataError>,
}

/// The name of a key in the section `[data]`, and why its value is refused.
pub(crate) type Refusal = (&'static str, String);

/// A key by which a job says what it wants of its file. It decides nothing, since `data.reading` says what came
/// of it.
pub(crate) const fn hint(key: Key) -> Key {
    key.or_nothing().decides(Decides::Nothing)
}

impl Format {
    /// The form of that name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        FORMATS.into_iter().find(|format| format.name == name)
    }

    /// Whether samples are windows of a run of tokens, and not rows of a table.
    #[must_use]
    pub fn is_tokens(&self) -> bool {
        self.has_tokens
    }

    /// The key that says how many classes there are; tokens are each other's classes.
    pub(crate) fn num_classes_key(&self) -> &'static str {
        if self.has_tokens {
            "data.vocabulary"
        } else {
            "data.num_classes"
        }
    }
}

impl fmt::Debug for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Format {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Format {}

/// What a job says of its data, each value only where it says something.
///
/// The JSON of hints is a part of the names of kept findings: a new field is left out where it says nothing.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DataHints {
    /// What the file is taken for.
    #[serde(skip)]
    pub format: &'static Format,
    /// The column with the classes.
    pub label: Option<Label>,
    /// The columns with features, by name or number; empty for all others.
    pub columns: Vec<String>,
    /// What takes the place of missing values.
    pub missing: Option<Fill>,
    /// Whether features are to have mean 0 and deviation 1.
    pub standardize: bool,
    /// How ids of tokens are written.
    pub token_type: Option<TokenType>,
    /// The number of values in one sample.
    pub num_features: Option<usize>,
    /// The number of classes; of tokens, the vocabulary.
    pub num_classes: Option<u32>,
}

impl DataHints {
    /// Nothing but the format.
    #[must_use]
    pub fn of(format: &'static Format) -> Self {
        Self {
            format,
            label: None,
            columns: Vec::new(),
            missing: None,
            standardize: false,
            token_type: None,
            num_features: None,
            num_classes: None,
        }
    }
}
