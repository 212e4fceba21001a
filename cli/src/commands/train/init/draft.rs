//! Generates the text of a starter job file, with a comment that explains each choice.

use std::path::Path;

use muster_data::formats::csv::{Label, MissingValues, ParserVersion};
use muster_data::inspection::{self, Inspection, Role};
use muster_data::{DataHints, Format, quoted_list};
use muster_job::image_shape;

use crate::failure::Failure;
use crate::render::output::escape_control_chars;

/// The default settings that do not depend on the data, as job file text.
const TRAINING_DEFAULTS: &str = r#"# The fraction of the samples reserved for validation.
holdout = 0.2

[train]
# Each step's batch is split into logical shards. Their number is the maximum number of ranks.
global_batch_size = 32
logical_shards = 4
# Validation runs once per epoch, and the best parameters are kept.
# Early stopping: training ends after `patience` evaluations in a row without improvement.
epochs = 200
best = "loss"
patience = 10

[optimizer]
kind = "adamw"
learning_rate = 0.001
"#;

/// The options from the command line.
pub(super) struct DraftOptions<'a> {
    pub(super) name: &'a str,
    pub(super) data: &'a Path,
    /// The path of the data file, as it is written in the job file.
    pub(super) source: &'a str,
    pub(super) label: Option<&'a str>,
    pub(super) family: Option<&'a str>,
}

/// Quotes a TOML string.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('\x7f', "\\u007f")
}

pub(super) fn with_comment(reason: &str, lines: &str) -> String {
    format!("# {}\n{lines}\n", escape_control_chars(reason))
}

