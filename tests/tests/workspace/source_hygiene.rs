//! Repository-wide lint checks of source and documentation files: no leftover work markers, no
//! machine-specific paths, and no Rust file that is too long or has no module header.

use std::path::{Path, PathBuf};

/// Longer files must be split.
const MAX_LINES: usize = 520;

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
fn every_rust_file_has_a_header_and_fits_the_line_limit() {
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
        let num_lines = text.lines().count();
        if num_lines > MAX_LINES {
            violations.push(format!(
                "{} has {num_lines} lines; split it by responsibility",
                path.display()
            ));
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
fn dist_profile_fully_optimizes_every_package_that_the_release_profile_does_not() {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let overrides = |profile: &str| -> Vec<(&str, bool)> {
        let header = format!("[profile.{profile}.package]");
        let lines = manifest.lines().skip_while(|line| *line != header);
        let entries = lines.take_while(|line| !line.is_empty());
        let entries = entries.filter_map(|line| line.split_once(" = { opt-level = "));
        entries
            .map(|(package, level)| (package, level.starts_with('3')))
            .collect()
    };
    let mut lowered = overrides("release");
    lowered.retain(|(_, is_optimized)| !is_optimized);
    let raised: Vec<_> = lowered
        .iter()
        .map(|(package, _)| (*package, true))
        .collect();
    assert!(!raised.is_empty());
    assert_eq!(overrides("dist"), raised);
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
