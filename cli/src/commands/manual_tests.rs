//! Checks the `muster` command lines in the repository's Markdown pages against the parser.

use std::path::PathBuf;

use clap::CommandFactory as _;
use clap::error::ErrorKind;

use super::Arguments;

/// Replaces variables and command substitutions. It is valid as a number, a name and a path.
const EXPANDED: &str = "1";

/// Returns the pages, except for decision records, which also describe rejected designs.
fn pages() -> Vec<PathBuf> {
    ignore::WalkBuilder::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .require_git(false)
        .parents(false)
        .filter_entry(|entry| entry.file_name() != "adr")
        .build()
        .map(|entry| entry.unwrap().into_path())
        .filter(|path| path.extension().is_some_and(|it| it == "md"))
        .collect()
}

/// Splits a line of shell code into the words of its commands, without redirections.
fn simple_commands(line: &str) -> Option<Vec<Vec<String>>> {
    if let Some((before, rest)) = line.rsplit_once("$(") {
        let (inner, after) = rest.split_once(')')?;
        return simple_commands(&format!("{inner} ; {before}{EXPANDED}{after}"));
    }
    let words = shlex::split(&line.replace("; ", " ; "))?;
    let is_separator = |word: &String| {
        let is_redirection = word.starts_with(['<', '>']) || word.starts_with("2>");
        is_redirection || [";", "|", "||", "&", "&&", "do", "then"].contains(&word.as_str())
    };
    let expand = |word: &String| match word.split_once('$') {
        Some((before, _)) => format!("{before}{EXPANDED}"),
        None => word.clone(),
    };
    let commands = words.split(is_separator);
    Some(commands.map(|it| it.iter().map(expand).collect()).collect())
}

struct Checker {
    parser: clap::Command,
    num_commands: usize,
}

impl Checker {
    fn new() -> Self {
        Self {
            parser: Arguments::command(),
            num_commands: 0,
        }
    }

    /// Returns the problems of a page's `sh` blocks and inline code.
    fn check_page(&mut self, page: &str) -> Vec<String> {
        let mut problems = Vec::new();
        for (index, part) in page.split("```").enumerate() {
            let is_prose = index % 2 == 0;
            if is_prose {
                let spans = part.split('`').skip(1).step_by(2);
                problems.extend(spans.filter_map(|span| self.check_mention(span)));
            } else if let Some(script) = part.strip_prefix("sh\n") {
                let script = script.replace("\\\n", " ");
                let lines = script.lines().filter(|line| line.contains("muster "));
                problems.extend(lines.filter_map(|line| self.check_line(line)));
            }
        }
        problems
    }

    fn check_line(&mut self, line: &str) -> Option<String> {
        let Some(commands) = simple_commands(line) else {
            return Some(format!("{line}\nclose its quotes on the same line"));
        };
        let error = commands.iter().find_map(|words| self.parse(words))?;
        Some(format!("{line}\n{error}"))
    }

    /// Checks only the names in inline code, which may be incomplete or have placeholders.
    fn check_mention(&mut self, span: &str) -> Option<String> {
        let subcommand = span.strip_prefix("muster ")?;
        if !subcommand.starts_with(char::is_lowercase) {
            return None;
        }
        let error = self.parse(simple_commands(span)?.last()?)?;
        let is_unknown = matches!(
            error.kind(),
            ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand
        );
        is_unknown.then(|| format!("{span}\n{error}"))
    }

    /// Returns the error of a command that runs `muster`, directly or through a prefix like `srun`.
    fn parse(&mut self, words: &[String]) -> Option<clap::Error> {
        // After a prefix, the word may also name an account or a service.
        let start = words.windows(2).enumerate().position(|(index, pair)| {
            pair[0] == "muster" && (index == 0 || self.parser.find_subcommand(&pair[1]).is_some())
        })?;
        self.num_commands += 1;
        let result = self.parser.try_get_matches_from_mut(&words[start..]);
        // Clap reports `--help` as an error that goes to stdout.
        result.err().filter(clap::Error::use_stderr)
    }
}

#[test]
fn documented_command_lines_are_accepted() {
    let mut checker = Checker::new();
    let mut report = String::new();
    for path in pages() {
        for problem in checker.check_page(&std::fs::read_to_string(&path).unwrap()) {
            report += &format!("{}: {problem}\n", path.display());
        }
    }
    assert!(report.is_empty(), "{report}");
    assert!(checker.num_commands > 300, "the manual was not found");
}

#[test]
fn mistakes_are_found_in_any_part_of_a_script() {
    let mut checker = Checker::new();
    for template in [
        "Run `muster show FLAG`.",
        "```sh\nmuster show a FLAG    # a job's status\n```",
        "```sh\nmuster show a \\\n  FLAG > a.json\n```",
        "```sh\nsudo -u muster muster show a FLAG | jq .\n```",
        "```sh\nfor job in a b; do muster show $job FLAG; done\n```",
        "```sh\necho \"$(muster show a FLAG)\"\n```",
    ] {
        let valid = checker.check_page(&template.replace("FLAG", "--json"));
        assert!(valid.is_empty(), "{valid:?}");
        let invalid = checker.check_page(&template.replace("FLAG", "--jsno"));
        assert_eq!(invalid.len(), 1, "{template}");
    }
    for line in ["muster shwo a", "muster up --workers many", "muster show"] {
        assert!(checker.check_line(line).is_some(), "{line}");
    }
}