impl DraftOptions<'_> {
    pub(super) fn for_tokens(&self, format: &'static Format) -> Result<String, Failure> {
        let report = inspection::find(self.data, &DataHints::for_format(format))?;
        let (family, context) = (
            self.family.unwrap_or("gpt"),
            (report.count / 64).clamp(1, 64),
        );
        let model = with_comment(
            "A language model small enough for a CPU. It attends to the last `context` tokens.",
            &format!("family = {family:?}\nlayers = 2\nheads = 4\nwidth = 96\ncontext = {context}"),
        );
        let data = with_comment(
            &format!("{}: {}.", format.name, format.about),
            &format!(
                "format = {:?}\nvocabulary = {}",
                format.name, report.num_classes
            ),
        );
        Ok(self.render(&report, &model, &data))
    }

    /// Returns the job file's text, and warnings about the settings that were guessed.
    pub(super) fn for_table(
        &self,
        format: &'static Format,
    ) -> Result<(String, Vec<String>), Failure> {
        let label = self.label.map(|name| match name {
            "first" => Label::First,
            "last" => Label::Last,
            name => Label::Name(name.to_owned()),
        });
        let mut hints = DataHints {
            label,
            missing: Some(MissingValues::Mean),
            parser_version: Some(ParserVersion::LATEST),
            ..DataHints::for_format(format)
        };
        let inspect = |hints: &DataHints| {
            inspection::find(self.data, hints).map_err(|error| {
                let concerns_label = error.concerns_label();
                let mut failure = Failure::from(error);
                if concerns_label {
                    failure.text += " (with this command, use --label COLUMN)";
                }
                failure
            })
        };
        let mut report = inspect(&hints)?;
        let mut warnings = Vec::from_iter(report.label_guess.iter().map(|guess| {
            format!("{guess}; to choose another, remove the job file and add --label COLUMN")
        }));
        let mut data = with_comment(
            "The version of the rules for reading the table.",
            &format!("parser_version = {}", ParserVersion::LATEST as u8),
        ) + &label_setting(&report);
        // Keep the label when the table is inspected again with fewer columns.
        let label_index = report
            .columns
            .iter()
            .position(|column| column.role == Role::Label);
        hints.label = label_index.map(|index| Label::Number(index + 1));
        if label_index.is_some_and(|index| report.columns[index].missing > 0) {
            hints.missing = Some(MissingValues::Drop);
            report = inspect(&hints)?;
        }
        if !report.unsuitable_columns.is_empty() {
            let (excluded, used): (Vec<_>, Vec<_>) = (0..report.columns.len())
                .filter(|index| matches!(report.columns[*index].role, Role::Number | Role::Text))
                .partition(|index| report.unsuitable_columns.binary_search(index).is_ok());
            let [excluded, used] = [excluded, used].map(|indices| {
                indices
                    .iter()
                    .map(|index| report.columns[*index].name.clone())
                    .collect::<Vec<_>>()
            });
            data += &with_comment(
                &format!(
                    "Excluded because they look like names, identifiers or copies of the \
                     label: {}.",
                    quoted_list(&excluded)
                ),
                &format!(
                    "columns = [{}]",
                    used.iter()
                        .map(|name| quoted(name))
                        .collect::<Vec<_>>()
                        .join(", ")
                ),
            );
            warnings.push(format!(
                "excluded {} from data.columns as free text, identifiers or copies of the label",
                quoted_list(&excluded)
            ));
            hints.columns = used;
            report = inspect(&hints)?;
        }
        let report = report.into_usable(self.data)?;
        let image = image_shape(report.num_features)
            .filter(|[.., side]| *side >= 8)
            .zip(report.max_pixel_value);
        data += &match image {
            Some((shape, brightest)) => with_comment(
                &format!(
                    "Rows look like images with pixel values from 0 to {brightest}. The \
                     shape is [channels, height, width]."
                ),
                &format!("shape = {shape:?}\nscale = {brightest}"),
            ),
            None => with_comment(
                "Scale each feature to mean 0 and standard deviation 1, so that none dominates.",
                "standardize = true",
            ),
        };
        data += &missing_value_setting(&report, image.is_some());
        let model = match (self.family, image) {
            (Some(family), _) => format!("family = {family:?}\n"),
            (None, Some(_)) => with_comment(
                "A convolutional network for images.",
                "family = \"cnn\"\nchannels = [16, 32]\nhidden = 64",
            ),
            (None, None) => with_comment(
                "A multilayer perceptron for tabular data, with these hidden layer widths.",
                "family = \"mlp\"\nhidden = [64]",
            ),
        };
        Ok((self.render(&report, &model, &data), warnings))
    }

    pub(super) fn render(&self, report: &Inspection, model: &str, data: &str) -> String {
        let header = with_comment(
            "`muster job-reference` explains every key.",
            &format!("name = {:?}", self.name),
        );
        let source = with_comment(
            &format!("{}.", report.summary),
            &format!("source = {}", quoted(self.source)),
        );
        format!("{header}\n[model]\n{model}\n[data]\n{source}{data}{TRAINING_DEFAULTS}")
    }
}

fn label_setting(report: &Inspection) -> String {
    let label = crate::commands::train::data::label_value(report).map(|label| {
        let guess = report.label_guess.as_ref();
        let guess = guess
            .map(|guess| format!(" Muster {guess}."))
            .unwrap_or_default();
        with_comment(
            &format!("The label column, which the model learns to predict.{guess}"),
            &format!("label = {label}"),
        )
    });
    label.unwrap_or_default()
}

fn missing_value_setting(report: &Inspection, is_image: bool) -> String {
    let incomplete = || {
        report
            .columns
            .iter()
            .filter(|column| column.missing > 0 && column.role != Role::Unused)
    };
    let names: Vec<String> = incomplete().map(|column| column.name.clone()).collect();
    if incomplete().any(|column| column.role == Role::Label) {
        return with_comment(
            &format!(
                "Some rows have no label, so rows with any missing value are dropped: {}.",
                report.num_dropped
            ),
            "missing = \"drop\"",
        );
    }
    let reason = match &names[..] {
        [] if is_image => return String::new(),
        [] => "No values are missing. If new rows have missing values".to_owned(),
        names => format!("If values are missing, as in {}", quoted_list(names)),
    };
    with_comment(
        &format!("{reason}, they are replaced by the column mean."),
        "missing = \"mean\"",
    )
}
