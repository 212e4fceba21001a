//! Resolves a draft (a parsed job file) into a table of settings with all defaults filled in. Each
//! value is validated here against its key's type and range. Callers check the constraints between
//! values and report them through the same error list.

use std::fmt;
use std::ops::Bound::{self, Excluded, Included};
use std::ops::RangeBounds as _;
use std::path::Path;

use super::closest_match::closest_match;
use super::draft::{JobDraft, Value, resolve_path};
use super::error::{Error, quoted};
use super::key::{Affects, Default, Key, Kind};
use super::keys;
use super::schema::{Choice, Schema, Section};
use super::table::Table;
use crate::device::DeviceSpec;

/// A draft with its defaults filled in, and the errors found so far.
#[derive(Debug)]
pub struct Resolved<'a> {
    draft: &'a JobDraft,
    /// All keys that apply, with their defaults.
    pub table: Table,
    error: Error,
}

impl JobDraft {
    /// Fills in the defaults. Relative paths are resolved against `base_dir`, the absolute path of
    /// the job file's folder. Missing, out-of-range, unknown and misplaced values are recorded as
    /// errors: see [`Resolved::is_valid`].
    #[must_use]
    pub fn resolve<'a>(&'a self, schema: &Schema, base_dir: &Path) -> Resolved<'a> {
        let mut resolver = Resolver {
            base_dir,
            resolved: Resolved {
                draft: self,
                table: Table::default(),
                error: Error::default(),
            },
        };
        for section in &schema.sections {
            resolver.section(section);
        }
        resolver.derive_device();
        resolver.resolved
    }
}

impl Resolved<'_> {
    /// Returns the draft that was resolved.
    #[must_use]
    pub fn draft(&self) -> &JobDraft {
        self.draft
    }

    /// Records an error for an invalid or missing key.
    pub fn refuse(&mut self, path: impl AsRef<str>, message: impl fmt::Display) {
        self.error.push(&self.draft.location(path), message);
    }

    /// Returns whether no error has been recorded.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.error.is_empty()
    }

    /// Returns the resolved table.
    ///
    /// # Errors
    /// Returns all recorded errors, if there are any.
    pub fn finish(self) -> Result<Table, Error> {
        self.error.or(self.table)
    }
}

struct Resolver<'a, 'b> {
    base_dir: &'b Path,
    resolved: Resolved<'a>,
}

impl Resolver<'_, '_> {
    /// Derives `workers.device` from `workers.gpus`, before any other setting depends on it.
    fn derive_device(&mut self) {
        let is_omitted = self.resolved.draft.value(keys::workers::DEVICE).is_none();
        let table = &mut self.resolved.table;
        let device = match (
            table.get(keys::workers::GPUS),
            table.get(keys::workers::DEVICE),
        ) {
            (Some("0"), Some("auto")) => "cpu",
            (Some(gpus), _) if gpus != "0" && is_omitted => "cuda",
            _ => return,
        };
        table.set(keys::workers::DEVICE, device, Affects::Nothing);
    }

    fn section(&mut self, section: &Section) {
        for key in &section.keys {
            self.key(section, key, &[]);
        }
        let Some(choice) = &section.choice else {
            return;
        };
        let names: Vec<_> = choice.names().collect();
        self.key(section, &choice.key, &names);
        let chosen = self.resolved.table.get(section.path(choice.key.name));
        let chosen = choice
            .alternatives
            .iter()
            .find(|alternative| Some(alternative.name) == chosen);
        // If the choice is invalid, there is no way to determine which other keys apply.
        let Some(chosen) = chosen.copied() else {
            return;
        };
        for key in chosen.keys {
            self.key(section, key, &[]);
        }
        for name in section.names() {
            let is_common = section.keys.iter().any(|key| key.name == name);
            let applies = is_common || name == choice.key.name;
            if !applies && !chosen.keys.iter().any(|key| key.name == name) {
                self.reject_inapplicable_key(section, choice, chosen.name, name);
            }
        }
    }

    /// Records an error if the draft sets a key that belongs only to other alternatives.
    fn reject_inapplicable_key(
        &mut self,
        section: &Section,
        choice: &Choice,
        chosen: &str,
        name: &str,
    ) {
        let path = section.path(name);
        if self.resolved.draft.value(&path).is_none() {
            return;
        }
        let owners: Vec<_> = choice.owners(name);
        let owners: Vec<_> = owners.iter().map(|name| format!("{name:?}")).collect();
        let owners = match owners.split_last() {
            Some((last, others)) if !others.is_empty() => {
                format!("{} and {last}", others.join(", "))
            }
            _ => owners.join(""),
        };
        let selector = choice.key.name;
        let message = format!("{path} applies only to {owners}, but {selector} is {chosen:?}");
        self.resolved
            .refuse(&path, format!("{message}; remove it or change {selector}"));
    }

