//! Reads a program's arguments for display: splits them into settings, so that a table can show
//! only those that differ, and masks those that look like secrets.

mod masking;

use std::collections::BTreeMap;

pub use self::masking::{digest_secrets, mask_command, mask_text, secret_values, with_digests};
use super::keys;
use super::string_list::parse_strings;

/// The values of a job's settings, by key.
type Settings = BTreeMap<String, String>;

/// The start of the keys for words that belong to no option.
const POSITION_PREFIX: &str = "ARG ";

/// Replaces the command with one entry for each option, assignment and other word.
pub fn split_command(settings: &mut Settings) {
    let command = settings
        .remove(keys::program::COMMAND.path())
        .unwrap_or_default();
    let command = parse_strings(&command).unwrap_or_default();
    let mut option = None;
    let mut positions = 0..;
    let mut values = BTreeMap::<String, Vec<&str>>::new();
    for word in &command {
        let is_option = word.starts_with('-') && word.parse::<f64>().is_err();
        let assignment = word
            .split_once('=')
            .filter(|(name, _)| !name.contains(char::is_whitespace));
        let (key, value) = match (assignment, option) {
            (Some((name, value)), _) if is_option => (name.to_owned(), Some(value)),
            (Some((name, value)), _) => (format!("{name}="), Some(value)),
            (None, _) if is_option => (word.clone(), None),
            (None, Some(option)) => (String::clone(option), Some(word.as_str())),
            (None, None) => {
                let position: u32 = positions.next().unwrap_or_default();
                (format!("{POSITION_PREFIX}{position}"), Some(word.as_str()))
            }
        };
        if is_option || assignment.is_some() {
            option = value.is_none().then_some(word);
        }
        values.entry(key).or_default().extend(value);
    }
    for (key, words) in values {
        let text = if words.is_empty() {
            "yes".to_owned()
        } else {
            words.join(" ")
        };
        settings.insert(key, text);
    }
}

/// Whether [`split_command`] has made a key.
#[must_use]
pub fn is_argument(key: &str) -> bool {
    key.starts_with('-') || key.ends_with('=') || key.starts_with(POSITION_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_style_of_argument_gets_a_key() {
        let command = r#"["python", "a.py", "--bias", "-1e-3", "--sizes", "8", "4", "--amp", "--lr=0.1", "x", "net.depth=2"]"#;
        let mut settings =
            Settings::from([(keys::program::COMMAND.to_string(), command.to_owned())]);
        split_command(&mut settings);
        let entries = Vec::from_iter(settings.iter().map(|(key, text)| format!("{key}: {text}")));
        assert_eq!(
            entries.join(", "),
            "--amp: yes, --bias: -1e-3, --lr: 0.1, --sizes: 8 4, ARG 0: python, ARG 1: a.py, ARG 2: x, net.depth=: 2"
        );
        assert!(settings.keys().all(|key| is_argument(key)));
    }
}
