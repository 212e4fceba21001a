//! Parses and validates hints: the job keys that guide the inspection of a data file. The
//! inspection produces parse settings, which the job stores in `data.reading`.

use std::path::Path;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{Affects, Error, JobDraft, Key, Resolved, Schema, Section, Table};

use crate::formats::{DataHints, FORMATS, Format, KeyError};
use crate::keys;
use crate::objective::Objective;

/// Parses the hints of a job file.
///
/// # Errors
/// Returns an error for values that are invalid regardless of the data file's contents.
pub fn hints(draft: &JobDraft) -> Result<DataHints, Error> {
    let configured = draft.text(keys::FORMAT).and_then(Format::named);
    // An unknown format is rejected when the whole job file is resolved.
    let format = configured.unwrap_or(FORMATS[0]);
    let section = Section {
        name: "data",
        keys: hint_keys(format).copied().collect(),
        choice: None,
    };
    let schema = Schema {
        sections: vec![section],
    };
    let mut resolved = draft.resolve(&schema, Path::new("/"));
    let (hints, key_errors) = parse_hints(draft, format);
    report_errors(&mut resolved, key_errors);
    resolved.finish().map(|_| hints)
}

/// Whether a job file sets any hint, which requires inspecting the data file.
#[must_use]
pub fn has_hints(draft: &JobDraft) -> bool {
    all_hint_keys().any(|key| draft.value(key.path).is_some())
}

/// Rejects invalid hints. Also rejects hints if the data file was hashed but not inspected, because
/// they would be silently ignored.
pub fn validate_hints(resolved: &mut Resolved<'_>, data_digest: &str) {
    let configured = resolved.table.get(keys::FORMAT).and_then(Format::named);
    // An unknown format has already been rejected.
    let Some(format) = configured else {
        return;
    };
    let draft = resolved.draft();
    let (_, mut key_errors) = parse_hints(draft, format);
    let value = |key: &Key| draft.value(key.path);
    let first_hint = hint_keys(format).find(|key| value(key).is_some());
    if let Some(key) = first_hint
        && !data_digest.is_empty()
        && draft.value(keys::READING).is_none()
    {
        let expected = "submit the job with the muster command, which inspects it";
        let message = format!(
            "{} requires inspecting the data file first; {expected}",
            key.path
        );
        key_errors.push((key.path, message));
    }
    // The column named "2" may differ from column 2. The job's resolved settings store strings
    // unquoted, so add quotes to distinguish the two.
    let quoted = |key: &'static Key| match value(key) {
        Some(Value::Text(text)) if text.parse::<f64>().is_ok() => {
            Some((key.path, format!("{text:?}")))
        }
        _ => None,
    };
    let numeric_names: Vec<(&str, String)> = hint_keys(format).filter_map(quoted).collect();
    report_errors(resolved, key_errors);
    for (path, text) in numeric_names {
        resolved.table.set(path, text, Affects::Nothing);
    }
}

/// Returns a job's hints as key-value pairs. Jobs with equal hints read their files the same way.
#[must_use]
pub fn hint_values(table: &Table) -> Vec<(String, String)> {
    let is_hint = |path: &str| all_hint_keys().any(|key| key.path == path);
    let hints = table.iter().filter(|(key, _)| is_hint(key));
    hints
        .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
        .collect()
}

/// Returns the hint keys of a format.
fn hint_keys(format: &'static Format) -> impl Iterator<Item = &'static Key> {
    let keys = format.keys.iter();
    keys.filter(|key| key.affects == Affects::Nothing)
}

fn all_hint_keys() -> impl Iterator<Item = &'static Key> {
    FORMATS.into_iter().flat_map(hint_keys)
}

fn report_errors(resolved: &mut Resolved<'_>, key_errors: Vec<KeyError>) {
    for (path, message) in key_errors {
        resolved.refuse(path, message);
    }
}

/// Reads the hints of a job file, and returns them with an error for each invalid one.
fn parse_hints(draft: &JobDraft, format: &'static Format) -> (DataHints, Vec<KeyError>) {
    let mut hints = DataHints::for_format(format);
    if let Some(Value::Integers(sizes)) = draft.value(keys::SHAPE) {
        let sizes = sizes.iter();
        let sizes = sizes.map(|size| usize::try_from(*size).unwrap_or(usize::MAX));
        hints.num_features = Some(sizes.fold(1, usize::saturating_mul));
    }
    if let Some(Value::Integer(number)) = draft.value(format.num_classes_key()) {
        hints.num_classes = u32::try_from(*number).ok();
    }
    let objective = draft.text(keys::OBJECTIVE).and_then(Objective::named);
    hints.objectives.extend(objective);
    let key_errors = (format.hints)(draft, &mut hints);
    (hints, key_errors)
}
