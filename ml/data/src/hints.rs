//! What a job file says of its data file before anybody has looked at it. The look follows these hints, and
//! `data.reading` says from then on what came of them.

use std::path::Path;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{Decides, Error, JobDraft, Key, Resolved, Schema, Section, Table};

use crate::formats::{DataHints, FORMATS, Format, Refusal};

/// The hints of a job file.
///
/// # Errors
/// Values that make no sense whatever the file holds.
pub fn hints(draft: &JobDraft) -> Result<DataHints, Error> {
    let named = draft.text("data.format").and_then(Format::named);
    // A name that is none is refused when the whole file is resolved.
    let format = named.unwrap_or(FORMATS[0]);
    let section = Section {
        name: "data",
        keys: hint_keys(format).copied().collect(),
        choice: None,
    };
    let schema = Schema {
        sections: vec![section],
    };
    let mut resolved = draft.resolve(&schema, Path::new("/"));
    let (hints, refusals) = read(draft, format);
    refuse(&mut resolved, refusals);
    resolved.finish().map(|_| hints)
}

/// Whether a job file wants anything of its data file that only a look at it can give.
#[must_use]
pub fn has_hints(draft: &JobDraft) -> bool {
    all_hint_keys().any(|key| draft.value(&path(key.name)).is_some())
}

/// Refuses hints that make no sense, and hints of a job whose file was digested but not looked at: they would be
/// passed over.
pub fn judge(resolved: &mut Resolved<'_>, data_digest: &str) {
    let named = resolved.table.get("data.format").and_then(Format::named);
    // Another name was refused before.
    let Some(format) = named else {
        return;
    };
    let draft = resolved.draft();
    let (_, mut refusals) = read(draft, format);
    let value = |key: &Key| draft.value(&path(key.name));
    let first = hint_keys(format).find(|key| value(key).is_some());
    if let Some(key) = first
        && !data_digest.is_empty()
        && draft.value("data.reading").is_none()
    {
        let expected = "submit the job with the muster command, which does that";
        let message = format!(
            "{} needs a look at the file first; {expected}",
            path(key.name)
        );
        refusals.push((key.name, message));
    }
    // The column that is called "2" may be another one than column 2, and the texts of a table have no quotes.
    let quoted = |key: &'static Key| match value(key) {
        Some(Value::Text(text)) if text.parse::<f64>().is_ok() => {
            Some((path(key.name), format!("{text:?}")))
        }
        _ => None,
    };
    let numbers: Vec<(String, String)> = hint_keys(format).filter_map(quoted).collect();
    refuse(resolved, refusals);
    for (path, text) in numbers {
        resolved.table.set(&path, text, Decides::Nothing);
    }
}

/// The hints of a job by their keys: two jobs for which they are equal want the same of their files.
#[must_use]
pub fn wants(table: &Table) -> Vec<(String, String)> {
    let is_hint = |found: &str| all_hint_keys().any(|key| path(key.name) == found);
    let hints = table.iter().filter(|(key, _)| is_hint(key));
    hints
        .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
        .collect()
}

/// The keys by which a job gives hints on a file of this form.
fn hint_keys(format: &'static Format) -> impl Iterator<Item = &'static Key> {
    let keys = format.keys.iter();
    keys.filter(|key| key.decides == Decides::Nothing)
}

fn all_hint_keys() -> impl Iterator<Item = &'static Key> {
    FORMATS.into_iter().flat_map(hint_keys)
}

/// The path of a key of the section `[data]`.
fn path(name: &str) -> String {
    format!("data.{name}")
}

fn refuse(resolved: &mut Resolved<'_>, refusals: Vec<Refusal>) {
    for (name, message) in refusals {
        resolved.refuse(&path(name), message);
    }
}

/// Reads the hints of a job file, and refuses those that make no sense.
fn read(draft: &JobDraft, format: &'static Format) -> (DataHints, Vec<Refusal>) {
    let mut hints = DataHints::of(format);
    if let Some(Value::Wholes(sizes)) = draft.value("data.shape") {
        let sizes = sizes.iter();
        let sizes = sizes.map(|size| usize::try_from(*size).unwrap_or(usize::MAX));
        hints.num_features = Some(sizes.fold(1, usize::saturating_mul));
    }
    if let Some(Value::Whole(number)) = draft.value(format.num_classes_key()) {
        hints.num_classes = u32::try_from(*number).ok();
    }
    let refusals = (format.hints)(draft, &mut hints);
    (hints, refusals)
}
