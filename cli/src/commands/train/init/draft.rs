//! The text of a first job file: each choice with its reason.

use std::path::Path;

use muster_data::formats::csv::{Fill, Label};
use muster_data::look::{self, Found, Role};
use muster_data::{DataHints, Format, listed};
use muster_job::image_shape;

use crate::failure::Failure;
use crate::render::output::plain;

/// What is the same for all data: the defaults, written out.
const COURSE: &str = r#"# This share of the samples is not learnt from, and says how good the model is.
holdout = 0.2

[train]
# Samples in a step, and the slices of it that ranks share: so many ranks at most.
global_batch_size = 32
logical_shards = 4
# The held-out samples are evaluated once an epoch, and the best parameters are kept.
# Training ends when `patience` evaluations in a row were no better.
epochs = 200
best = "loss"
patience = 10

[optimizer]
kind = "adamw"
learning_rate = 0.001
"#;

/// What the command line says.
pub(super) struct Wanted<'a> {
    pub(super) name: &'a str,
    pub(super) data: &'a Path,
    /// The same file, as seen from the job's.
    pub(super) source: &'a str,
    pub(super) label: Option<&'a str>,
    pub(super) family: Option<&'a str>,
}

/// A string of TOML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('\x7f', "\\u007f")
}

fn explained(reason: &str, lines: &str) -> String {
    format!("# {}\n{lines}\n", plain(reason))
}

impl Wanted<'_> {
    pub(super) fn of_tokens(&self, format: &'static Format) -> Result<String, Failure> {
        let found = look::find(self.data, &DataHints::of(format))?;
        let (family, context) = (
            self.family.unwrap_or("gpt"),
            (found.number / 64).clamp(1, 64),
        );
        let model = explained(
            "A language model that is small enough for a processor; it looks back for `context` tokens.",
            &format!("family = {family:?}\nlayers = 2\nheads = 4\nwidth = 96\ncontext = {context}"),
        );
        let data = explained(
            &format!("{}: {}.", format.name, format.about),
            &format!(
                "format = {:?}\nvocabulary = {}",
                format.name, found.num_classes
            ),
        );
        Ok(self.file(&found, &model, &data))
    }

    pub(super) fn of_table(&self, format: &'static Format) -> Result<String, Failure> {
        let label = self.label.map(|name| match name {
            "first" => Label::First,
            "last" => Label::Last,
            name => Label::Name(name.to_owned()),
        });
        let mut hints = DataHints {
            label,
            missing: Some(Fill::Drop),
            ..DataHints::of(format)
        };
        let look = |hints: &DataHints| {
            look::find(self.data, hints).map_err(|error| {
                let concerns_label = error.concerns_label();
                let mut failure = Failure::from(error);
                if concerns_label {
                    failure.text += " (here: --label COLUMN)";
                }
                failure
            })
        };
        let mut found = look(&hints)?;
        let mut data = label_of(&found);
        if !found.unfit.is_empty() {
            let (unfit, used): (Vec<_>, Vec<_>) = (0..found.columns.len())
                .filter(|at| matches!(found.columns[*at].role, Role::Number | Role::Text))
                .partition(|at| found.unfit.binary_search(at).is_ok());
            let [unfit, used] = [unfit, used].map(|places| {
                places
                    .iter()
                    .map(|at| found.columns[*at].name.clone())
                    .collect::<Vec<_>>()
            });
            data += &explained(
                &format!(
                    "Left out, as names, codes or the label once more: {}.",
                    listed(&unfit)
                ),
                &format!(
                    "columns = [{}]",
                    used.iter()
                        .map(|name| quoted(name))
                        .collect::<Vec<_>>()
                        .join(", ")
                ),
            );
            hints.columns = used;
            found = look(&hints)?;
        }
        let found = found.without_fault(self.data)?;
        let image = image_shape(found.num_features)
            .filter(|[.., side]| *side >= 8)
            .zip(found.brightest);
        data += &match image {
            Some((shape, brightest)) => explained(
                &format!(
                    "Rows look like pictures, with pixels from 0 to {brightest}: [channels, height, width]."
                ),
                &format!("shape = {shape:?}\nscale = {brightest}"),
            ),
            None => explained(
                "Each feature gets mean 0 and deviation 1, so that none drowns the others.",
                "standardize = true",
            ),
        };
        data += &missing(&found, image.is_some());
        let model = match (self.family, image) {
            (Some(family), _) => format!("family = {family:?}\n"),
            (None, Some(_)) => explained(
                "Convolutions, for pictures.",
                "family = \"cnn\"\nchannels = [16, 32]\nhidden = 64",
            ),
            (None, None) => explained(
                "Linear layers of these widths, for rows of features.",
                "family = \"mlp\"\nhidden = [64]",
            ),
        };
        Ok(self.file(&found, &model, &data))
    }

    fn file(&self, found: &Found, model: &str, data: &str) -> String {
        let top = explained(
            "`muster job-reference` explains every key.",
            &format!("name = {:?}", self.name),
        );
        let source = explained(
            &format!("{}.", found.summary),
            &format!("source = {}", quoted(self.source)),
        );
        format!("{top}\n[model]\n{model}\n[data]\n{source}{data}{COURSE}")
    }
}

fn label_of(found: &Found) -> String {
    let label = crate::commands::train::data::label_of(found).map(|label| {
        explained(
            "The column with the classes, which is predicted.",
            &format!("label = {label}"),
        )
    });
    label.unwrap_or_default()
}

fn missing(found: &Found, is_image: bool) -> String {
    let lacking = || {
        found
            .columns
            .iter()
            .filter(|column| column.missing > 0 && column.role != Role::Unused)
    };
    let names: Vec<String> = lacking().map(|column| column.name.clone()).collect();
    if lacking().any(|column| column.role == Role::Label) {
        return explained(
            "Some rows have no class: rows that lack anything are left out.",
            "missing = \"drop\"",
        );
    }
    let reason = match &names[..] {
        [] if is_image => return String::new(),
        [] => "No value is missing; where one is in new rows".to_owned(),
        names => format!("Where a value is missing, as in {}", listed(names)),
    };
    explained(
        &format!("{reason}, the mean takes its place."),
        "missing = \"mean\"",
    )
}
