//! The grouped command list in `muster --help`. Clap has no subcommand groups, so the list is
//! generated from the subcommands' own summaries and inserted into the help template.

use clap::Command;

/// The headings of the list, each with its commands in display order.
const GROUPS: [(&str, &[&str]); 9] = [
    (
        "Train",
        &[
            "init",
            "train",
            "run",
            "check",
            "bench",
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
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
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
