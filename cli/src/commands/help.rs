//! The grouped command list in `muster --help`. Clap has no subcommand groups, so the list is
//! generated from the subcommands' own summaries and inserted into the help template.

use std::ffi::OsString;
use std::path::Path;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The commands that most people come for.
const FIRST_COMMANDS: &str = concat!(
    "  muster run train.py              Run a PyTorch script; the same command resumes it\n",
    "  muster run --nproc 4 train.py    Run it on four GPUs or CPU cores\n",
    "  muster submit -- train.py        Run it on a cluster\n",
    "  muster init data.csv             Write a job for a built-in model, for `muster train`\n",
);

/// The headings of the list, each with its commands in display order.
const GROUPS: [(&str, &[&str]); 9] = [
    (
        "Train",
        &[
            "run",
            "check",
            "bench",
            "init",
            "train",
            "plan",
            "data",
            "job-reference",
        ],
    ),
    ("Models", &["predict", "evaluate", "sample", "export"]),
    (
        "Jobs",
        &[
            "submit", "ps", "show", "wait", "download", "cancel", "rm", "hold", "release",
            "update", "scale", "job", "ledger",
        ],
    ),
    ("Interactive", &["shell", "exec", "port-forward"]),
    (
        "Observe",
        &[
            "logs",
            "top",
            "dashboard",
            "usage",
            "du",
            "runs",
            "compare",
            "plot",
            "metrics",
            "stacks",
        ],
    ),
    ("Debug", &["replay", "rewind", "fork", "diff"]),
    (
        "Cluster",
        &[
            "up",
            "coordinator",
            "worker",
            "nodes",
            "drain",
            "autoscale",
            "policy",
            "doctor",
            "chaos",
        ],
    ),
    ("Access", &["login", "logout", "whoami", "token", "audit"]),
    ("Other", &["completions", "help"]),
];

/// The summary of `help`, in place of clap's own.
const HELP_SUMMARY: &str = "Print this message or the help of a command";

/// Returns the top-level help template for the subcommands of `root`, which must be built.
pub(super) fn template(root: &Command) -> String {
    let styles = root.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut text =
        format!("{{about-with-newline}}\n{FIRST_COMMANDS}\n{{usage-heading}} {{usage}}\n");
    for (heading, names) in GROUPS {
        text += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let summary = root
                .find_subcommand(name)
                .filter(|_| *name != "help")
                .map_or_else(|| HELP_SUMMARY.to_owned(), summary);
            text += &format!("  {literal}{name:width$}{literal:#}  {summary}\n");
        }
    }
    text + &format!("\n{header}Options:{header:#}\n{{options}}")
}

/// Suggests the command that a rejected command line probably means, where clap cannot know it.
pub(super) fn improve_suggestions(error: &mut clap::Error, arguments: &[OsString]) {
    let is_script = |word: &OsString| Path::new(word).extension().is_some_and(|it| it == "py");
    let has_script = match arguments {
        [_, command, rest @ ..] if command == "train" => rest.iter().any(is_script),
        [_, first, ..] => is_script(first),
        _ => false,
    };
    if has_script {
        let tip = "to run a script, use `muster run SCRIPT.py`";
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    } else if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand)
        && arguments
            .get(1)
            .is_some_and(|first| first == typed.as_str())
    {
        // Clap's measure of similarity misses swapped letters in a short word.
        let letters = |word: &str| {
            let mut letters = Vec::from_iter(word.chars());
            letters.sort_unstable();
            letters
        };
        let mut names = GROUPS.iter().flat_map(|(_, names)| *names);
        if let Some(name) = names.find(|name| letters(name) == letters(typed)) {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::String((*name).to_owned()),
            );
        }
    }
}

/// Returns a command's one-line summary, followed by its visible aliases.
fn summary(command: &Command) -> String {
    let mut text = command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default();
    for alias in command.get_visible_aliases() {
        text += &format!(" [alias: {alias}]");
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Arguments;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let mut root = Arguments::command();
        root.build();
        let visible = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_starts_with_run_whose_summary_fits_on_one_screen() {
        let mut root = Arguments::command_with_help();
        let help = root.render_long_help().to_string();
        assert!(
            help.lines().nth(2).unwrap().contains("muster run train.py"),
            "{help}"
        );
        let summary = root
            .try_get_matches_from(["muster", "run", "-h"])
            .unwrap_err()
            .to_string();
        assert!(
            summary.lines().count() <= 24 && summary.contains("--nproc"),
            "{summary}"
        );
    }

    #[test]
    fn mistakes_point_to_run() {
        for (line, expected) in [
            ("muster rnu", "'run'"),
            ("muster train.py", "muster run SCRIPT.py"),
            ("muster train a.py --lr 1", "muster run SCRIPT.py"),
        ] {
            let words = Vec::from_iter(line.split(' ').map(OsString::from));
            let mut error = Arguments::command()
                .try_get_matches_from(&words)
                .unwrap_err();
            improve_suggestions(&mut error, &words);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn short_and_long_help_list_the_groups_within_100_columns() {
        let mut root = Arguments::command_with_help();
        for help in [root.render_help(), root.render_long_help()] {
            let help = help.to_string();
            for (heading, names) in GROUPS {
                assert!(
                    help.contains(&format!("\n{heading}:\n  {} ", names[0])),
                    "{help}"
                );
            }
            assert!(
                help.contains("[alias: workers]") && help.contains("--version"),
                "{help}"
            );
            assert!(
                help.lines().all(|line| line.chars().count() <= 100),
                "{help}"
            );
        }
    }
}
