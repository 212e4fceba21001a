//! `muster data`: summarizes a data file and prints a `[data]` section for it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::PossibleValuesParser;
use muster_cluster::job::key::Default as KeyDefault;
use muster_cluster::job::{JobDraft, Key, Override, is_url};
use muster_data::formats::csv::{self, ParserVersion};
use muster_data::formats::text;
use muster_data::inspection::{self, Inspection};
use muster_data::{DataError, DataHints, FORMATS, Format, Objective};
use muster_job::keys;
use muster_models::{FAMILIES, InputKind};
use muster_runs::notice::warning;
use serde_json::json;

use crate::failure::Outcome;
use crate::render::output::print_lines;
use crate::render::show;

/// Inspect a data file: columns, classes, missing values and job settings
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster data iris.csv
          muster data titanic.csv --set data.label=Survived --set data.missing=mean")]
pub(crate) struct Data {
    /// A folder of images, or a table, text or token file that may be compressed with gzip, zstd,
    /// bzip2 or zip; may be a URL
    file: PathBuf,
    /// The file's format [default: detected from the file]
    #[arg(long, value_name = "FORMAT", value_parser = PossibleValuesParser::new(FORMATS.map(|format| format.name)))]
    format: Option<String>,
    /// Set a key of the job file's data section, such as data.label=species; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Data {
    pub(crate) fn run(self) -> Outcome {
        let file = muster_job::local_data(&self.file)?;
        let set = self.set.iter().map(|text| Override::parse(text));
        let set = set.collect::<Result<Vec<_>, _>>()?;
        let mut draft = JobDraft::parse(muster_models::schema(), "", "--set", "data", &set)?;
        if draft.value(keys::data::FORMAT).is_none() {
            let format = match &self.format {
                Some(name) => name.as_str(),
                None => detect_format(&file, None, draft.text(keys::data::ENCODING))?.name,
            };
            let setting = Override::inferred(keys::data::FORMAT, format);
            draft.merge(muster_models::schema(), &[setting])?;
        }
        let mut hints = muster_data::spec::hints(&draft)?;
        configure_detection(&mut hints, draft.text(keys::model::FAMILY));
        let format = hints.format;
        let report = inspection::find(&file, &hints)?;
        if format.is_images() {
            muster_data::formats::images::check_pixels(&file, &report)?;
        }
        let section = section(&self.file, format, &self.set, &report);
        if self.json {
            print_lines([to_json(&report, format, &section).to_string()]);
        } else {
            print_lines([to_text(&self.file, &report, &section)]);
        }
        Ok(if report.unusable_reason.is_some() {
            ExitCode::from(2)
        } else {
            ExitCode::SUCCESS
        })
    }
}

/// Detects the format of a file. A single column of numbers is a table, except for a language model.
pub(crate) fn detect_format(
    file: &Path,
    family: Option<&str>,
    encoding: Option<&str>,
) -> Result<&'static Format, DataError> {
    let wants_tokens = (FAMILIES.iter())
        .any(|other| Some(other.name()) == family && other.takes() == InputKind::Tokens);
    let format = match inspection::format_of(file, encoding) {
        // A text may keep invalid bytes, and its inspection reports any other problem.
        Err(_) if wants_tokens => &text::FORMAT,
        format => format?,
    };
    let is_table = format.is_tokens()
        && !wants_tokens
        && (csv::is_single_column(file, encoding) || csv::is_grouped_table(file, encoding));
    Ok(if is_table { &csv::FORMAT } else { format })
}

/// Lets the inspection detect everything that the hints of a new job leave open.
pub(crate) fn configure_detection(hints: &mut DataHints, family: Option<&str>) {
    let family = FAMILIES.iter().find(|other| Some(other.name()) == family);
    if hints.objectives.is_empty() {
        let supervised = &[Objective::Classification, Objective::Regression][..];
        hints.objectives = family
            .map_or(supervised, |family| family.objectives())
            .to_vec();
    }
    hints.parser_version.get_or_insert(ParserVersion::LATEST);
    hints.prefers_regression = true;
    hints.detects_series = family.is_none_or(|family| family.is_recurrent());
}

/// Formats a value from the command line as TOML.
pub(crate) fn toml_value(value: &str) -> String {
    let is_toml = value.starts_with(['"', '['])
        || value.parse::<f64>().is_ok()
        || ["true", "false"].contains(&value);
    if is_toml {
        value.to_owned()
    } else {
        json!(value).to_string()
    }
}

