//! Finds the arguments that look like secrets ([`is_secret`]), and replaces them.

use toml_edit::Array;

use crate::job::secrets::{self, is_digest, is_generated, is_secret};
use crate::job::string_list::parse_strings;

const MASK: &str = "***";
const QUOTES: [char; 2] = ['"', '\''];

/// The characters that separate the words of scripts, lists, JSON and queries, besides spaces.
const SEPARATORS: &str = "\"',;&|(){}[]?\\";

/// The length up to which a number is taken for a setting, as in `--num-keys 4`.
const MAX_PLAIN_NUMBER_LEN: usize = 5;

/// A function that returns the replacement of a secret.
type Replace<'a> = &'a mut dyn FnMut(&str) -> String;

/// Replaces the secrets in a command with their digests, so that commands can still be compared.
#[must_use]
pub fn with_digests(command: &[String]) -> Vec<String> {
    replace_in_command(command, &mut secrets::digest)
}

/// Like [`with_digests`], for a command in TOML syntax. One without secrets keeps its exact text.
#[must_use]
pub fn digest_secrets(list: &str) -> String {
    let Some(command) = parse_strings(list) else {
        return replace_in_text(list, &mut secrets::digest);
    };
    let digested = with_digests(&command);
    if digested == command {
        return list.to_owned();
    }
    Array::from_iter(digested).to_string()
}

/// Returns the secrets in a command.
#[must_use]
pub fn secret_values(command: &[String]) -> Vec<String> {
    let mut values = Vec::new();
    replace_in_command(command, &mut |value| {
        values.push(value.to_owned());
        String::new()
    });
    values
}

/// Replaces the secrets in a command, or their digests, with `***`.
#[must_use]
pub fn mask_command(command: &[String]) -> Vec<String> {
    replace_in_command(command, &mut |_| MASK.to_owned())
}

/// Like [`mask_command`], for a text that quotes commands in the syntax of a shell or of TOML.
#[must_use]
pub fn mask_text(text: &str) -> String {
    replace_in_text(text, &mut |_| MASK.to_owned())
}

/// Replaces the secrets in a command, including those in the script of `sh -c`.
fn replace_in_command(command: &[String], replace: Replace<'_>) -> Vec<String> {
    let mut masked = Vec::new();
    let mut previous = "";
    for word in command {
        let is_script = word.contains(char::is_whitespace) && previous == "-c";
        let is_name = |name: &str| !name.contains(ends_word);
        let assignment = word.split_once('=').filter(|(name, _)| is_name(name));
        masked.push(match assignment {
            _ if is_script => replace_in_text(word, replace),
            _ if follows_name(previous, word) => replace(word),
            Some((name, value)) if is_secret_value(name, value) => {
                format!("{name}={}", replace(value))
            }
            _ if !word.contains(char::is_whitespace) && is_secret("", word) => replace(word),
            _ => replace_in_text(word, replace),
        });
        previous = word;
    }
    masked
}

/// Replaces the secrets in a script, a list such as `a=1,token=x`, JSON, or a message.
fn replace_in_text(text: &str, replace: Replace<'_>) -> String {
    let mut masked = String::new();
    let mut previous = "";
    let mut before_previous = "";
    let mut rest = text;
    while let Some(start) = rest.find(|c| !ends_word(c)) {
        let (gap, after) = rest.split_at(start);
        let mut end = after.find(ends_word).unwrap_or(after.len());
        let word = &after[..end];
        let quote = gap.chars().next_back().filter(|c| QUOTES.contains(c));
        let is_value = match previous {
            _ if gap.contains([';', '&', '|', ')']) => false,
            // As in `"token": "x"` and `environ["TOKEN"] = "x"`.
            ":" | "=" => quote.is_some() && is_secret_value(before_previous, word),
            "Bearer" => before_previous.eq_ignore_ascii_case("Authorization:"),
            _ if previous.ends_with('=') => {
                !gap.contains(char::is_whitespace) && is_secret_value(previous, word)
            }
            _ => follows_name(previous, word),
        };
        masked.push_str(gap);
        if is_value {
            end = quote.and_then(|quote| after.find(quote)).unwrap_or(end);
            masked.push_str(&replace(&after[..end]));
        } else {
            masked.push_str(&replace_in_word(word, replace));
        }
        before_previous = previous;
        previous = word;
        rest = &after[end..];
    }
    masked + rest
}

