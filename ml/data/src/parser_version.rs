//! The versions of the rules by which tables and images are read.

use serde::Serialize;

/// The version of the heuristics that detect a table's parse settings. A job may inspect its file
/// again when it resumes, so a released version must keep producing the same settings for every
/// file that it accepts. A fix that changes the settings or rejects more files needs a new version.
///
/// Stored data needs every version in two cases. A job that fine-tunes a model must derive the same
/// kind of samples from a new file. A checkpoint records no hints, so only an inspection shows
/// whether it belongs to a job file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum ParserVersion {
    /// The version of stored jobs and models that have no `data.parser_version`.
    #[default]
    V1 = 1,
    /// Preserves the spelling of names and the precision of large numbers, detects more headers,
    /// rejects continuous values as labels, and guesses the label from the contents of the columns.
    V2 = 2,
    /// Forecasts changes and reads several series, leaves out dates, leaves one-hot features
    /// unscaled, keeps the precision of large targets, and reads thousands separators.
    V3 = 3,
    /// Follows the types and ranges that a file declares, and leaves out totals, notes and
    /// identifiers.
    V4 = 4,
    /// Reads a label that the file declares as text as classes, keeps the spelling of codes, and
    /// tells apart columns of the same name.
    V5 = 5,
    /// Embeds a category in `data.types` that has too many values for one-hot encoding.
    V6 = 6,
}

impl ParserVersion {
    /// The version for new jobs.
    pub const LATEST: Self = Self::V6;

    /// The version of stored jobs that need more than version 1 but do not set one. It never
    /// changes, so that those jobs keep their results.
    pub const INFERRED: Self = Self::V2;
}
