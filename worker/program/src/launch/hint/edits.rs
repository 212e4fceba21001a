//! Tells whether an edit of a finished program can affect its training.
//!
//! The *training code* is all that precedes or contains the loop, apart from the top-level functions
//! and imports that only the code after the loop uses. Comments, docstrings and layout do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::python::{split_string, words};

/// A Python file that the program has loaded before or in its loop.
#[derive(Debug)]
pub struct CodeFile {
    /// The name that `loops` in [`classify_edits`] has for it.
    pub name: String,
    /// The text with which the job has trained.
    pub old: String,
    /// The present text.
    pub new: String,
}

/// The part of a program that an edit has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Only comments or layout.
    Nothing,
    /// Only code that runs after the last loop.
    AfterLoop,
    /// Code that may run before or in a loop.
    Training,
}

/// The files and lines of the calls that lead to a training loop, outermost first.
pub type Stack = Vec<(String, usize)>;

/// A logical line.
#[derive(Debug)]
struct Line {
    number: usize,
    depth: usize,
    text: String,
}

/// A top-level statement.
#[derive(Debug, PartialEq, Eq)]
struct Unit {
    /// The name that it defines, if it has no other effect.
    name: Option<String>,
    text: String,
}

/// One version of a file.
struct Parts {
    units: Vec<Unit>,
    after_loop: String,
}

/// Returns the effect of each file's edit. `loops` has the stacks at which the old program has
/// entered or left a loop. Without any, every change of code affects training.
#[must_use]
pub fn classify_edits(files: &[CodeFile], loops: &BTreeSet<Stack>) -> Vec<Edit> {
    let lines = Vec::from_iter(files.iter().map(|it| [split(&it.old), split(&it.new)]));
    let mut anchors = vec![[Vec::new(), Vec::new()]; files.len()];
    for (name, number) in last_stack(loops) {
        let Some(index) = files.iter().position(|file| file.name == *name) else {
            break;
        };
        let [old, new] = &lines[index];
        let Some(call) = old.iter().rposition(|line| line.number <= *number) else {
            break;
        };
        let outer_loop = enclosing(old, call).filter(|it| is_loop(&old[*it])).last();
        let anchor = outer_loop.unwrap_or(call);
        anchors[index][0].push(anchor);
        anchors[index][1].extend(find_again(old, anchor, new));
        // The functions that a loop calls run again, so none of their code is after the loop.
        if outer_loop.is_some() {
            break;
        }
    }
    let parts = lines.iter().zip(&anchors);
    let parts =
        Vec::from_iter(parts.map(|(lines, at)| [0, 1].map(|it| divide(&lines[it], &at[it]))));
    let used = used_names(&parts, !loops.is_empty());
    let is_used = |unit: &&Unit| unit.name.as_ref().is_none_or(|it| used.contains(&**it));
    let classify = |([old, new], [old_parts, new_parts]): (&[Vec<Line>; 2], &[Parts; 2])| {
        let [old_units, new_units] =
            [old_parts, new_parts].map(|it| it.units.iter().filter(is_used));
        if join(old) == join(new) {
            Edit::Nothing
        } else if old_units.eq(new_units) {
            Edit::AfterLoop
        } else {
            Edit::Training
        }
    };
    lines.iter().zip(&parts).map(classify).collect()
}

/// Returns the frames of the last loop, down to the first that it does not share with all others.
fn last_stack(loops: &BTreeSet<Stack>) -> &[(String, usize)] {
    let Some((first, last)) = loops.first().zip(loops.last()) else {
        return &[];
    };
    let num_shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    &last[..last.len().min(num_shared + 1)]
}

/// Returns the names that the training code of any version mentions, directly or through others.
fn used_names(files: &[[Parts; 2]], knows_loop: bool) -> BTreeSet<&str> {
    let mut definitions = BTreeMap::<&str, Vec<&str>>::new();
    let mut pending = Vec::new();
    let mut mentioned = BTreeSet::new();
    for parts in files.iter().flatten() {
        mentioned.extend(words(&parts.after_loop));
        for unit in &parts.units {
            let name = unit.name.as_deref();
            mentioned.extend(words(&unit.text).filter(|word| Some(*word) != name));
            match name {
                Some(name) => definitions.entry(name).or_default().push(&unit.text),
                None => pending.extend(words(&unit.text)),
            }
        }
    }
    for [old, new] in files {
        let is_kept = |name: &str| new.units.iter().any(|it| it.name.as_deref() == Some(name));
        // A library or a configuration file may call a function that no code mentions.
        let is_root = |name: &&str| !knows_loop || !mentioned.contains(name) && is_kept(name);
        pending.extend(
            old.units
                .iter()
                .filter_map(|it| it.name.as_deref())
                .filter(is_root),
        );
    }
    let mut used = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if used.insert(name) {
            let texts = definitions.get(name).into_iter().flatten();
            pending.extend(texts.flat_map(|text| words(text)));
        }
    }
    used
}