    /// Stores the value of a key, or its default. If the key selects an alternative, `names` lists
    /// the alternatives.
    fn key(&mut self, section: &Section, key: &Key, names: &[&str]) {
        let path = section.path(key.name);
        let value = self.resolved.draft.value(&path);
        let text = match (value, key.default) {
            (Some(value), _) => match self.validate(&path, key, value, names) {
                Ok(text) => text,
                Err(message) => return self.resolved.refuse(&path, message),
            },
            (None, Default::Value(_)) => key.default.value().to_owned(),
            (None, Default::Absent(_)) => return,
            (None, Default::Required(_)) => {
                let message = self.resolved.draft.missing(&path, &key.example_line());
                return self.resolved.refuse(&path, message);
            }
        };
        let is_default = matches!(key.default, Default::Value(_)) && key.default.value() == text;
        let affects = if key.is_added_later && is_default {
            Affects::Nothing
        } else if key.incompatible == Some(text.as_str()) {
            Affects::State
        } else {
            key.affects
        };
        self.resolved.table.set(&path, text, affects);
    }

    /// Validates a value, and returns the text to store in the table, or an error message.
    fn validate(
        &self,
        path: &str,
        key: &Key,
        value: &Value,
        names: &[&str],
    ) -> Result<String, String> {
        let type_error = || {
            let found = value.describe();
            let expected = key.kind.type_description();
            format!(
                "{path} is {found}; expected {expected}, e.g. {}",
                key.example_line()
            )
        };
        match (key.kind, value) {
            (Kind::Integer { min, max }, Value::Integer(integer)) => {
                match u64::try_from(*integer) {
                    Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
                    _ => Err(format!(
                        "{path} is {integer}; expected an integer from {min} to {max}"
                    )),
                }
            }
            (Kind::Number { low, high }, Value::Integer(_) | Value::Number(_)) => {
                let number = match value {
                    Value::Integer(integer) => *integer as f64,
                    Value::Number(number) => *number,
                    _ => return Err(type_error()),
                };
                if (low, high).contains(&number) {
                    return Ok(Value::Number(number).to_text());
                }
                let expected = format!(
                    "expected a number {} and {}",
                    describe_lower_bound(low),
                    describe_upper_bound(high)
                );
                Err(format!("{path} is {number:?}; {expected}"))
            }
            (Kind::Integers { max_len, max }, Value::Integers(values)) => {
                let is_in_range = |value: &i64| (1..=i64::from(max)).contains(value);
                if (1..=max_len).contains(&values.len()) && values.iter().all(is_in_range) {
                    return Ok(value.to_text());
                }
                let expected = format!("1 to {max_len} integers, each from 1 to {max}");
                Err(format!(
                    "{path} is {}; expected {expected}",
                    value.describe()
                ))
            }
            (Kind::Path, Value::Text(text)) => self.path(path, text),
            (
                Kind::Choice {
                    noun,
                    names: key_names,
                },
                Value::Text(text),
            ) => {
                let names = if names.is_empty() { key_names } else { names };
                if names.contains(&text.as_str()) {
                    return Ok(text.clone());
                }
                Err(unknown_value_message(noun, text, names))
            }
            (Kind::Device, Value::Text(text)) => match text.parse::<DeviceSpec>() {
                Ok(device) => Ok(device.to_string()),
                Err(_) => Err(unknown_value_message("device", text, &DeviceSpec::NAMES)),
            },
            (Kind::Text | Kind::TextOrNumber, Value::Text(_))
            | (Kind::Flag, Value::Flag(_))
            | (Kind::TextList, Value::TextList(_))
            | (Kind::TextOrNumber, Value::Integer(_) | Value::Number(_)) => Ok(value.to_text()),
            _ => Err(type_error()),
        }
    }

    fn path(&self, path: &str, text: &str) -> Result<String, String> {
        const MAX_BYTES: usize = 4096;
        let problem = if text.is_empty() || text.len() > MAX_BYTES || text.contains('\0') {
            format!("expected a path of 1 to {MAX_BYTES} bytes without a NUL byte")
        } else if text.starts_with('~') {
            "\"~\" is not expanded here; use an absolute path, or one relative to the job file"
                .to_owned()
        } else {
            return Ok(resolve_path(self.base_dir, text).display().to_string());
        };
        Err(format!("{path} is {}; {problem}", quoted(text)))
    }
}

fn unknown_value_message(noun: &str, text: &str, names: &[&str]) -> String {
    let list: Vec<_> = names.iter().map(|name| format!("{name:?}")).collect();
    let suggestion = closest_match(text, names.iter().copied());
    let hint = suggestion.map(|suggestion| format!("; did you mean {suggestion:?}?"));
    let text = quoted(text);
    let list = list.join(", ");
    let hint = hint.unwrap_or_default();
    format!("unknown {noun} {text}; expected one of {list}{hint}")
}

fn describe_lower_bound(low: Bound<f64>) -> String {
    match low {
        Included(low) => format!("of at least {low:?}"),
        Excluded(low) => format!("above {low:?}"),
        Bound::Unbounded => String::new(),
    }
}

fn describe_upper_bound(high: Bound<f64>) -> String {
    match high {
        Included(high) => format!("at most {high:?}"),
        Excluded(high) => format!("below {high:?}"),
        Bound::Unbounded => String::new(),
    }
}
