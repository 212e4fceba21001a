//! The tables of an evaluation report, which the terminal and the HTML page share.

use muster_inference::Objective;
use muster_inference::evaluate::ClassMetrics;

use super::report::{Report, format_metric, label, number, percent};

/// The maximum number of classes for which the full confusion matrix is shown. With more classes,
/// only the `MAX_MATRIX_SIZE` most frequent confusions are listed.
pub(super) const MAX_MATRIX_SIZE: usize = 20;

/// The maximum number of inputs whose importance is listed.
const MAX_LISTED_INPUTS: usize = 30;

/// A table of unescaped text.
pub(super) struct Table {
    /// The title in lower case, or empty if the header says enough.
    pub(super) title: String,
    pub(super) header: Vec<String>,
    pub(super) rows: Vec<Vec<String>>,
    /// Sentences that explain the table.
    pub(super) notes: Vec<String>,
}

impl Table {
    fn new(title: &str, header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Self {
        Self {
            title: title.to_owned(),
            header: header.iter().map(|name| (*name).to_owned()).collect(),
            rows: rows.collect(),
            notes: Vec::new(),
        }
    }
}

pub(super) fn classes(report: &Report<'_>) -> Table {
    let names = &report.model.card().classes;
    // With two classes, both have the AUC in the summary.
    let has_aucs = names.len() > 2 && report.evaluation.auc().is_some();
    let row = |(name, metrics): (&String, ClassMetrics)| {
        let percentages = [metrics.precision, metrics.recall, metrics.f1]
            .map(|fraction| fraction.map_or("-".to_owned(), percent));
        let cells = [name.clone(), metrics.num_rows.to_string()];
        let auc = has_aucs.then(|| format_metric("auc", metrics.auc.as_ref()));
        cells.into_iter().chain(percentages).chain(auc).collect()
    };
    let rows = names.iter().zip(report.evaluation.classes(names.len()));
    let mut header = vec!["CLASS", "ROWS", "PRECISION", "RECALL", "F1"];
    header.extend(has_aucs.then_some("AUC"));
    Table::new("", &header, rows.map(row))
}

pub(super) fn confusion(report: &Report<'_>) -> Table {
    let names = &report.model.card().classes;
    let evaluation = &report.evaluation;
    if names.len() > MAX_MATRIX_SIZE {
        let mut cells: Vec<_> = evaluation
            .cells()
            .filter(|(class, predicted, _)| class != predicted)
            .collect();
        cells.sort_by_key(|(.., count)| std::cmp::Reverse(*count));
        let rows = cells.into_iter().take(MAX_MATRIX_SIZE);
        let rows = rows.map(|(class, predicted, count)| {
            let [class, predicted] = [class, predicted].map(|class| names[class].clone());
            vec![class, predicted, count.to_string()]
        });
        let header = ["CLASS", "PREDICTED", "ROWS"];
        return Table::new("most frequent confusions", &header, rows);
    }
    let mut rows: Vec<_> = names
        .iter()
        .map(|name| [vec![name.clone()], vec![".".to_owned(); names.len()]].concat())
        .collect();
    for (class, predicted, count) in evaluation.cells() {
        rows[class][1 + predicted] = count.to_string();
    }
    Table {
        title: "confusion matrix (rows: true class, columns: prediction)".to_owned(),
        header: [&[String::new()], &names[..]].concat(),
        rows,
        notes: Vec::new(),
    }
}

pub(super) fn targets(report: &Report<'_>) -> Table {
    let names = report.model.card().targets.iter();
    let rows = names
        .zip(report.evaluation.targets())
        .map(|(name, target)| {
            let cells = [
                name.clone(),
                number(target.rmse),
                number(target.mae),
                format_metric("r2", target.r2.as_ref()),
                number(target.deviation),
            ];
            let baselines = target.baselines.into_iter().flatten().map(number);
            cells.into_iter().chain(baselines).collect()
        });
    let mut table = Table::new("", &["TARGET", "RMSE", "MAE", "R²", "BASELINE RMSE"], rows);
    let baselines = report
        .forecast_baselines()
        .map(|name| label(name).to_uppercase());
    table.header.extend(baselines);
    table
}

/// Returns the table of the worst rows, unless there are none.
pub(super) fn worst(report: &Report<'_>) -> Option<Table> {
    let table = match report.model.objective() {
        Objective::Classification => worst_mistakes(report),
        Objective::Regression => largest_errors(report),
        Objective::Unsupervised => highest_scores(report),
    };
    (!table.rows.is_empty()).then_some(table)
}

fn worst_mistakes(report: &Report<'_>) -> Table {
    let classes = &report.model.card().classes;
    let mut header = location_header(report);
    header.extend(["CLASS", "PREDICTED", "PROBABILITY", "LOSS"]);
    let rows = report.evaluation.worst.iter().map(|mistake| {
        let mut cells = location_cells(report, mistake.row);
        cells.extend([
            classes[mistake.class].clone(),
            classes[mistake.predicted].clone(),
            percent(mistake.probability.into()),
            format!("{:.4}", mistake.loss),
        ]);
        cells
    });
    Table::new("worst errors", &header, rows)
}

/// With several targets, a row shows the one with the largest error in standard deviations.
fn largest_errors(report: &Report<'_>) -> Table {
    let targets = &report.model.card().targets;
    let has_several_targets = targets.len() > 1;
    let mut header = location_header(report);
    if has_several_targets {
        header.push("TARGET");
    }
    header.extend(["ACTUAL", "PREDICTED", "ERROR"]);
    let rows = report.evaluation.outliers.iter().map(|outlier| {
        let mut cells = location_cells(report, outlier.row);
        if has_several_targets {
            cells.push(targets[outlier.worst_target].clone());
        }
        let actual = outlier.actual[outlier.worst_target];
        let predicted = outlier.predicted[outlier.worst_target];
        cells.extend([actual, predicted, predicted - actual].map(number));
        cells
    });
    Table::new("largest errors", &header, rows)
}

fn highest_scores(report: &Report<'_>) -> Table {
    let rows = report.evaluation.outliers.iter().map(|outlier| {
        let mut cells = location_cells(report, outlier.row);
        cells.extend(outlier.predicted.iter().copied().map(number));
        cells
    });
    let mut table = Table::new("highest scores", &location_header(report), rows);
    let names = report.score_names().into_iter();
    table.header.extend(names.map(str::to_uppercase));
    table
}

/// Returns the names of the columns that locate a sample: its row, and its file if it has one.
fn location_header(report: &Report<'_>) -> Vec<&'static str> {
    if report.files.is_empty() {
        vec!["ROW"]
    } else {
        vec!["ROW", "FILE"]
    }
}

/// Returns the cells under [`location_header`].
fn location_cells(report: &Report<'_>, row: u64) -> Vec<String> {
    let mut cells = vec![row.to_string()];
    if !report.files.is_empty() {
        cells.push(report.files.get(&row).cloned().unwrap_or_default());
    }
    cells
}

pub(super) fn groups(report: &Report<'_>) -> Option<Table> {
    let groups = report.groups.as_ref()?;
    let names = report.metric_names();
    let rows = groups.groups.iter().map(|group| {
        let metrics = (names.iter()).map(|name| format_metric(name, group.metrics.get(*name)));
        let cells = [group.name.clone(), group.rows.to_string()];
        cells.into_iter().chain(metrics).collect()
    });
    let quantiles = if groups.is_binned {
        "quantiles of "
    } else {
        ""
    };
    let title = format!("groups by {quantiles}{}", groups.column);
    let mut table = Table::new(&title, &["GROUP", "ROWS"], rows);
    let columns = names.iter().map(|name| label(name).to_uppercase());
    table.header.extend(columns);
    Some(table)
}

pub(super) fn importance(report: &Report<'_>) -> Option<Table> {
    let importance = report.importance.as_ref()?;
    let metric = importance.metric;
    let rows = importance.inputs.iter().take(MAX_LISTED_INPUTS);
    let rows = rows.map(|input| {
        let values = [input.importance, input.deviation];
        let values = values.map(|value| format_metric(metric, Some(&value)));
        [input.name.clone()].into_iter().chain(values).collect()
    });
    let header = ["INPUT", "IMPORTANCE", "STD DEV"];
    let mut table = Table::new("permutation importance", &header, rows);
    let change = match metric {
        "accuracy" | "r2" => "drop",
        _ => "rise",
    };
    table.notes.push(format!(
        "Importance is the {change} in {} from {} when the input is shuffled ({} shuffles of {}).",
        label(metric),
        format_metric(metric, Some(&importance.unchanged)),
        importance.repeats,
        report.describe_subset(importance.samples)
    ));
    if let size @ 2.. = importance.block_size {
        let note = format!("To limit the time, {size} adjacent inputs are shuffled together.");
        table.notes.push(note);
    }
    if let count @ 1.. = importance.inputs.len() - table.rows.len() {
        let note = format!("Less important inputs not shown: {count}; --json lists them all.");
        table.notes.push(note);
    }
    Some(table)
}

pub(super) fn noise(report: &Report<'_>) -> Option<Table> {
    let noise = report.noise.as_ref()?;
    let rows = noise.levels.iter().map(|level| {
        let value = format_metric(noise.metric, Some(&level.value));
        let errors = (level.output_error).map(|error| [level.input_error, error].map(number));
        let cells = [format!("{:.2}", level.level), value];
        cells
            .into_iter()
            .chain(errors.into_iter().flatten())
            .collect()
    });
    let header = ["NOISE", &label(noise.metric).to_uppercase()];
    let mut table = Table::new("robustness to noise", &header, rows);
    table.notes.push(format!(
        "Noise is in standard deviations of each feature ({} noisy copies of {}).",
        noise.repeats,
        report.describe_subset(noise.samples)
    ));
    if let Some(output) = noise.output {
        let columns = ["INPUT MSE", "OUTPUT MSE"];
        table.header.extend(columns.map(str::to_owned));
        table.notes.push(format!(
            "The MSEs compare the noisy input and the output {output:?} with the clean input."
        ));
    }
    Some(table)
}
