//! Formats a job's project and revisions for `muster show`.

use muster_proto::v1;
use muster_runs::changes;
use muster_runs::notice::warning;
use muster_runs::project::Project;

use super::output::escape_control_chars;
use super::show::table;

/// The number of digits that are shown of a digest.
const NUM_DIGITS: usize = 12;

/// Returns the lines that name the job's project and image, and warn of changes that have trained
/// nothing.
pub(super) fn lines(job: &v1::JobView) -> Vec<String> {
    let project = Project::from_source(&job.source);
    let mut lines = Vec::from_iter(project.map(|it| format!("project {}", it.describe())));
    if !job.image.is_empty() {
        lines.push(format!("image {}", escape_control_chars(&job.image)));
    }
    if !job.untrained_changes.is_empty() {
        let changes = escape_control_chars(&changes::describe_all(&job.untrained_changes));
        lines.push(warning!(Unknowable, "no step was trained after {changes}"));
    }
    lines
}

/// Formats the revisions, each with the steps that it trained and its changes.
pub(super) fn revision_table(revisions: &[v1::RevisionView]) -> String {
    let row = |(number, revision): (u32, &v1::RevisionView)| {
        let mut notes = Vec::from_iter(revision.changes.iter().map(|it| changes::describe(it)));
        if number == 1 && !revision.command.is_empty() {
            notes.push(revision.command.join(" "));
        }
        if revision.is_imported {
            notes.push("known only from its last checkpoint".to_owned());
        }
        let code: String = revision.code.chars().take(NUM_DIGITS).collect();
        vec![
            number.to_string(),
            format!("{}..{}", revision.first_step, revision.last_step),
            if code.is_empty() {
                "-".to_owned()
            } else {
                code
            },
            notes.join("; "),
        ]
    };
    let rows: Vec<Vec<String>> = (1..).zip(revisions).map(row).collect();
    table(&["REVISION", "STEPS", "CODE", "COMMAND OR CHANGES"], &rows)
}
