//! A job as written: the keys and values of a TOML file, with `--set` overrides merged.
//!
//! A draft contains only keys that the schema defines. Each value has an accepted type and a source
//! location. Ranges and other constraints are checked when the draft is resolved
//! ([`super::resolve`]).

mod overrides;
mod reader;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use toml_edit::Document;

use self::reader::{DraftReader, format_location};
use super::error::{Error, escaped, quoted};
use super::lookalikes::syntax_problem;
use super::schema::Schema;

pub use self::overrides::Override;

/// The parsed contents of a job file. Two drafts are equal if they have the same values, regardless
/// of source locations.
#[derive(Clone, Debug)]
pub struct JobDraft {
    file_name: String,
    /// The values by key path, such as `train.seed`.
    values: BTreeMap<String, LocatedValue>,
    /// The location of each section header.
    sections: BTreeMap<&'static str, String>,
}

/// A value and its source location, such as `job.toml:14` or `--set train.seed`.
#[derive(Clone, Debug)]
struct LocatedValue {
    value: Value,
    location: String,
}

/// A value in a job file.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A TOML integer.
    Integer(i64),
    /// A finite TOML float.
    Number(f64),
    /// A TOML string.
    Text(String),
    /// An array of integers.
    Integers(Vec<i64>),
    /// `true` or `false`.
    Flag(bool),
    /// An array of strings.
    TextList(Vec<String>),
}

impl PartialEq for JobDraft {
    fn eq(&self, other: &Self) -> bool {
        let has_same_value = |a: &LocatedValue, b: &LocatedValue| a.value == b.value;
        self.values.len() == other.values.len()
            && self
                .values
                .iter()
                .all(|(path, a)| other.values.get(path).is_some_and(|b| has_same_value(a, b)))
    }
}

impl JobDraft {
    /// The maximum size of a job file. Job files are written by hand, so they are small.
    pub const MAX_BYTES: usize = 1 << 20;

    /// Parses the text of a job file. `file_name` is used in error messages. `default_name` (the
    /// name of the file's folder) becomes the job's name if the text sets none.
    ///
    /// An override replaces the value in the text. An override of `train.steps` also removes the
    /// text's `train.epochs`, and vice versa, because a job has only one stop condition. The same
    /// applies to `checkpoint.every` and `checkpoint.every_steps`.
    ///
    /// # Errors
    /// Returns an error for invalid TOML, unknown sections and keys, and values of the wrong type,
    /// with one line and location per problem.
    pub fn parse(
        schema: &Schema,
        text: &str,
        file_name: &str,
        default_name: &str,
        overrides: &[Override],
    ) -> Result<Self, Error> {
        Self::parse_with(|_| schema, text, file_name, default_name, overrides)
    }

