//! Keeps the values of `program.variables` out of stored and printed text.
//!
//! Only a job's ranks need the values. Checkpoint manifests and ledgers record the [`digest`] of
//! every value, and output shows the digest of each value that looks like a secret ([`mask`]).
//! Either way a variable becomes `NAME=blake3:` and 32 hex digits, so that two jobs can still be
//! compared. That form is hashed into ledgers and must not change.

use toml_edit::{Array, Value};

/// The job file key.
pub const KEY: &str = "program.variables";

const DIGEST_PREFIX: &str = "blake3:";
const NUM_DIGEST_DIGITS: usize = 32;

/// The words of a name that indicate a secret.
const SECRET_WORDS: [&str; 8] = ["AUTH", "CREDS", "DSN", "KEY", "KEYS", "PASS", "PAT", "PWD"];

/// Like [`SECRET_WORDS`], but these may also end a longer word, as in `PGPASSWORD`.
const SECRET_SUFFIXES: [&str; 14] = [
    "ACCESSKEY",
    "APIKEY",
    "AUTHORIZATION",
    "COOKIE",
    "CREDENTIAL",
    "CREDENTIALS",
    "PASSPHRASE",
    "PASSWD",
    "PASSWORD",
    "PRIVATEKEY",
    "SECRET",
    "SECRETS",
    "TOKEN",
    "WEBHOOK",
];

/// The last words of names whose values only locate a secret, as in `HF_TOKEN_PATH`.
const LOCATION_WORDS: [&str; 4] = ["DIR", "FILE", "PATH", "SOCK"];

/// Returns whether a variable looks like a secret: by its name, or because its value contains a URL
/// with credentials.
#[must_use]
pub fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
    let is_location =
        (words.clone().next_back()).is_some_and(|word| LOCATION_WORDS.contains(&word));
    let has_secret_word = words.any(|word| {
        SECRET_WORDS.contains(&word) || SECRET_SUFFIXES.iter().any(|end| word.ends_with(end))
    });
    let has_secret_name = has_secret_word && !is_location && name != "PWD";
    !value.is_empty() && (has_secret_name || has_url_credentials(value))
}

/// Returns whether `text` contains a URL with a password. In an HTTP URL, a user name alone is
/// usually an access token.
fn has_url_credentials(text: &str) -> bool {
    let mut parts = text.split("://").zip(text.split("://").skip(1));
    parts.any(|(before, after)| {
        let authority = after.split(['/', ' ']).next().unwrap_or_default();
        let is_http = before.ends_with("http") || before.ends_with("https");
        let user = authority.rsplit_once('@');
        user.is_some_and(|(user, _)| is_http || user.contains(':'))
    })
}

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

/// Masks the variables in the reason of a world. Earlier builds recorded their values there.
#[must_use]
pub fn mask_reason(reason: &str) -> String {
    const START: &str = "program.variables was ";
    let mut masked = String::new();
    let mut rest = reason;
    while let Some(position) = rest.find(START) {
        masked.push_str(&rest[..position]);
        rest = &rest[position..];
        for phrase in [START, "not set", " and is "] {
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
    let parsed = list.parse::<Value>().ok();
    let items = parsed.as_ref().and_then(Value::as_array);
    let items = items.and_then(|items| items.iter().map(Value::as_str).collect::<Option<Vec<_>>>());
    let Some(items) = items else {
        return digest_value(list);
    };
    let replaced = items.iter().map(|item| replace_value(item, is_selected));
    replaced.collect::<Array>().to_string()
}

fn replace_value(variable: &str, is_selected: fn(&str, &str) -> bool) -> String {
    match variable.split_once('=') {
        Some((name, value)) if is_selected(name, value) => {
            format!("{name}={}", digest_value(value))
        }
        _ => variable.to_owned(),
    }
}

/// Returns whether a variable's value has been replaced with its digest.
#[must_use]
pub fn is_digest(value: &str) -> bool {
    value.strip_prefix(DIGEST_PREFIX).is_some_and(|digits| {
        digits.len() == NUM_DIGEST_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

fn digest_value(value: &str) -> String {
    if is_digest(value) {
        return value.to_owned();
    }
    let hash = blake3::Hash::from(blake3::derive_key("muster variable 1", value.as_bytes()));
    format!("{DIGEST_PREFIX}{}", &hash.to_hex()[..NUM_DIGEST_DIGITS])
}

#[cfg(test)]
mod tests;
