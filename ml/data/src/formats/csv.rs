//! Tables as text: a sample a row, with features and a class.
//!
//! `look` finds out how a table is written and what its columns hold, and makes a `reading` of it. By that alone
//! `write` makes the samples. Both read rows by `records`, and understand a field by `cell`.
//! A model carries the `preparation` of its samples, by which `new_rows` reads other tables for it.

mod cell;
mod look;
mod new_rows;
mod options;
mod preparation;
mod reading;
mod records;
mod write;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Key, Kind};

use self::options::Options;
use super::{DataHints, Format, Refusal, hint};

pub use self::new_rows::{NewRows, Row};
pub use self::options::{Fill, Label};
pub use self::preparation::{Field, MAX_PREPARED, Preparation};

/// Its line in the list.
pub static FORMAT: Format = Format {
    name: "csv",
    about: "a table as text, a row a line",
    keys: &KEYS,
    has_tokens: false,
    fits: look::fits,
    hints,
    look: |head, hints| look::find(head, &options(hints)),
    write: write::write,
};

const KEYS: [Key; 7] = [
    Key::wholes("shape", 3, 1 << 24, "[1, 8, 8]").about(
        "One sample, [channels, height, width] or [features]; default: what the file has, as a square for images.",
    ),
    Key::whole("num_classes", 2, 1 << 16, "10")
        .about("How many classes there are; default: as many as the file has."),
    hint(Key::of("label", Kind::TextOrNumber, "\"species\"")).about(
        "The column with the classes: its name, its number from 1, \"first\" or \"last\"; default: found in the \
         file.",
    ),
    hint(Key::of("columns", Kind::Texts, "[\"length\", \"width\"]"))
        .about("The columns to learn from, by name or number; default: all but the label."),
    hint(Key::of("missing", Kind::TextOrNumber, "\"mean\"")).about(
        "What takes the place of a missing value: \"mean\", a number, or \"drop\" to leave its row out; default: a \
         missing value is refused.",
    ),
    hint(Key::of("standardize", Kind::Flag, "false"))
        .about("true gives every feature mean 0 and deviation 1 over the training samples."),
    Key::positive("scale", "1.0")
        .or_example()
        .about("Features are divided by this."),
];

fn options(hints: &DataHints) -> Options<'_> {
    Options {
        label: hints.label.as_ref(),
        columns: &hints.columns,
        missing: hints.missing,
        standardize: hints.standardize,
        num_features: hints.num_features,
        num_classes: hints.num_classes,
    }
}

fn hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    hints.label = match draft.value("data.label") {
        Some(Value::Text(name)) => match name.as_str() {
            "first" => Some(Label::First),
            "last" => Some(Label::Last),
            name => Some(Label::Name(name.to_owned())),
        },
        Some(Value::Whole(number @ 1..)) => Some(Label::Number(
            usize::try_from(*number).unwrap_or(usize::MAX),
        )),
        Some(other) => {
            let found = other.describe();
            let expected = "columns count from 1, and have names where the file has a header";
            refusals.push(("label", format!("data.label is {found}; {expected}")));
            None
        }
        None => None,
    };
    hints.missing = match draft.value("data.missing") {
        Some(Value::Text(name)) if name == "mean" => Some(Fill::Mean),
        Some(Value::Text(name)) if name == "drop" => Some(Fill::Drop),
        Some(Value::Whole(value)) => Some(Fill::Value(*value as f64)),
        Some(Value::Number(value)) => Some(Fill::Value(*value + 0.0)),
        Some(other) => {
            let found = other.describe();
            let expected = "expected \"mean\", a number, or \"drop\" to leave such rows out";
            refusals.push(("missing", format!("data.missing is {found}; {expected}")));
            None
        }
        None => None,
    };
    if let Some(Value::Texts(columns)) = draft.value("data.columns") {
        hints.columns.clone_from(columns);
    }
    hints.standardize = matches!(draft.value("data.standardize"), Some(Value::Flag(true)));
    refusals
}

#[cfg(test)]
mod tests;