    /// Like [`JobDraft::parse`], but `schema_for` chooses the schema from the text's top-level
    /// keys and section names.
    ///
    /// # Errors
    /// Returns the errors of [`JobDraft::parse`].
    pub fn parse_with<'a>(
        schema_for: impl FnOnce(&[&str]) -> &'a Schema,
        text: &str,
        file_name: &str,
        default_name: &str,
        overrides: &[Override],
    ) -> Result<Self, Error> {
        let file_name = escaped(file_name);
        if text.len() > Self::MAX_BYTES {
            let message = format!(
                "the job file is too large ({} bytes); expected at most {}",
                text.len(),
                Self::MAX_BYTES
            );
            return Err(Error::new(&file_name, message));
        }
        let document = Document::parse(text).map_err(|error| {
            let location = format_location(&file_name, text, error.span());
            Error::new(&location, syntax_problem(text, &error))
        })?;
        let keys: Vec<&str> = document.iter().map(|(key, _)| key).collect();
        let mut draft = JobDraft {
            file_name,
            values: BTreeMap::new(),
            sections: BTreeMap::new(),
        };
        let mut reader = DraftReader {
            schema: schema_for(&keys),
            text,
            draft: &mut draft,
            error: Error::default(),
        };
        reader.read_document(document.as_table());
        reader.apply_overrides(overrides);
        let error = reader.error;
        let location = draft.file_name.clone();
        let name = || LocatedValue {
            value: Value::Text(default_name.to_owned()),
            location,
        };
        draft.values.entry("name".to_owned()).or_insert_with(name);
        error.or(draft)
    }

    /// Applies further overrides, with the same rules as [`JobDraft::parse`].
    ///
    /// # Errors
    /// Returns an error for unknown keys and values of the wrong type.
    pub fn merge(&mut self, schema: &Schema, overrides: &[Override]) -> Result<(), Error> {
        let mut reader = DraftReader {
            schema,
            text: "",
            draft: self,
            error: Error::default(),
        };
        reader.apply_overrides(overrides);
        reader.error.or(())
    }

    /// Removes the keys whose paths `is_removed` selects.
    pub fn remove_keys(&mut self, is_removed: impl Fn(&str) -> bool) {
        self.values.retain(|path, _| !is_removed(path));
    }

    /// Returns the canonical text that a client submits, with the name filled in and overrides
    /// merged. [`JobDraft::parse`] reads it back to an equal draft.
    #[must_use]
    pub fn to_toml(&self, schema: &Schema) -> String {
        let mut out = String::new();
        let mut section = "";
        for path in schema.paths() {
            let Some(located) = self.values.get(&path) else {
                continue;
            };
            let (section_name, name) = path.split_once('.').unwrap_or(("", &path));
            if section_name != section {
                out.push_str(&format!("\n[{section_name}]\n"));
                section = schema
                    .section(section_name)
                    .map_or("", |section| section.name);
            }
            out.push_str(&format!("{name} = {}\n", located.value.to_toml()));
        }
        out
    }

    /// Returns the job's name as written. It is validated when the draft is resolved.
    #[must_use]
    pub fn name(&self) -> &str {
        self.text("name").unwrap_or_default()
    }

    /// Returns the string value of a key, as written.
    #[must_use]
    pub fn text(&self, path: impl AsRef<str>) -> Option<&str> {
        match self.value(path) {
            Some(Value::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of a key, as written.
    #[must_use]
    pub fn value(&self, path: impl AsRef<str>) -> Option<&Value> {
        self.values.get(path.as_ref()).map(|located| &located.value)
    }

    /// Returns the location of `path`, falling back to its section header and then to the file.
    #[must_use]
    pub fn location(&self, path: impl AsRef<str>) -> String {
        let path = path.as_ref();
        let section = path.split_once('.').map_or("", |(section, _)| section);
        let located = self.values.get(path).map(|located| &located.location);
        located
            .or_else(|| self.sections.get(section))
            .unwrap_or(&self.file_name)
            .clone()
    }

    /// Returns the message for a missing required key. `line` is an example that sets the key.
    #[must_use]
    pub fn missing(&self, path: &str, line: &str) -> String {
        let (section, name) = path.split_once('.').unwrap_or(("", path));
        if self.sections.contains_key(section) {
            format!("[{section}] is missing {name}; add a line such as {line}")
        } else {
            format!("{path} is missing; add a section [{section}] with a line such as {line}")
        }
    }
}

impl Value {
    /// Formats the value for an error message, shortened if necessary.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Value::Integer(value) => value.to_string(),
            Value::Number(value) => format!("{value:?}"),
            Value::Text(value) => quoted(value),
            Value::Integers(values) if values.len() > 8 => format!("{:?} and more", &values[..8]),
            Value::Integers(values) => format!("{values:?}"),
            Value::Flag(value) => value.to_string(),
            Value::TextList(values) => {
                let items: Vec<String> = values.iter().take(8).map(|text| quoted(text)).collect();
                let rest = if values.len() > 8 { " and more" } else { "" };
                format!("[{}]{rest}", items.join(", "))
            }
        }
    }

    fn to_toml(&self) -> String {
        match self {
            Value::Integer(value) => value.to_string(),
            // `{:?}` prints the shortest string that round-trips, and its form is valid TOML.
            Value::Number(value) => format!("{value:?}"),
            Value::Text(value) => toml_edit::Value::from(value.as_str()).to_string(),
            Value::Integers(values) => format!("{values:?}"),
            Value::Flag(value) => value.to_string(),
            Value::TextList(values) => values.iter().collect::<toml_edit::Array>().to_string(),
        }
    }

    /// Formats the value for the table of resolved settings: as TOML, but strings are unquoted.
    pub(super) fn to_text(&self) -> String {
        match self {
            Value::Text(text) => text.clone(),
            // -0.0 and 0.0 are equivalent and must format identically.
            Value::Number(value) => format!("{:?}", value + 0.0),
            other => other.to_toml(),
        }
    }
}

/// Whether a location starts with `scheme://`, for any scheme.
#[must_use]
pub fn is_url(location: &str) -> bool {
    location.split_once("://").is_some_and(|(scheme, _)| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme.bytes().all(is_allowed)
    })
}

/// Resolves a path from a job file. A relative path is joined to `base_dir`, the file's folder. A
/// URL is unchanged, except that `file:///PATH` becomes `/PATH`.
#[must_use]
pub fn resolve_path(base_dir: &Path, path: &str) -> PathBuf {
    let local = path.strip_prefix("file://");
    let path = local.filter(|path| path.starts_with('/')).unwrap_or(path);
    if is_url(path) {
        return path.into();
    }
    // `components` drops `.` but keeps `..`, whose meaning depends on symbolic links.
    base_dir.join(path).components().collect()
}
