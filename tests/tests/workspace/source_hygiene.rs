//! Repository-wide lint checks of source and documentation files: no leftover work markers, no
//! machine-specific paths, and no Rust file that has no module header, or pairs unrelated bindings
//! in one statement.

use std::path::{Path, PathBuf};

/// Forbidden strings, split in two so that this file does not contain them.
const MARKERS: [&str; 4] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("unimpl", "emented!"),
    concat!("/tmp/", "brief"),
];

/// Prefixes of machine-specific paths. They are allowed in the middle of a longer path.
const MACHINE_PATH_PREFIXES: [&str; 2] = [concat!("/wo", "rk/"), concat!("/ro", "ot/")];

const EXTENSIONS: [&str; 14] = [
    "rs", "md", "toml", "proto", "sh", "txt", "html", "css", "js", "py", "yml", "yaml", "json",
    "service",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .unwrap()
}

/// Returns every text file in the repository, except in root directories listed in `.gitignore`.
pub(crate) fn text_files() -> Vec<(PathBuf, String)> {
    let ignored = std::fs::read_to_string(root().join(".gitignore")).unwrap();
    let ignored: Vec<PathBuf> = ignored
        .lines()
        .filter_map(|line| line.strip_prefix('/'))
        .map(|name| root().join(name.trim_end_matches('/')))
        .collect();
    let mut folders = vec![root()];
    let mut text_files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                if entry.file_name() != ".git" && !ignored.contains(&path) {
                    folders.push(path);
                }
                continue;
            }
            let extension = path
                .extension()
                .and_then(|extension| extension.to_str())
                .unwrap_or_default();
            if EXTENSIONS.contains(&extension) || path.ends_with(".ci/run") {
                let text = std::fs::read_to_string(&path).unwrap();
                text_files.push((path.strip_prefix(root()).unwrap().to_owned(), text));
            }
        }
    }
    text_files.sort();
    assert!(
        text_files
            .iter()
            .any(|(path, _)| path.ends_with("workspace/source_hygiene.rs")),
        "the walk finds this file"
    );
    text_files
}

/// Whether `line` contains a path that starts with `folder`.
fn has_path(line: &str, folder: &str) -> bool {
    line.match_indices(folder).any(|(offset, _)| {
        let before = line[..offset].chars().next_back();
        !before.is_some_and(|before| before.is_alphanumeric() || "./-_~$}>".contains(before))
    })
}

/// Returns the code after the tuple that `code` starts with, or `None` if it starts with no tuple.
fn skip_tuple(code: &str) -> Option<&str> {
    let inside = code.trim_start().strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    for (offset, character) in inside.char_indices() {
        match character {
            ')' if depth == 0 => return has_comma.then_some(inside[offset + 1..].trim_start()),
            ',' if depth == 0 => has_comma = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Returns the code after the paired binding that `code` starts with, if it starts with one.
fn skip_paired_binding(code: &str) -> Option<&str> {
    let pattern = code.trim_start_matches(' ').strip_prefix("let ")?;
    let mut rest = skip_tuple(pattern)?;
    if let Some(annotation) = rest.strip_prefix(':') {
        rest = skip_tuple(annotation)?;
    }
    let value = rest.strip_prefix('=')?;
    skip_tuple(value)?.strip_prefix(';')
}

/// Returns the numbers of the lines that start a statement like `let (a, b) = (x, y);`.
///
/// This scans the text, because a parser would skip the bodies of macros such as `proptest!`. An
/// unbalanced bracket in a string can therefore hide a statement.
fn paired_binding_lines(code: &str) -> Vec<usize> {
    let mut numbers = Vec::new();
    let mut offset = 0;
    for (line, number) in code.split_inclusive('\n').zip(1..) {
        if skip_paired_binding(&code[offset..]).is_some() {
            numbers.push(number);
        }
        offset += line.len();
    }
    numbers
}

#[test]
fn no_file_contains_work_markers_or_machine_paths() {
    let mut violations = Vec::new();
    for (path, text) in text_files() {
        for (line, number) in text.lines().zip(1..) {
            let words = MARKERS.iter().filter(|word| line.contains(**word));
            let folders = MACHINE_PATH_PREFIXES
                .iter()
                .filter(|folder| has_path(line, folder));
            violations.extend(
                words
                    .chain(folders)
                    .map(|word| format!("{}:{number}: {word}", path.display())),
            );
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn every_rust_file_has_a_header() {
    let mut violations = Vec::new();
    for (path, text) in text_files() {
        let is_generated = text
            .lines()
            .nth(1)
            .is_some_and(|line| line.contains("@generated"));
        if path.extension().is_none_or(|extension| extension != "rs") || is_generated {
            continue;
        }
        if !text.starts_with("//!") {
            violations.push(format!("{} does not open with `//!`", path.display()));
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn machine_path_is_distinguished_from_part_of_a_longer_path() {
    let folder = MACHINE_PATH_PREFIXES[0];
    for text in [
        format!("{folder}x"),
        format!("in `{folder}`"),
        format!("\"{folder}\""),
    ] {
        assert!(has_path(&text, folder), "{text}");
    }
    for text in [
        format!("a/net{folder}x"),
        format!("..{folder}x"),
        format!("$HOME{folder}"),
    ] {
        assert!(!has_path(&text, folder), "{text}");
    }
}

#[test]
fn no_rust_file_contains_a_paired_binding() {
    let mut violations = Vec::new();
    for (path, text) in text_files() {
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        for number in paired_binding_lines(&text) {
            violations.push(format!(
                "{}:{number}: bind one name per statement",
                path.display()
            ));
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn paired_binding_is_distinguished_from_other_destructuring() {
    for statement in [
        "let (a, b) = (x, y);",
        "let (mut a, [b, c]): (u8, [u8; 2]) = (f(x, y), [0; 2]);",
        "let (a, b) =\n    (x, y);",
        "let (a, b) = (\n    x,\n    y,\n);",
    ] {
        let code = format!("\n    {statement}\n");
        assert_eq!(paired_binding_lines(&code), [2_usize], "{statement}");
    }
    for statement in [
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "let (a, b) = (0..2).partition(is_even);",
        "let (a, b) = (x, y)\n    .max(other);",
        "let (a, b) = (self.split)(x, y);",
        "let (a, b) = split(x, y);",
        "let pair = (x, y);",
        "// let (a, b) = (x, y);",
    ] {
        assert!(paired_binding_lines(statement).is_empty(), "{statement}");
    }
}

#[test]
fn release_and_dist_profiles_fully_optimize_every_package() {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    for profile in ["profile.release", "profile.dist"] {
        let tables = manifest.split("\n[");
        let settings: String = tables.filter(|table| table.starts_with(profile)).collect();
        assert!(!settings.is_empty(), "{profile}");
        assert!(!settings.contains("opt-level"), "{settings}");
    }
}

#[test]
fn python_package_has_at_most_ten_top_level_modules() {
    let entries = std::fs::read_dir(root().join("python/muster")).unwrap();
    let modules: Vec<PathBuf> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension() == Some("py".as_ref()))
        .collect();
    assert!(
        modules.len() <= 10,
        "move some of these into subpackages: {modules:#?}"
    );
}