/// Divides a file whose lines at `anchors` lead to the last loop.
fn divide(lines: &[Line], anchors: &[usize]) -> Parts {
    let tails = Vec::from_iter(anchors.iter().map(|anchor| tail(lines, *anchor)));
    let is_after_loop = |index: &usize| tails.iter().any(|tail| tail.contains(index));
    let text_of = |range: Range<usize>, is_after: bool| {
        let indices = range.filter(|index| is_after_loop(index) == is_after);
        join(indices.map(|index| &lines[index]))
    };
    let mut units = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        if line.depth > 0 || is_after_loop(&start) {
            continue;
        }
        let range = start..end_of_block(lines, start);
        let is_decorated = start > 0 && lines[start - 1].text.starts_with('@');
        let is_plain = !is_decorated && !anchors.iter().any(|it| range.contains(it));
        let function = line.text.strip_prefix("def ").filter(|_| is_plain);
        let name = function.and_then(|rest| words(rest).next());
        units.extend(imports(&line.text).unwrap_or_else(|| {
            let name = name.map(str::to_owned);
            let text = text_of(range, false);
            vec![Unit { name, text }]
        }));
    }
    let after_loop = text_of(0..lines.len(), true);
    Parts { units, after_loop }
}

/// Returns a unit for each name that a line imports.
fn imports(text: &str) -> Option<Vec<Unit>> {
    if !text.starts_with("import ") && !text.starts_with("from") || text.contains([';', '*', '=']) {
        return None;
    }
    let (module, list) = text
        .rsplit_once("import ")
        .or(text.rsplit_once("import("))?;
    let to_unit = |item: &str| {
        let bound = item.rsplit(' ').next().unwrap_or(item);
        let name = words(bound).next().map(str::to_owned);
        let text = format!("{module} {item}");
        Unit { name, text }
    };
    let items = list.split([',', ')']).filter(|item| !item.is_empty());
    Some(items.map(to_unit).collect())
}

/// Returns the lines that follow a statement in its function or module.
fn tail(lines: &[Line], index: usize) -> Range<usize> {
    let outermost = enclosing(lines, index).last().unwrap_or(index);
    let function = parent(lines, outermost);
    end_of_block(lines, index)..function.map_or(lines.len(), |it| end_of_block(lines, it))
}

/// Iterates over the headers of the blocks around a line, as far as they are inside its function.
fn enclosing(lines: &[Line], index: usize) -> impl Iterator<Item = usize> {
    let headers = std::iter::successors(parent(lines, index), |it| parent(lines, *it));
    headers.take_while(|it| {
        !matches!(
            words(&lines[*it].text).next(),
            Some("def" | "async" | "class")
        )
    })
}

fn parent(lines: &[Line], index: usize) -> Option<usize> {
    (0..index).rfind(|it| lines[*it].depth < lines[index].depth)
}

fn end_of_block(lines: &[Line], index: usize) -> usize {
    let next = (index + 1..lines.len()).find(|it| lines[*it].depth <= lines[index].depth);
    next.unwrap_or(lines.len())
}

fn is_loop(line: &Line) -> bool {
    matches!(words(&line.text).next(), Some("for" | "while"))
}

/// Finds a line in another version, by its text and the number of equal lines before it.
fn find_again(old: &[Line], index: usize, new: &[Line]) -> Option<usize> {
    let is_equal = |line: &Line| line.text == old[index].text;
    let num_earlier = old[..index].iter().filter(|it| is_equal(it)).count();
    (0..new.len())
        .filter(|it| is_equal(&new[*it]))
        .nth(num_earlier)
}

fn join<'a>(lines: impl IntoIterator<Item = &'a Line>) -> String {
    let indented = |line: &Line| [&"\t".repeat(line.depth), &line.text, "\n"].concat();
    lines.into_iter().map(indented).collect()
}

