//! Keeps the values of `program.variables` out of stored and printed text.
//!
//! Only a job's ranks need the values. Checkpoint manifests and ledgers record the [`digest`] of
//! every value, and output shows the digest of each value that looks like a secret ([`mask`]).
//! Either way a variable becomes `NAME=blake3:...`.

use toml_edit::Array;

use super::arguments;
use super::secrets::{self, is_secret};
use super::string_list::parse_strings;

/// Replaces every value in a list of variables, given in TOML syntax, with its digest. A value that
/// is already a digest is kept.
#[must_use]
pub fn digest(list: &str) -> String {
    replace_values(list, |_, _| true)
}

/// Like [`digest`], but replaces only the values that look like secrets.
#[must_use]
pub fn mask(list: &str) -> String {
    replace_values(list, is_secret)
}

/// Masks the variables and the arguments that the reason of a world quotes.
#[must_use]
pub fn mask_reason(reason: &str) -> String {
    let masked = mask_lists(reason, "program.variables was ", mask);
    mask_lists(&masked, "program.command was ", arguments::digest_secrets)
}

/// Applies `mask` to the old and the new value of each change that begins with `start`.
fn mask_lists(reason: &str, start: &str, mask: fn(&str) -> String) -> String {
    let mut masked = String::new();
    let mut rest = reason;
    while let Some(position) = rest.find(start) {
        masked.push_str(&rest[..position]);
        rest = &rest[position..];
        for phrase in [start, "not set", " and is "] {
            let Some(after) = rest.strip_prefix(phrase) else {
                continue;
            };
            let (list, after) = after.split_at(list_len(after));
            masked.push_str(phrase);
            if !list.is_empty() {
                masked.push_str(&mask(list));
            }
            rest = after;
        }
    }
    masked + rest
}

/// Returns the length of the TOML array of strings at the start of `text`, or 0 if there is none.
/// An array without an end extends to the end of the text.
fn list_len(text: &str) -> usize {
    let Some(mut rest) = text.as_bytes().strip_prefix(b"[") else {
        return 0;
    };
    loop {
        rest = match rest {
            [] => return text.len(),
            [b']', after @ ..] => return text.len() - after.len(),
            [quote @ (b'"' | b'\''), ..] => skip_string(rest, *quote),
            [_, after @ ..] => after,
        };
    }
}

/// Returns the bytes after the TOML string at the start of `text`.
fn skip_string(text: &[u8], quote: u8) -> &[u8] {
    let quotes = [quote; 3];
    let delimiter = &quotes[..if text.starts_with(&quotes) { 3 } else { 1 }];
    let mut rest = &text[delimiter.len()..];
    while !rest.is_empty() && !rest.starts_with(delimiter) {
        let is_escape = quote == b'"' && rest[0] == b'\\';
        rest = rest.get(1 + usize::from(is_escape)..).unwrap_or_default();
    }
    // The content of a multi-line string may end with quotes.
    &rest[rest.iter().take_while(|byte| **byte == quote).count()..]
}

/// Masks one `NAME=value` string.
pub(super) fn mask_variable(variable: &str) -> String {
    replace_value(variable, is_secret)
}

fn replace_values(list: &str, is_selected: fn(&str, &str) -> bool) -> String {
    let Some(items) = parse_strings(list) else {
        return secrets::digest(list);
    };
    let replaced = items.iter().map(|item| replace_value(item, is_selected));
    replaced.collect::<Array>().to_string()
}

fn replace_value(variable: &str, is_selected: fn(&str, &str) -> bool) -> String {
    match variable.split_once('=') {
        Some((name, value)) if is_selected(name, value) => {
            format!("{name}={}", secrets::digest(value))
        }
        _ => variable.to_owned(),
    }
}

#[cfg(test)]
mod tests;
