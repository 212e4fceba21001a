//! Describes changed settings for people.
//!
//! A coordinator reports a change as text, with both values in TOML syntax. That text is part of the
//! JSON output and of the ledger's hash, so it is reworded only here, for display.

use muster_cluster::job::keys;
use muster_cluster::job::string_list::parse_strings;

/// The wording of a change: `KEY`, `start`, the old value, `middle`, the new value, `end`.
struct Wording {
    start: &'static str,
    middle: &'static str,
    end: &'static str,
    /// The text in place of a missing value.
    unset: &'static str,
}

/// The wording in the reason of a world.
const STORED: Wording = Wording {
    start: " was ",
    middle: " and is ",
    end: " now",
    unset: "not set",
};

/// The wording of a revision's changes.
const DISPLAYED: Wording = Wording {
    start: " changed from ",
    middle: " to ",
    end: "",
    unset: "unset",
};

#[derive(Debug)]
enum Value<'a> {
    Unset,
    Scalar(&'a str),
    List(Vec<String>),
}

/// Rewords one change of a revision. Any other text is returned as it is.
#[must_use]
pub fn describe(change: &str) -> String {
    match reword(change, &DISPLAYED) {
        Some((text, "")) => text,
        _ => change.to_owned(),
    }
}

/// Rewords the changes of a revision, and joins them.
#[must_use]
pub fn describe_all(changes: &[String]) -> String {
    let changes: Vec<String> = changes.iter().map(|change| describe(change)).collect();
    changes.join(", ")
}

/// Splits the reason of a world into its cause, and the reworded list of settings at its end.
#[must_use]
pub fn split_reason(reason: &str) -> (&str, Option<String>) {
    let split = |(position, separator): (usize, &str)| {
        let list = &reason[position + separator.len()..];
        let changes = reword_list(list).filter(|changes| !changes.is_empty())?;
        Some((&reason[..position], Some(changes)))
    };
    (reason.match_indices("; ").find_map(split)).unwrap_or((reason, None))
}

fn reword_list(mut list: &str) -> Option<String> {
    let mut changes = Vec::new();
    while !list.is_empty() {
        let (change, rest) = reword(list, &STORED).or_else(|| changed_file(list))?;
        changes.push(change);
        list = rest.strip_prefix(", ").unwrap_or(rest);
    }
    Some(changes.join(", "))
}

/// Splits off a change that has no values, because it concerns the content of a file.
fn changed_file(list: &str) -> Option<(String, &str)> {
    let (change, rest) = list.split_once(", ").unwrap_or((list, ""));
    let subjects = ["the data file ", "the model of model.from "];
    let is_known = subjects.iter().any(|subject| change.starts_with(subject));
    is_known.then(|| (change.to_owned(), rest))
}

/// Rewords the change at the start of `text`, and returns it with the rest of the text.
fn reword<'a>(text: &'a str, wording: &Wording) -> Option<(String, &'a str)> {
    let (key, rest) = text.split_once(wording.start)?;
    if key.contains(' ') || !key.contains('.') {
        return None;
    }
    let (old, rest) = split_value(rest, wording.middle, wording.unset)?;
    let (new, rest) = split_value(rest, wording.end, wording.unset)?;
    let change = match (&old, &new) {
        (Value::List(old), Value::List(new)) if key == keys::program::COMMAND.path() => {
            describe_command(old, new)
        }
        _ => match (old.text(), new.text()) {
            (Some(old), Some(new)) => format!("{key} changed from {old} to {new}"),
            (None, Some(new)) => format!("{key} was set to {new}"),
            (_, None) => format!("{key} is no longer set"),
        },
    };
    Some((change, rest))
}

