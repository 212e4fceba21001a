//! Reads a TOML document and overrides into a draft (a parsed job file), checking keys and types
//! and recording source locations.

use std::ops::Range;

use toml_edit::{Item, TableLike};

use super::{JobDraft, LocatedValue, Override, Value};
use crate::job::closest_match::closest_match;
use crate::job::error::{Error, escaped, quoted};
use crate::job::key::{Key, Kind};
use crate::job::keys;
use crate::job::schema::{Schema, Section};
use crate::job::variables::mask_variable;

/// A draft under construction.
pub(super) struct DraftReader<'a> {
    pub(super) schema: &'a Schema,
    pub(super) text: &'a str,
    pub(super) draft: &'a mut JobDraft,
    pub(super) error: Error,
}

/// Returns `file:line` for a span of `text`.
pub(super) fn format_location(file_name: &str, text: &str, span: Option<Range<usize>>) -> String {
    let Some(span) = span else {
        return file_name.to_owned();
    };
    // An error at the end of the text belongs to the last line, not to the one after it.
    let start = span.start.min(text.trim_end().len());
    let line = 1 + text
        .bytes()
        .take(start)
        .filter(|byte| *byte == b'\n')
        .count();
    format!("{file_name}:{line}")
}

impl DraftReader<'_> {
    fn location(&self, span: Option<Range<usize>>) -> String {
        format_location(&self.draft.file_name, self.text, span)
    }

    /// Reads the sections and keys of the file.
    pub(super) fn read_document(&mut self, root: &dyn TableLike) {
        for (name, item) in root.iter() {
            if self.error.is_full() {
                return;
            }
            let span = root
                .key(name)
                .and_then(toml_edit::Key::span)
                .or_else(|| item.span());
            let location = self.location(span);
            // A quoted key may contain a dot, but is not a path.
            if !name.contains('.') && self.schema.has(name) {
                self.value(name, item, location);
            } else if let Some(section) = self.schema.section(name)
                && !name.is_empty()
            {
                match item.as_table_like() {
                    Some(table) => self.section(section, table, location),
                    None => self.error.push(
                        &location,
                        format!(
                            "{name} is {}; expected a section: [{name}] followed by its keys",
                            describe(item)
                        ),
                    ),
                }
            } else if item.is_table_like() || item.is_array_of_tables() {
                self.error.push(&location, self.unknown_section(name));
            } else {
                self.error.push(&location, self.unknown_key("", name));
            }
        }
    }

    fn section(&mut self, section: &Section, table: &dyn TableLike, location: String) {
        self.draft.sections.insert(section.name, location);
        for (name, item) in table.iter() {
            if self.error.is_full() {
                return;
            }
            let span = table
                .key(name)
                .and_then(toml_edit::Key::span)
                .or_else(|| item.span());
            let location = self.location(span);
            if section.all_keys().any(|key| key.name == name) {
                self.value(&section.path(name), item, location);
            } else {
                self.error
                    .push(&location, self.unknown_key(section.name, name));
            }
        }
    }

    /// Stores a value if one of the keys at `path` accepts its type, and records an error
    /// otherwise.
    fn value(&mut self, path: &str, item: &Item, location: String) {
        let keys = self.schema.find(path);
        match keys.iter().find_map(|key| read(key.kind, item)) {
            Some(value) => {
                let located = LocatedValue { value, location };
                self.draft.values.insert(path.to_owned(), located);
            }
            None => self.error.push(&location, wrong_type(path, &keys, item)),
        }
    }

    /// Applies overrides, which replace the values from the file.
    pub(super) fn apply_overrides(&mut self, overrides: &[Override]) {
        for alternatives in [
            [keys::built_in::EPOCHS.path(), keys::built_in::STEPS.path()],
            [
                keys::checkpoint::EVERY.path(),
                keys::checkpoint::EVERY_STEPS.path(),
            ],
        ] {
            if overrides
                .iter()
                .any(|setting| alternatives.contains(&setting.path.as_str()))
            {
                self.draft.remove_keys(|path| alternatives.contains(&path));
            }
        }
        for setting in overrides {
            let location = setting.location();
            let (section, name) = setting.path.split_once('.').unwrap_or(("", &setting.path));
            let keys = self.schema.find(&setting.path);
            if !keys.is_empty() {
                let as_string = || Item::Value(toml_edit::Value::from(setting.text.as_str()));
                let is_text = keys.iter().all(|key| key.kind.is_text());
                let item = match setting.text.parse::<toml_edit::Value>() {
                    // `--set name=7` means the string "7", even though TOML would parse an integer.
                    Ok(value) if !is_text || value.is_str() => Item::Value(value),
                    _ => as_string(),
                };
                self.value(&setting.path, &item, location);
            } else if let Some(section) = self.schema.section(&setting.path) {
                let example = section.names().first().map(|name| section.path(name));
                let path = section.name;
                let example = example.unwrap_or_default();
                self.error.push(
                    &location,
                    format!("{path} is a section; set one of its keys, e.g. --set {example}=..."),
                );
            } else if self.schema.section(section).is_some() {
                self.error.push(&location, self.unknown_key(section, name));
            } else {
                self.error.push(&location, self.unknown_section(section));
            }
        }
    }

    fn unknown_key(&self, section: &str, name: &str) -> String {
        let is_top = section.is_empty();
        let context = if is_top {
            "at the top level".to_owned()
        } else {
            format!("in [{section}]")
        };
        let unknown = format!("unknown key {} {context}", quoted(name));
        let names = self.schema.section(section).map(Section::names);
        let names = names.unwrap_or_default();
        if let Some(suggestion) = closest_match(name, names.iter().copied()) {
            return format!("{unknown}; did you mean {suggestion:?}?");
        }
        let sections = self.schema.sections.iter();
        let all_keys: Vec<_> = sections
            .flat_map(|section| section.names().into_iter().map(|name| (name, section.name)))
            .collect();
        if let Some(suggestion) = closest_match(name, all_keys.iter().map(|(name, _)| *name)) {
            let sections = all_keys.iter().filter(|(name, _)| *name == suggestion);
            let sections: Vec<_> = sections
                .map(|(_, section)| format!("[{section}]"))
                .collect();
            let sections = sections.join(" or ");
            return format!("{unknown}; did you mean {suggestion:?} in {sections}?");
        }
        let names = names.join(", ");
        if is_top {
            let sections = self.schema.section_names().join(", ");
            format!("{unknown}; expected {names} or a section: {sections}")
        } else {
            format!("{unknown}; expected one of {names}")
        }
    }

    fn unknown_section(&self, name: &str) -> String {
        let unknown = format!("unknown section [{}]", escaped(name));
        let names = self.schema.section_names();
        match closest_match(name, names.iter().copied()) {
            Some(suggestion) => format!("{unknown}; did you mean [{suggestion}]?"),
            None => format!("{unknown}; expected one of {}", names.join(", ")),
        }
    }
}

