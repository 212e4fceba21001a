//! Ids of tokens that another program has written, little-endian: with a header before them, or as they are.
//!
//! `look` finds out the type of the ids, and `write` makes the samples of them; `header` knows the headers.

mod header;
mod look;
mod reading;
mod write;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Key};

use super::{DataHints, Format, Refusal, hint};

pub use self::reading::TokenType;

/// Its line in the list.
pub static FORMAT: Format = Format {
    name: "tokens",
    about: "ids of tokens",
    keys: &KEYS,
    has_tokens: true,
    // Any bytes may be ids.
    fits: |_, _| true,
    hints,
    look: |head, hints| look::find(head, hints.token_type, hints.num_classes),
    write: write::write,
};

const TYPES: [&str; 4] = [
    TokenType::U16.name(),
    TokenType::U32.name(),
    TokenType::I32.name(),
    TokenType::I64.name(),
];

const KEYS: [Key; 2] = [
    Key::whole("vocabulary", 2, 1 << 20, "50257")
        .about("Token ids are the numbers from 0 to one less than this."),
    hint(Key::choice(
        "token_type",
        "type of tokens",
        &TYPES,
        "\"u16\"",
    ))
    .about("\"u16\", \"u32\", \"i32\" or \"i64\", little-endian; default: found in the file."),
];

fn hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<Refusal> {
    if let Some(Value::Text(name)) = draft.value("data.token_type") {
        let mut types = TokenType::ALL.into_iter();
        hints.token_type = types.find(|one| one.name() == name);
    }
    Vec::new()
}

#[cfg(test)]
mod tests;
