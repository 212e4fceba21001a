//! The result of a comparison, as text or JSON.

use std::process::ExitCode;

use muster_program::snapshot::name_some;
use serde::Serialize;

use super::divergence::{Change, Divergence, Kind};
use crate::render::output::print_lines;
use crate::render::show::short_hash;

/// The number of changes of one kind that the text lists.
const MAX_CHANGES: usize = 12;

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) jobs: [String; 2],
    /// The first and the last step that both runs have.
    pub(super) compared_steps: [u64; 2],
    pub(super) last_steps: [u64; 2],
    pub(super) divergence: Option<Divergence>,
    /// Whether a replay that the comparison needs is missing.
    #[serde(rename = "incomplete")]
    pub(super) is_incomplete: bool,
    pub(super) not_reproduced: Vec<NotReproduced>,
    pub(super) settings: Vec<Change>,
    pub(super) code: Vec<Change>,
    pub(super) numerics: Vec<Change>,
    pub(super) notes: Vec<String>,
}

/// A run whose replay differs from its own records.
#[derive(Debug, Serialize)]
pub(super) struct NotReproduced {
    pub(super) job: String,
    pub(super) step: u64,
    /// The first difference between two replays, if there is one.
    pub(super) nondeterminism: Option<Divergence>,
}

impl Report {
    /// Prints the report, and returns the command's exit code.
    pub(super) fn print(&self, is_json: bool) -> ExitCode {
        print_lines(if is_json {
            vec![serde_json::json!(self).to_string()]
        } else {
            self.lines()
        });
        ExitCode::from(u8::from(self.divergence.is_some()))
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let [a, b] = &self.jobs;
        let [first, last] = self.compared_steps;
        let mut lines = vec![match &self.divergence {
            Some(divergence) => format!("{a} and {b} {}", describe(divergence)),
            None if self.is_incomplete => {
                format!("{a} and {b} have the same records in steps {first}..{last}")
            }
            None => format!("{a} and {b} are identical in steps {first}..{last}"),
        }];
        lines.extend(self.not_reproduced.iter().map(NotReproduced::describe));
        let [last_of_a, last_of_b] = self.last_steps;
        if last_of_a != last_of_b {
            lines.push(format!("last step: {last_of_a} in {a}, {last_of_b} in {b}"));
        }
        let values = self.divergence.as_ref().map(|it| it.values.as_slice());
        for (heading, changes) in [
            ("values at that step", values.unwrap_or_default()),
            ("settings", self.settings.as_slice()),
            ("code", self.code.as_slice()),
            ("numerics class", self.numerics.as_slice()),
        ] {
            lines.extend(changes.first().map(|_| format!("{heading}:")));
            lines.extend(changes.iter().take(MAX_CHANGES).map(|change| {
                let [left, right] = [&change.a, &change.b].map(|text| shorten(text.as_deref()));
                format!("  {}: {left} in {a}, {right} in {b}", change.name)
            }));
            if changes.len() > MAX_CHANGES {
                lines.push(format!("  and {} more", changes.len() - MAX_CHANGES));
            }
        }
        lines.extend(self.notes.iter().map(|note| format!("note: {note}")));
        lines
    }
}

impl NotReproduced {
    fn describe(&self) -> String {
        let Self { job, step, .. } = self;
        match &self.nondeterminism {
            Some(divergence) => format!(
                "{job} is not deterministic (`muster check` looks for the cause): two replays of it {}",
                describe(divergence)
            ),
            None => format!(
                "{job} does not reproduce its step {step}, although two replays agree: the run had \
                 a transient fault, or depends on settings, data, libraries, environment variables \
                 or unsaved state that differ now"
            ),
        }
    }
}

/// Returns the rest of a sentence about two runs, and a line with the tensors.
fn describe(divergence: &Divergence) -> String {
    let step = divergence.step;
    let text = match divergence.kind {
        Kind::InitialState => "differ in their initial state".to_owned(),
        Kind::SampleIndices => format!("first differ in the choice of samples for step {step}"),
        Kind::SampleContents => {
            format!("first differ in the contents of the samples of step {step}")
        }
        Kind::Gradient => format!("first differ in the gradient of step {step}"),
        Kind::Update => format!("first differ in the update of step {step}"),
        Kind::State => format!("differ in their state after step {step}"),
    };
    let names = name_some(&divergence.tensors);
    let total = divergence.num_tensors;
    match (divergence.tensors.len(), divergence.kind) {
        (0, _) => text,
        (_, Kind::SampleIndices | Kind::SampleContents) => format!("{text}\n  {names}"),
        (count, _) => format!("{text}\n  {count} of {total} tensors: {names}"),
    }
}

fn shorten(text: Option<&str>) -> String {
    match text {
        Some(hash) if hash.len() == 64 && hex::decode(hash).is_ok() => short_hash(hash),
        text => text.unwrap_or("none").to_owned(),
    }
}
