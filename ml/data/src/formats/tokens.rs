//! The `tokens` format: little-endian token ids written by another tool, with or without a header.
//!
//! `inspect` detects the integer type of the ids, `write` converts them to samples, and `header`
//! parses the supported headers. `settings` defines the integer types and parse settings.
//!
//! The only *hint* (an optional job key that guides the inspection) is `data.token_type`.

mod header;
mod inspect;
mod settings;
mod write;

use muster_cluster::job::draft::Value;
use muster_cluster::job::{JobDraft, Key};

use super::{DataHints, Format, KeyError};
use crate::keys::{self, hint};

pub use self::settings::TokenType;

/// The registry entry for this format.
pub static FORMAT: Format = Format {
    name: "tokens",
    about: "binary token ids",
    keys: KEYS,
    has_tokens: true,
    // Any bytes could be token ids.
    could_match: |_, _| true,
    hints: parse_hints,
    inspect: |head, hints| inspect::inspect(head, hints.token_type, hints.num_classes),
    write: write::write,
};

const TOKEN_TYPE_NAMES: [&str; 4] = [
    TokenType::U16.name(),
    TokenType::U32.name(),
    TokenType::I32.name(),
    TokenType::I64.name(),
];

muster_cluster::declare_keys! {
    KEYS:
    VOCABULARY: u32 = keys::VOCABULARY.key;
    TOKEN_TYPE: TokenType = hint(Key::choice(
        "data.token_type",
        "token type",
        &TOKEN_TYPE_NAMES,
        "\"u16\"",
    ))
    .about("\"u16\", \"u32\", \"i32\" or \"i64\", little-endian; default: detected from the file.");
}

fn parse_hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<KeyError> {
    if let Some(Value::Text(name)) = draft.value(TOKEN_TYPE) {
        let mut types = TokenType::ALL.into_iter();
        hints.token_type = types.find(|token_type| token_type.name() == name);
    }
    Vec::new()
}

#[cfg(test)]
mod tests;