/// Returns a minimal `[data]` section for this file.
fn section(file: &Path, format: &Format, set: &[String], report: &Inspection) -> String {
    let name = file
        .file_name()
        .filter(|_| !is_url(&file.to_string_lossy()))
        .unwrap_or(file.as_os_str())
        .to_string_lossy();
    let text = |text: &str| serde_json::Value::from(text).to_string();
    let overrides = set
        .iter()
        .filter_map(|text| text.trim().strip_prefix("data.")?.split_once('='));
    let overrides = overrides.map(|(key, value)| (key.trim(), value.trim()));
    // These two keys are written first, and TOML forbids duplicate keys.
    let overrides: Vec<(&str, &str)> = overrides
        .filter(|(key, _)| {
            ![keys::data::SOURCE.key.name, keys::data::FORMAT.key.name].contains(key)
        })
        .collect();
    let is_overridden = |key: Key| overrides.iter().any(|(name, _)| *name == key.name);
    let mut lines = vec!["[data]".to_owned(), format!("source = {}", text(&name))];
    // The first format is the default.
    if format != FORMATS[0] {
        lines.push(format!("format = {}", text(format.name)));
    }
    let needs_vocabulary = format.keys.iter().any(|key| {
        key.path == keys::data::VOCABULARY.path() && matches!(key.default, KeyDefault::Required(_))
    });
    if needs_vocabulary && !is_overridden(keys::data::VOCABULARY.key) {
        lines.push(format!("vocabulary = {}", report.num_classes));
    }
    if !format.is_tokens() && !is_overridden(keys::data::PARSER_VERSION.key) {
        lines.push(format!("parser_version = {}", ParserVersion::LATEST as u8));
    }
    if report.objective != Objective::Classification && !is_overridden(keys::data::OBJECTIVE.key) {
        lines.push(format!("objective = {}", text(report.objective.name())));
    }
    if let (Some(label), false) = (
        label_value(report),
        is_overridden(keys::data::LABEL.key) || is_overridden(keys::data::TARGETS.key),
    ) {
        lines.push(format!("label = {label}"));
    }
    if let (Some(series), false) = (report.series, is_overridden(keys::data::WINDOW.key)) {
        lines.push(format!("window = {}", series.window));
    }
    if report.series.is_some()
        && report.series_columns.is_empty()
        && !is_overridden(keys::data::LINEAR_PATH.key)
        && !is_overridden(keys::data::PARSER_VERSION.key)
    {
        lines.push("linear_path = true".to_owned());
    }
    for (key, value) in overrides {
        // The name of a sheet is often a year, and "866" is an encoding.
        let is_name = matches!(key, "sheet" | "encoding") && !value.starts_with('"');
        let value = if is_name {
            text(value)
        } else {
            toml_value(value)
        };
        lines.push(format!("{key} = {value}"));
    }
    lines.join("\n")
}

/// Returns the label column as a TOML value for `data.label`.
pub(crate) fn label_value(report: &Inspection) -> Option<String> {
    let [index] = report.labels[..] else {
        return None;
    };
    let number = index + 1;
    let label = report.columns.get(index)?;
    // A job file treats numbers, `first` and `last` as positions, not as names.
    let name = label.name.as_str();
    let is_position = name.parse::<f64>().is_ok() || ["first", "last"].contains(&name);
    Some(
        if is_position || report.repeated_columns.contains(&index) {
            json!(number)
        } else {
            json!(name)
        }
        .to_string(),
    )
}

fn warnings(report: &Inspection) -> impl Iterator<Item = String> {
    let guess = report.label_guess.iter();
    guess
        .map(|guess| format!("{guess}; choose another with --set data.label=COLUMN"))
        .chain(report.warnings.iter().cloned())
}

fn to_text(file: &Path, report: &Inspection, section: &str) -> String {
    const MAX_ROWS: usize = 60;
    let mut parts = vec![format!(
        "{}: {}",
        file.display().to_string().escape_debug(),
        report.summary
    )];
    if !report.columns.is_empty() {
        let rows = report.columns.iter().take(MAX_ROWS).map(|column| {
            let missing = if column.missing == 0 {
                String::new()
            } else {
                column.missing.to_string()
            };
            let name = column.name.escape_debug().to_string();
            vec![
                name,
                column.role.display_name().to_owned(),
                missing,
                column.values.clone(),
            ]
        });
        let rows: Vec<Vec<String>> = rows.collect();
        let mut table = show::table(&["COLUMN", "USE", "MISSING", "VALUES"], &rows)
            .trim_end()
            .to_owned();
        if report.columns.len() > MAX_ROWS {
            table.push_str(&format!(
                "\n... and {} more columns",
                report.columns.len() - MAX_ROWS
            ));
        }
        parts.push(table);
    }
    if !report.classes.is_empty() {
        let unit = if report.columns.is_empty() {
            "IMAGES"
        } else {
            "ROWS"
        };
        let rows = report.classes.iter().take(MAX_ROWS);
        let rows: Vec<Vec<String>> = rows
            .map(|(name, rows)| vec![name.escape_debug().to_string(), rows.to_string()])
            .collect();
        let mut table = show::table(&["CLASS", unit], &rows).trim_end().to_owned();
        if report.classes.len() > MAX_ROWS {
            table.push_str(&format!(
                "\n... and {} more classes",
                report.classes.len() - MAX_ROWS
            ));
        }
        parts.push(table);
    }
    parts.extend(warnings(report).map(|warning| warning!(Unknowable, "{warning}")));
    if let Some((line, problem)) = &report.unusable_reason {
        let location = if *line == 0 {
            String::new()
        } else {
            format!("line {line}: ")
        };
        parts.push(format!(
            "Cannot train on this file with these settings: {location}{problem}"
        ));
    } else {
        parts.push(format!("In a job file:\n\n{section}"));
    }
    parts.join("\n\n")
}

fn to_json(report: &Inspection, format: &Format, section: &str) -> serde_json::Value {
    json!({
        "format": format.name,
        "summary": report.summary,
        "number": report.count,
        "dropped": report.num_dropped,
        "num_features": report.num_features,
        "objective": report.objective,
        "num_classes": if report.objective == Objective::Regression { 0 } else { report.num_classes },
        "num_targets": if report.objective == Objective::Regression { report.num_classes } else { 0 },
        "series": report.series,
        "columns": report.columns,
        "classes": report.classes.iter().map(|(name, rows)| json!({"name": name, "rows": rows})).collect::<Vec<_>>(),
        "warnings": warnings(report).collect::<Vec<_>>(),
        "fault": report.unusable_reason.as_ref().map(|(line, problem)| json!({"line": line, "text": problem})),
        "job": section,
    })
}
