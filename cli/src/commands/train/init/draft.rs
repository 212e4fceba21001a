//! Generates the text of a starter job file, with a comment that explains each choice.

use std::path::Path;

use muster_data::formats::csv::{Label, ParserVersion, id_features};
use muster_data::inspection::{self, Column, Inspection, Role};
use muster_data::{DataHints, Format, Objective, quoted_list};
use muster_job::pixel_layout;
use muster_models::FAMILIES;

use super::reading::ReadingFlags;
use super::training::Training;
use crate::commands::train::data::{configure_detection, label_value};
use crate::failure::Failure;
use crate::render::output::escape_control_chars;

/// The options from the command line.
pub(super) struct DraftOptions<'a> {
    pub(super) name: &'a str,
    pub(super) data: &'a Path,
    /// The path of the data file, as it is written in the job file.
    pub(super) source: &'a str,
    pub(super) labels: &'a [String],
    pub(super) objective: Option<Objective>,
    pub(super) window: Option<u32>,
    pub(super) horizon: Option<u32>,
    pub(super) series_columns: &'a [String],
    pub(super) family: Option<&'a str>,
    pub(super) reading: &'a ReadingFlags,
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
        if let Some(objective) = self
            .objective
            .filter(|objective| *objective != Objective::Classification)
        {
            return Err(Failure::bad_input(format!(
                "{}: the objective {objective} needs a table, but this file is read as {}; check \
                 it with `muster data --format csv`",
                escape_control_chars(&self.data.to_string_lossy()),
                format.name
            )));
        }
        let hints = DataHints {
            encoding: self.reading.encoding.clone(),
            ..DataHints::for_format(format)
        };
        let report = inspection::find(self.data, &hints)?;
        let family = self.family.unwrap_or("gpt");
        let context = (report.count / 64).clamp(1, 64);
        let model = with_comment(
            "A language model small enough for a CPU. It attends to the last `context` tokens.",
            &format!("family = {family:?}\nlayers = 2\nheads = 4\nwidth = 96\ncontext = {context}"),
        );
        let mut data = with_comment(
            &format!("{}: {}.", format.name, format.about),
            &format!(
                "format = {:?}\nvocabulary = {}",
                format.name, report.num_classes
            ),
        );
        for (key, value) in self.reading.settings() {
            data += &format!("{} = {value}\n", key.name);
        }
        Ok(self.render(&report, &model, &data))
    }

    /// Returns the job file's text, and warnings about the settings that were guessed.
    pub(super) fn for_table(&self) -> Result<(String, Vec<String>), Failure> {
        let (label, targets) = match self.labels {
            [name] => (Some(name.as_str()), Vec::new()),
            names => (None, names.to_vec()),
        };
        let mut hints = DataHints {
            label: label.map(|name| match name {
                "first" => Label::First,
                "last" => Label::Last,
                name => Label::Name(name.to_owned()),
            }),
            targets,
            objectives: Vec::from_iter(self.objective),
            window: self.window,
            horizon: self.horizon,
            series_columns: Some(self.series_columns.to_vec()).filter(|names| !names.is_empty()),
            ..self.reading.hints()?
        };
        configure_detection(&mut hints, self.family);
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
        // The job file settles the guesses, so checking it does not repeat the warnings about them.
        warnings.extend_from_slice(&report.warnings);
        let mut data = with_comment(
            "The version of the rules for reading the table.",
            &format!("parser_version = {}", ParserVersion::LATEST as u8),
        ) + &objective_settings(&report, self.window);
        // Keep the objective and the label when the table is inspected again with other settings.
        hints.objectives = vec![report.objective];
        if let [index] = report.labels[..] {
            hints.label = Some(Label::Number(index + 1));
        }
        for (key, value) in self.reading.settings() {
            data += &format!("{} = {value}\n", key.name);
        }
        if let (Some(sheet), None) = (&report.sheet, &hints.table.layout.sheet) {
            data += &with_comment(
                "The sheet of the workbook.",
                &format!("sheet = {}", quoted(sheet)),
            );
            hints.table.layout.sheet = Some(sheet.clone());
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
            let advice = report.possible_categories.first().map(|index| {
                let name = &report.columns[*index].name;
                format!(
                    "; to use {} as a category, remove the job file and add --type {}",
                    quoted(name),
                    quoted(&format!("{name}=category"))
                )
            });
            warnings.push(format!(
                "excluded {} from data.columns as free text, identifiers or copies of the label{}",
                quoted_list(&excluded),
                advice.unwrap_or_default()
            ));
            hints.columns = used;
            report = inspect(&hints)?;
        }
        let report = report.into_usable(self.data)?;
        let image = pixel_layout(&report);
        data += &scale_settings(image);
        if self.reading.missing.is_none() {
            data += &missing_value_setting(&report, image.is_some());
        }
        let lacks_labels = |column: &Column| column.role == Role::Label && column.missing > 0;
        if self.reading.unlabelled.is_none()
            && report.series.is_none()
            && report.columns.iter().any(lacks_labels)
        {
            data += &with_comment("Rows without a label are dropped.", "unlabelled = \"drop\"");
        }
        let model = model_settings(self.family, &report, image.is_some());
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
        let family = FAMILIES.iter().find(|family| {
            let setting = format!("family = {:?}", family.name());
            model.lines().any(|line| line == setting)
        });
        let mut training = Training::new(family.map_or(&[], |family| family.job_defaults()));
        if !id_features(&report.parse_settings).is_empty() {
            training.adapt_to_embeddings(report.count);
        }
        format!(
            "{header}\n[model]\n{model}{}\n[data]\n{source}{data}{}{}",
            training.lines("model"),
            training.lines("data"),
            training.sections()
        )
    }
}

