//! Splits a Python file into statements, and finds its imports and the place where it creates its
//! run.

use std::path::{Path, PathBuf};

use super::frameworks;

/// A simple statement, or the header of a block.
pub(super) struct Statement {
    /// The code, on one line. Comments and strings of more than one word are left out.
    text: String,
    /// Whether it is in a branch of an `if` other than the test for `__main__`.
    pub(super) is_conditional: bool,
    /// Whether it is outside all blocks.
    pub(super) is_top_level: bool,
}

/// Splits a source into statements.
pub(super) fn statements(source: &str) -> Vec<Statement> {
    let mut statements = Vec::new();
    // The indentation of the outermost enclosing `if`.
    let mut condition = None;
    for line in logical_lines(source).lines() {
        let code = line.trim_start();
        if code.is_empty() {
            continue;
        }
        let indentation = line.len() - code.len();
        condition = condition.filter(|outer| *outer < indentation);
        let is_branch = matches!(words(code).next(), Some("if" | "elif" | "else" | "case"));
        if is_branch && !code.contains("__main__") {
            condition.get_or_insert(indentation);
        }
        statements.extend(code.split(';').map(|text| Statement {
            text: text.trim().to_owned(),
            is_conditional: condition.is_some(),
            is_top_level: indentation == 0,
        }));
    }
    statements
}

impl Statement {
    /// Iterates over the names and numbers in the code and in its strings.
    pub(super) fn words(&self) -> impl Iterator<Item = &str> {
        words(&self.text)
    }

    /// Whether one of `names` is among the words.
    pub(super) fn mentions(&self, names: &[&str]) -> bool {
        self.words().any(|word| names.contains(&word))
    }

    /// Whether one of `names` is a whole string, as the name of an environment variable is.
    pub(super) fn quotes(&self, names: &[&str]) -> bool {
        let mut parts = self.text.split(['"', '\'']);
        // The first part precedes all quotes.
        parts.next();
        parts.any(|part| names.contains(&part))
    }

    /// Returns the dotted names that the statement imports.
    pub(super) fn imports(&self) -> Vec<String> {
        let text = &self.text;
        let first_words = |list: &str| {
            let items = list.split([',', '(', ')']);
            Vec::from_iter(
                items.filter_map(|item| item.split_whitespace().next().map(str::to_owned)),
            )
        };
        if let Some(list) = text.strip_prefix("import ") {
            return first_words(list);
        }
        let from = text.strip_prefix("from ");
        if let Some((module, list)) = from.and_then(|rest| rest.split_once(" import")) {
            let module = module.trim();
            let package = module.strip_suffix('.').unwrap_or(module);
            return Vec::from_iter(
                first_words(list)
                    .iter()
                    .map(|name| format!("{package}.{name}")),
            );
        }
        let calls = ["import_module(\"", "__import__(\"", "run_module(\""].into_iter();
        let names = calls.filter_map(|call| text.split_once(call)?.1.split('"').next());
        names.map(str::to_owned).collect()
    }
}

pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// Returns the number of statements before the creation of a run, if the file has one. That of an
/// adapter counts as the end of the file.
pub(super) fn run_position(statements: &[Statement], imports: &[String]) -> Option<usize> {
    if imports.iter().any(|name| is_adapter(name)) {
        return Some(statements.len());
    }
    imports.iter().find(|name| is_from_muster(name))?;
    statements.iter().rposition(|it| it.mentions(&["Run"]))
}

/// Returns the files that importing a dotted name may run, starting with the outermost package.
pub(super) fn module_files(root: &Path, module: &str) -> Vec<PathBuf> {
    let mut path = root.to_owned();
    let mut files = Vec::new();
    for part in module.split('.').filter(|part| !part.is_empty()) {
        path.push(part);
        files.extend([path.join("__init__.py"), path.with_extension("py")]);
    }
    files
}

pub(super) fn is_from_muster(name: &str) -> bool {
    name.split('.').next() == Some("muster")
}

pub(super) fn is_adapter(name: &str) -> bool {
    is_from_muster(name)
        && (name.split('.').nth(1).and_then(frameworks::find)).is_some_and(|it| it.has_adapter)
}

pub(super) fn is_stock_trainer(name: &str) -> bool {
    let mut parts = name.split('.');
    let framework = parts.next().and_then(frameworks::find);
    let class = framework.zip(parts.next_back());
    class.is_some_and(|(framework, class)| framework.stock_classes.iter().any(|it| it == class))
}

/// Joins continuation lines, and removes comments and the strings that cannot be names.
fn logical_lines(source: &str) -> String {
    let mut lines = String::new();
    let mut depth = 0u32;
    let mut rest = source;
    while let Some(next) = rest.chars().next() {
        if next == '"' || next == '\'' {
            let contents;
            (contents, rest) = split_string(rest);
            // A formatted string may read a variable.
            let is_kept = !contents.contains(char::is_whitespace) || contents.contains("environ[");
            if is_kept {
                lines += &format!("\"{}\"", contents.replace(['\n', ';'], " "));
            }
            continue;
        }
        rest = &rest[next.len_utf8()..];
        match next {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        match next {
            '#' => rest = rest.trim_start_matches(|c| c != '\n'),
            '\\' => rest = rest.trim_start_matches(['\r', '\n']),
            '\n' if depth > 0 => lines.push(' '),
            _ => lines.push(next),
        }
    }
    lines
}

/// Splits a text that starts with a quote into the contents of that string and the text after it.
pub(super) fn split_string(text: &str) -> (&str, &str) {
    let is_triple = text.starts_with("\"\"\"") || text.starts_with("'''");
    let (quote, body) = text.split_at(if is_triple { 3 } else { 1 });
    let mut characters = body.char_indices();
    while let Some((index, character)) = characters.next() {
        if character == '\\' {
            characters.next();
        } else if let Some(rest) = body[index..].strip_prefix(quote) {
            return (&body[..index], rest);
        }
    }
    (body, "")
}