/// Converts `item` to a value of `kind`. Returns `None` if the types do not match.
fn read(kind: Kind, item: &Item) -> Option<Value> {
    let integer = || item.as_integer().map(Value::Integer);
    // An integer is accepted as a number and converted to the nearest f64.
    let number = || {
        let number = item.as_float();
        let number = number.or_else(|| item.as_integer().map(|value| value as f64));
        number.filter(|value| value.is_finite()).map(Value::Number)
    };
    let text = || item.as_str().map(|text| Value::Text(text.to_owned()));
    match kind {
        Kind::Integer { .. } => integer(),
        Kind::Number { .. } => number(),
        Kind::Text | Kind::Path | Kind::Choice { .. } | Kind::Device => text(),
        Kind::Integers { .. } => {
            let values = item.as_array()?.iter().map(toml_edit::Value::as_integer);
            values.collect::<Option<Vec<i64>>>().map(Value::Integers)
        }
        Kind::Flag => item.as_bool().map(Value::Flag),
        Kind::TextList => read_strings(item).map(Value::TextList),
        Kind::TextOrNumber => text().or_else(integer).or_else(number),
    }
}

/// Reads a list of strings: an array, whose integers are converted to strings, or one
/// comma-separated string as typed on a command line.
fn read_strings(item: &Item) -> Option<Vec<String>> {
    if let Some(text) = item.as_str() {
        // Strip brackets only as a pair, because a name such as "height [m]" may end with one.
        let inner = text.strip_prefix('[');
        let inner = inner.and_then(|inner| inner.strip_suffix(']'));
        let parts = inner.unwrap_or(text).split(',');
        return Some(parts.map(|part| part.trim().to_owned()).collect());
    }
    let text = |value: &toml_edit::Value| {
        let number = || value.as_integer().map(|value| value.to_string());
        value.as_str().map(str::to_owned).or_else(number)
    };
    item.as_array()?.iter().map(text).collect()
}

/// Returns the message for a value whose type no key at `path` accepts.
fn wrong_type(path: &str, keys: &[&Key], item: &Item) -> String {
    let mut expected = Vec::new();
    let mut lines = Vec::new();
    for key in keys {
        if !expected.contains(&key.kind.type_description()) {
            expected.push(key.kind.type_description());
            lines.push(key.example_line());
        }
    }
    let found = describe(item);
    let expected = expected.join(" or ");
    let line = lines.join(" or ");
    format!("{path} is {found}; expected {expected}, e.g. {line}")
}

/// Describes an item for an error message: its type, and its value if that is short.
fn describe(item: &Item) -> String {
    match item {
        Item::Value(toml_edit::Value::String(text)) => {
            format!("the string {}", quoted(&mask_variable(text.value())))
        }
        Item::Value(toml_edit::Value::Integer(value)) => {
            format!("the integer {}", value.value())
        }
        Item::Value(toml_edit::Value::Float(value)) => format!("the number {:?}", value.value()),
        Item::Value(toml_edit::Value::Boolean(value)) => format!("the boolean {}", value.value()),
        Item::Value(toml_edit::Value::Datetime(_)) => "a date".to_owned(),
        Item::Value(toml_edit::Value::Array(array)) => {
            // Show the first entry of the wrong type, because that makes the array invalid.
            let invalid_entry = array.iter().find(|entry| !entry.is_integer());
            match invalid_entry {
                Some(entry) => format!("an array with {}", describe(&Item::Value(entry.clone()))),
                None => "an array".to_owned(),
            }
        }
        Item::Value(toml_edit::Value::InlineTable(_)) | Item::Table(_) => "a table".to_owned(),
        Item::ArrayOfTables(_) => "an array of tables".to_owned(),
        Item::None => "nothing".to_owned(),
    }
}
