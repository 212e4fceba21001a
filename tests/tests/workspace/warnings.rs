//! Checks that every warning for users declares its kind. With `--no-capture`, the test prints the
//! number of declarations of each kind.

use std::path::Path;

use crate::source_hygiene::text_files;

const KINDS: [&str; 5] = ["Speed", "Rounding", "Unknowable", "Accepted", "Service"];

/// The folders whose log records appear among a job's output.
const RANK_FOLDERS: [&str; 2] = ["worker/rank", "worker/program"];

/// The files that only show the warnings of a log or of the Python package.
const RELAYS: [&str; 3] = [
    "cli/local/src/rank_log.rs",
    "cli/src/commands/train/bench/report.rs",
    "cli/src/logging.rs",
];

/// Returns the numbered lines of a file that are part of the product, without comments.
fn product_lines<'a>(path: &Path, text: &'a str) -> Vec<(usize, &'a str)> {
    let is_test = |part: &std::ffi::OsStr| part == "tests" || part == "tests.rs";
    if path.extension().is_none_or(|it| it != "rs") || path.iter().any(is_test) {
        return Vec::new();
    }
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = (1..).zip(code.lines().map(str::trim));
    lines.filter(|(_, line)| !line.starts_with("//")).collect()
}

/// Returns the macro that a line should use, if it has a warning without a kind.
fn missing_macro(path: &Path, line: &str) -> Option<&'static str> {
    let is_in = |paths: &[&str]| paths.iter().any(|it| path.starts_with(it));
    let has_prefix = line.contains("\"warning:") || line.contains("\\nwarning:");
    if has_prefix && !is_in(&RELAYS) {
        return Some("warning!");
    }
    (line.contains("warn!(") && is_in(&RANK_FOLDERS)).then_some("log_warning!")
}

fn count_declarations(code: &str, kind: &str) -> usize {
    let forms = [format!("warning!({kind},"), format!("WarningKind::{kind}")];
    forms.iter().map(|form| code.matches(form).count()).sum()
}

#[test]
fn every_warning_declares_its_kind() {
    let mut violations = Vec::new();
    let mut code = String::new();
    for (path, text) in text_files() {
        for (number, line) in product_lines(&path, &text) {
            code.push_str(line);
            if let Some(name) = missing_macro(&path, line) {
                violations.push(format!("{}:{number}: use {name}", path.display()));
            }
        }
    }
    for kind in KINDS {
        let count = count_declarations(&code, kind);
        println!("{kind:<10} {count}");
        assert!(count > 0, "the search finds the kind {kind}");
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn undeclared_warnings_are_distinguished_from_other_lines() {
    let command = Path::new("cli/src/commands/train.rs");
    let rank = Path::new("worker/rank/src/program.rs");
    let daemon = Path::new("worker/src/host.rs");
    for (path, line, expected) in [
        (command, r#"eprint_line("warning: a");"#, Some("warning!")),
        (command, r#"format!("a\nwarning: b")"#, Some("warning!")),
        (command, r#"warning!(Speed, "a")"#, None),
        (command, "warning: None,", None),
        (rank, r#"tracing::warn!("a");"#, Some("log_warning!")),
        (rank, r#"log_warning!(Speed, "a");"#, None),
        (daemon, r#"tracing::warn!("a");"#, None),
    ] {
        assert_eq!(missing_macro(path, line), expected, "{line}");
    }
    let text = "// a\nb\n#[cfg(test)]\nmod tests {\nc\n}\n";
    assert_eq!(product_lines(command, text), [(2, "b")]);
}