/// Splits a source into logical lines, without comments, docstrings and optional spaces.
fn split(source: &str) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut indentations = Vec::new();
    let mut number = 1;
    let mut rest = source.trim_start_matches('\u{feff}');
    while !rest.is_empty() {
        let code = rest.trim_start_matches([' ', '\t']);
        let indentation = rest.len() - code.len();
        let (text, after) = first_line(code);
        let is_string = text.starts_with(['"', '\'']) && split_string(&text).1.is_empty();
        if !text.is_empty() && !is_string {
            indentations.retain(|outer| *outer < indentation);
            let depth = indentations.len();
            lines.push(Line {
                number,
                depth,
                text,
            });
            indentations.push(indentation);
        }
        number += code[..code.len() - after.len()].matches('\n').count();
        rest = after;
    }
    lines
}

/// Returns the first logical line of a text, and the text after it.
fn first_line(mut rest: &str) -> (String, &str) {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let mut text = String::new();
    let mut depth = 0_u32;
    let mut follows_space = false;
    while let Some(next) = rest.chars().next() {
        let after = match next {
            '"' | '\'' => split_string(rest).1,
            '#' => rest.trim_start_matches(|it| it != '\n'),
            '\\' => rest[1..].trim_start_matches(['\r', '\n']),
            _ => &rest[next.len_utf8()..],
        };
        match next {
            '\n' if depth == 0 => return (text, after),
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        let is_space = next.is_whitespace() || matches!(next, '#' | '\\');
        if !is_space {
            if follows_space && is_word(next) && text.ends_with(is_word) {
                text.push(' ');
            }
            text += &rest[..rest.len() - after.len()];
        }
        follows_space = is_space;
        rest = after;
    }
    (text, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = r##""""Trains a model."""
import json, torch
from lab import (loss,
    report)

def by_config(): return 1

def train(data):
    limit = 3  # the patience
    for step in run.steps(data):
        loss(step, "# text")
    validate()

def main():
    train(first)
    export("a.pt")
    train(second)
    report(json.dumps(1))

if __name__ == "__main__":
    main()
"##;
    const LAB: &str = "def loss(x): return x\ndef report(x): plot(x)\ndef plot(x): pass\n";

    fn classify(call_lines: &[usize], old: &str, new: &str) -> Vec<Edit> {
        assert!(SCRIPT.contains(old) || LAB.contains(old), "{old}");
        let files = [("train.py", SCRIPT), ("lab.py", LAB)].map(|(name, text)| CodeFile {
            name: name.to_owned(),
            old: text.to_owned(),
            new: text.replace(old, new),
        });
        let stack = |call: &usize| Vec::from([21, *call, 10].map(|it| ("train.py".to_owned(), it)));
        let mut edits = classify_edits(&files, &call_lines.iter().map(stack).collect());
        edits.retain(|edit| *edit != Edit::Nothing);
        edits
    }

    #[test]
    fn comments_docstrings_and_layout_change_nothing() {
        for (old, new) in [
            ("the patience", "another remark"),
            ("Trains a model.", "Trains\ntwo."),
            ("limit = 3", "limit=3"),
            (
                "(data):\n    limit",
                "(\n    data\n):\n\n    # more\n    limit",
            ),
            ("\n", "\r\n"),
            ("    ", "\t"),
        ] {
            assert_eq!(classify(&[15, 17], old, new), [], "{new}");
        }
    }

    #[test]
    fn code_that_only_follows_the_last_loop_does_not_affect_training() {
        for (old, new) in [
            ("dumps(1)", "dumps(2)"),
            ("def plot(x): pass", "def plot(x): show(x)"),
            ("import json, torch", "import csv, json, torch"),
            ("    main()\n", "    main()\ndef more(): pass\nmore()\n"),
        ] {
            assert_eq!(classify(&[15, 17], old, new), [Edit::AfterLoop], "{new}");
        }
        assert_eq!(classify(&[17], "validate()", "test()"), [Edit::AfterLoop]);
    }

    #[test]
    fn code_before_in_and_between_the_loops_affects_training() {
        for (old, new) in [
            ("limit = 3", "limit = 4"),
            ("# text", "# other"),
            ("    validate()", "        validate()"),
            ("validate()", "test()"),
            ("a.pt", "b.pt"),
            ("return x", "return -x"),
            ("return 1", "return 2"),
            ("from lab import", "from other import"),
            ("train(second)", "train(third)"),
        ] {
            assert_eq!(classify(&[15, 17], old, new), [Edit::Training], "{new}");
        }
        assert_eq!(classify(&[], "dumps(1)", "dumps(2)"), [Edit::Training]);
    }
}