/// Returns the lines that choose the model. `family` is the flag's value.
fn model_settings(family: Option<&str>, report: &Inspection, is_image: bool) -> String {
    match family {
        Some(family) => format!("family = {family:?}\n"),
        None if report.objective == Objective::Unsupervised => with_comment(
            "An autoencoder, which learns a compact code and scores anomalies.",
            "family = \"autoencoder\"",
        ),
        None if report.series.is_some() => with_comment(
            "A recurrent network, which reads the rows of a window in order.",
            "family = \"gru\"",
        ),
        None if is_image => with_comment(
            "A convolutional network for images.",
            "family = \"cnn\"\nchannels = [16, 32]\nhidden = 64",
        ),
        None => with_comment(
            "A multilayer perceptron for tabular data, with these hidden layer widths.",
            "family = \"mlp\"\nhidden = [64]",
        ),
    }
}

/// Returns the lines that scale the features. `image` is the shape and the highest pixel value, if
/// the rows are images.
fn scale_settings(image: Option<([usize; 3], u8)>) -> String {
    match image {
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
    }
}

/// Returns the lines for the objective, the label and the windows. `window` is the flag's value.
fn objective_settings(report: &Inspection, window: Option<u32>) -> String {
    let (purpose, role) = match report.objective {
        Objective::Classification => ("predicts a class", "which the model learns to predict"),
        Objective::Regression => ("predicts numbers", "which the model learns to predict"),
        Objective::Unsupervised => ("learns without labels", "which is left out of the features"),
    };
    let mut text = with_comment(
        &format!("The model {purpose}."),
        &format!("objective = {:?}", report.objective.name()),
    );
    if let Some(label) = label_value(report) {
        let guess = report.label_guess.as_ref();
        let guess = guess
            .map(|guess| format!(" Muster {guess}."))
            .unwrap_or_default();
        text += &with_comment(
            &format!("The label column, {role}.{guess}"),
            &format!("label = {label}"),
        );
    } else if !report.labels.is_empty() {
        let names = report.labels.iter().map(|index| {
            if report.repeated_columns.contains(index) {
                quoted(&(index + 1).to_string())
            } else {
                quoted(&report.columns[*index].name)
            }
        });
        text += &with_comment(
            &format!("The target columns, {role}."),
            &format!("targets = [{}]", names.collect::<Vec<_>>().join(", ")),
        );
    }
    match report.series {
        Some(series) => {
            text + &with_comment(
                "A time series: `window` consecutive rows predict the row that is `horizon` rows \
             later. The end of the series is the validation set.",
                &format!("window = {}\nhorizon = {}", series.window, series.horizon),
            ) + &forecast_settings(report)
        }
        None if window.is_some() => {
            text + &with_comment("The rows are independent, not a time series.", "window = 0")
        }
        None => text,
    }
}

/// Returns the lines for the series columns, the season and the linear path.
fn forecast_settings(report: &Inspection) -> String {
    let columns = report.series_columns.iter();
    let names: Vec<String> = columns
        .map(|index| quoted(&report.columns[*index].name))
        .collect();
    let series = (!names.is_empty()).then(|| {
        with_comment(
            "The columns that identify a series. Each series is split by time.",
            &format!("series = [{}]", names.join(", ")),
        )
    });
    let season = report.season.map(|season| {
        with_comment(
            "The number of rows in a season, for the baseline that repeats the previous one.",
            &format!("season = {season}"),
        )
    });
    // Several series would share one regression, which the largest of them dominates.
    let linear_path = with_comment(
        "The model corrects a ridge regression on the target's past values.",
        "linear_path = true",
    );
    series.unwrap_or(linear_path) + &season.unwrap_or_default()
}

fn missing_value_setting(report: &Inspection, is_image: bool) -> String {
    let incomplete = report
        .columns
        .iter()
        .filter(|column| column.missing > 0 && matches!(column.role, Role::Number | Role::Text));
    let names: Vec<String> = incomplete.map(|column| column.name.clone()).collect();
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