/// Splits off the value before `separator`. An empty separator means the end of the text.
fn split_value<'a>(text: &'a str, separator: &str, unset: &str) -> Option<(Value<'a>, &'a str)> {
    let splits: Vec<(&str, &str)> = match separator {
        "" => vec![(text, "")],
        _ => (text.match_indices(separator))
            .map(|(position, _)| (&text[..position], &text[position + separator.len()..]))
            .collect(),
    };
    // The strings of a list may contain the separator.
    let list = splits
        .iter()
        .find_map(|(value, rest)| Some((Value::List(parse_strings(value)?), *rest)));
    list.or_else(|| match *splits.first()? {
        (value, rest) if value == unset => Some((Value::Unset, rest)),
        (value, rest) => Some((Value::Scalar(value), rest)),
    })
}

impl Value<'_> {
    fn text(&self) -> Option<String> {
        match self {
            Self::Scalar(text) => Some((*text).to_owned()),
            Self::List(items) if !items.is_empty() => Some(format!("`{}`", items.join(" "))),
            Self::List(_) | Self::Unset => None,
        }
    }
}

/// Describes the words in which two commands differ.
fn describe_command(old: &[String], new: &[String]) -> String {
    let mut start = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let ends = old[start..].iter().rev().zip(new[start..].iter().rev());
    let num_last = ends.take_while(|(a, b)| a == b).count();
    let is_replaced = start + num_last < old.len().min(new.len());
    // A value means little without its option.
    if is_replaced && start > 0 && old[start - 1].starts_with('-') && !old[start].starts_with('-') {
        start -= 1;
    }
    let removed = old[start..old.len() - num_last].join(" ");
    let added = new[start..new.len() - num_last].join(" ");
    if is_replaced {
        format!("the command changed from `{removed}` to `{added}`")
    } else if new.len() > old.len() {
        format!("`{added}` was added to the command")
    } else {
        format!("`{removed}` was removed from the command")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changed_words_of_a_command_are_shown() {
        let words = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
        let old = words("python a.py --lr 1 --seed 1");
        for (new, expected) in [
            (
                "python a.py --lr 2 --seed 1",
                "the command changed from `--lr 1` to `--lr 2`",
            ),
            (
                "python b.py --lr 1 --seed 1",
                "the command changed from `a.py` to `b.py`",
            ),
            (
                "python a.py --lr 1 --seed 1 -v",
                "`-v` was added to the command",
            ),
            (
                "python a.py --seed 1",
                "`--lr 1` was removed from the command",
            ),
        ] {
            assert_eq!(describe_command(&old, &words(new)), expected);
        }
    }

    #[test]
    fn change_of_a_revision_has_no_lists() {
        for (change, expected) in [
            (
                r#"program.command changed from ["a", "go to x", "1"] to ["a", "go to x", "2"]"#,
                "the command changed from `1` to `2`",
            ),
            (
                r#"train.skip_steps changed from unset to ["3..4", "9..9"]"#,
                "train.skip_steps was set to `3..4 9..9`",
            ),
            (
                "train.clip_norm changed from 1.0 to unset",
                "train.clip_norm is no longer set",
            ),
            (
                "train.steps changed from 1 to 2",
                "train.steps changed from 1 to 2",
            ),
            ("a.py, b.py changed", "a.py, b.py changed"),
        ] {
            assert_eq!(describe(change), expected);
        }
    }

    #[test]
    fn settings_are_split_from_the_cause_of_a_world() {
        let reason = r#"a; b; the data file changed since the job began, program.command was ["sh", "x; y now"] and is ["sh", "x; y now", "-v"] now, train.skip_steps was not set and is ["21..21"] now, train.steps was 4 and is 9 now"#;
        let changes = "the data file changed since the job began, `-v` was added to the command, \
             train.skip_steps was set to `21..21`, train.steps changed from 4 to 9";
        assert_eq!(split_reason(reason), ("a; b", Some(changes.to_owned())));
        for reason in ["", "a; b was drained; c", "a; b.example was drained"] {
            assert_eq!(split_reason(reason), (reason, None));
        }
    }
}
