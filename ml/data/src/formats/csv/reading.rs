//! How a table is written, as a job carries it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::options::Fill;

/// The longest text of a reading, in bytes. The text of a job, which contains it with quotes escaped as two
/// bytes, has 1 MiB at most.
pub(super) const MAX_READING: usize = 1 << 19;

/// How a table's text becomes samples. It has the results of the look and the hints of the job, where they
/// differ from the plain form. The job carries it as text (`data.reading`), and it is part of the job's
/// identity.
///
/// The plain form, [`Reading::default`], is UTF-8 with commas, without a header: features as numbers, and
/// then a class as a number from 0.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Reading {
    /// The name of the encoding, where it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) encoding: Option<String>,
    /// The separator of fields.
    #[serde(skip_serializing_if = "Separator::is_comma")]
    pub(super) separator: Separator,
    /// Whether numbers have a decimal comma instead of a decimal point.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) decimal_comma: bool,
    /// The line of the first row, from 1, where other lines come before it; 0 where none does.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) first_line: u64,
    /// The number of fields in a row, where not all of them are used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) width: Option<usize>,
    /// The field with the class, from 0, where it is not the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) label: Option<usize>,
    /// The fields with features, as runs of their numbers from 0, where they are not all others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) features: Vec<(usize, usize)>,
    /// The fields that hold texts, each with its different texts. Each text is a feature, which is 1
    /// where the field holds the text, and 0 elsewhere.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) texts: BTreeMap<usize, Vec<String>>,
    /// The classes by name, in their order, where they are not the numbers from 0.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) classes: Vec<String>,
    /// The replacement of missing values, where there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) missing: Option<Fill>,
    /// Whether each feature is shifted and scaled to mean 0 and deviation 1 over the training part.
    #[serde(skip_serializing_if = "is_false")]
    pub(super) standardize: bool,
    /// The means and deviations of a saved model, which count instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) statistics: Option<crate::table::Statistics>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_false(value: &bool) -> bool {
    !*value
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// The separator of the fields of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Separator {
    /// `,`
    #[default]
    #[serde(rename = ",")]
    Comma,
    /// `;`
    #[serde(rename = ";")]
    Semicolon,
    /// A tab.
    #[serde(rename = "\t")]
    Tab,
    /// `|`
    #[serde(rename = "|")]
    Bar,
    /// Any run of spaces and tabs.
    #[serde(rename = " ")]
    Blanks,
    /// No separator: each line is a JSON object, whose keys name the columns.
    #[serde(rename = "{")]
    Objects,
}

impl Separator {
    /// All characters that separate fields, the most likely first.
    pub(super) const ALL: [Self; 5] = [
        Self::Comma,
        Self::Semicolon,
        Self::Tab,
        Self::Bar,
        Self::Blanks,
    ];

    fn is_comma(&self) -> bool {
        *self == Self::Comma
    }

    /// The character that a parser looks for.
    pub(super) fn byte(self) -> u8 {
        match self {
            Self::Comma => b',',
            Self::Semicolon => b';',
            Self::Tab => b'\t',
            Self::Bar => b'|',
            Self::Blanks | Self::Objects => b' ',
        }
    }

    /// The separator in words, for people.
    pub(super) fn words(self) -> &'static str {
        match self {
            Self::Comma => "commas",
            Self::Semicolon => "semicolons",
            Self::Tab => "tabs",
            Self::Bar => "bars",
            Self::Blanks => "blanks",
            Self::Objects => "keys",
        }
    }
}

#[cfg(test)]
mod tests;