fn ends_word(c: char) -> bool {
    c.is_whitespace() || SEPARATORS.contains(c)
}

fn replace_in_word(word: &str, replace: Replace<'_>) -> String {
    if is_digest(word) {
        return replace(word);
    }
    match word.split_once('=') {
        Some((name, _)) if is_secret("", name) => return replace(word),
        Some((name, value)) if is_secret_value(name, value) => {
            return format!("{name}={}", replace(value));
        }
        // As in `--model_args=token=x`.
        Some((name, value))
            if let Some((inner, value)) = value.split_once('=')
                && is_secret_value(inner, value) =>
        {
            return format!("{name}={inner}={}", replace(value));
        }
        _ if is_secret("", word) => return replace(word),
        _ => {}
    }
    match word.split_once(':') {
        Some((name, value)) if !value.starts_with('/') && is_secret_value(name, value) => {
            format!("{name}:{}", replace(value))
        }
        _ => word.to_owned(),
    }
}

/// Whether a word is the secret value of the previous one: an option, or a word such as `login`.
fn follows_name(previous: &str, word: &str) -> bool {
    let is_name = !previous.contains(|c| c == '=' || ends_word(c));
    let may_be_value = previous.starts_with('-') || is_generated(word) || is_digest(word);
    is_name && may_be_value && is_secret_value(previous, word)
}

fn is_secret_value(name: &str, value: &str) -> bool {
    let is_plain_number = value.len() <= MAX_PLAIN_NUMBER_LEN && value.parse::<f64>().is_ok();
    let name = name.trim_end_matches('=');
    is_digest(value) || !is_plain_number && !value.starts_with("--") && is_secret(name, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_in_each_style_of_argument() {
        let cases = [
            (
                "a.py|--hf-token|two words|--lr|0.1",
                "a.py|--hf-token|***|--lr|0.1",
            ),
            (
                "--api_key=two words|wandb.key=x1",
                "--api_key=***|wandb.key=***",
            ),
            ("--db|postgres://u:p@h/d?a=b|https://t@h", "--db|***|***"),
            (
                "sh|-c|HF_TOKEN='a b' python a.py --password \"c d\" --x=1",
                "sh|-c|HF_TOKEN='***' python a.py --password \"***\" --x=1",
            ),
            (
                "--args|model=a,token=t0,b=1|--args=token=t0|http://h/?a=1&token=t0&b=2",
                "--args|model=a,token=***,b=1|--args=token=***|http://h/?a=1&token=***&b=2",
            ),
            (
                "sh|-c|export HF_TOKEN=t0; (a --token t0) && wandb login 0123456789abcdef01",
                "sh|-c|export HF_TOKEN=***; (a --token ***) && wandb login ***",
            ),
            (
                r#"{"token": "t0", "lr": "1"}|log={api_key:t0,b:1}|Authorization: Bearer t0"#,
                r#"{"token": "***", "lr": "1"}|log={api_key:***,b:1}|Authorization: Bearer ***"#,
            ),
            (
                "--use-token|--num-keys|4|--token-file|t.txt",
                "--use-token|--num-keys|4|--token-file|t.txt",
            ),
        ];
        for (command, expected) in cases {
            let words = Vec::from_iter(command.split('|').map(str::to_owned));
            assert_eq!(mask_command(&words).join("|"), expected);
            let digested = with_digests(&words);
            assert_eq!(with_digests(&digested), digested);
            assert_eq!(mask_command(&digested).join("|"), expected);
        }
    }

    #[test]
    fn secrets_are_masked_in_a_quoted_list() {
        let text =
            r#"program.command was ["a.py", "--token", "x, é"] and is ["a.py", "--token=y"] now"#;
        let expected =
            r#"program.command was ["a.py", "--token", "***"] and is ["a.py", "--token=***"] now"#;
        assert_eq!(mask_text(text), expected);
    }
}
