//! The options of `muster init` that say how to read a table. Each sets a key of `[data]`.

use clap::Args;
use muster_cluster::job::{JobDraft, Key, Override};
use muster_data::{DataHints, Format};
use muster_job::keys;
use serde_json::json;

use crate::commands::train::data::toml_value;
use crate::failure::Failure;

#[derive(Debug, Args)]
#[command(next_help_heading = "Reading a table")]
pub(super) struct ReadingFlags {
    /// The encoding of a table or text, such as windows-1252 or shift_jis [default: UTF-8]
    #[arg(long, value_name = "LABEL")]
    pub(super) encoding: Option<String>,
    /// The sheet of a workbook [default: the first one with the label]
    #[arg(long, value_name = "NAME")]
    sheet: Option<String>,
    /// The line with the column names, or 0 if there is none [default: detected]
    #[arg(long, value_name = "LINE")]
    header_line: Option<u32>,
    /// Read a column as a category or a number, such as postcode=category; may be repeated
    #[arg(long = "type", value_name = "COLUMN=TYPE")]
    types: Vec<String>,
    /// Read these parts as they are stored, instead of leaving them out or filling them in
    #[arg(long, value_name = "PART", value_delimiter = ',', value_parser = ["totals", "notes", "errors", "merged"])]
    keep: Vec<String>,
    /// The replacement for a missing feature: mean, a number, or drop to skip the row [default: mean]
    #[arg(long, value_name = "RULE", allow_negative_numbers = true)]
    pub(super) missing: Option<String>,
    /// The rule for a row without a label [default: drop]
    #[arg(long, value_name = "RULE", value_parser = ["drop", "reject"])]
    pub(super) unlabelled: Option<String>,
    /// The rule for a missing target in a time series [default: reject]
    #[arg(long, value_name = "RULE", value_parser = ["previous", "reject"])]
    gaps: Option<String>,
}

impl ReadingFlags {
    /// Returns the keys that the options set, with their TOML values.
    pub(super) fn settings(&self) -> impl Iterator<Item = (Key, String)> {
        let list = |items: &[String]| (!items.is_empty()).then(|| json!(items).to_string());
        let settings = [
            (
                keys::data::ENCODING.key,
                self.encoding.as_ref().map(|label| json!(label).to_string()),
            ),
            (
                keys::data::SHEET.key,
                self.sheet.as_ref().map(|name| json!(name).to_string()),
            ),
            (
                keys::data::HEADER_LINE.key,
                self.header_line.map(|line| line.to_string()),
            ),
            (keys::data::TYPES.key, list(&self.types)),
            (keys::data::KEEP.key, list(&self.keep)),
            (
                keys::data::MISSING.key,
                self.missing.as_deref().map(toml_value),
            ),
            (
                keys::data::UNLABELLED.key,
                self.unlabelled.as_deref().map(toml_value),
            ),
            (keys::data::GAPS.key, self.gaps.as_deref().map(toml_value)),
        ];
        settings
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
    }

    /// Returns the hints of the options, with the defaults of a new job.
    pub(super) fn hints(&self) -> Result<DataHints, Failure> {
        let overrides = self
            .settings()
            .map(|(key, value)| Override::parse(&format!("{}={value}", key.path)));
        let overrides = overrides.collect::<Result<Vec<_>, _>>()?;
        let defaults = "[data]\nstandardize = true\nmissing = \"mean\"\nunlabelled = \"drop\"";
        let draft = JobDraft::parse(
            muster_models::schema(),
            defaults,
            "init",
            "data",
            &overrides,
        )?;
        Ok(muster_data::spec::hints(&draft)?)
    }

    /// Rejects the options that the data's format lacks.
    pub(super) fn check_format(&self, format: &Format) -> Result<(), Failure> {
        let is_known = |key: &Key| format.keys.iter().any(|known| known.path == key.path);
        match self.settings().find(|(key, _)| !is_known(key)) {
            Some((key, _)) => Err(Failure::bad_input(format!(
                "{} applies to tables, but the data is read as {}; remove its option",
                key.path, format.name
            ))),
            None => Ok(()),
        }
    }
}
