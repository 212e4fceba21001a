//! Formats an evaluation report as one self-contained HTML page, without scripts.
//!
//! Text from the user appears only as the content of elements, and always passes through
//! [`escape_markup`]. The Content-Security-Policy is a second line of defence.

use muster_inference::Objective;
use muster_inference::subset::NoiseLevel;

use super::report::{Baseline, Report, label, number, percent};
use super::tables::{self, MAX_MATRIX_SIZE, Table};
use crate::render::output::escape_markup;
use crate::render::plot::{Curve, chart};
use crate::steps::Steps;

const POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'";
const STYLE: &str = include_str!("report.css");

/// The maximum number of regression targets that are plotted.
const MAX_PLOTTED_TARGETS: usize = 8;

/// The columns that hold names instead of numbers.
const NAME_COLUMNS: [&str; 5] = ["CLASS", "FILE", "GROUP", "INPUT", "TARGET"];

/// The data that only the page shows.
#[derive(Default)]
pub(super) struct Figures {
    /// The model, as the user specified it.
    pub(super) name: String,
    pub(super) history: Option<Steps>,
    /// The `(actual, predicted)` values of each regression target.
    pub(super) points: Vec<Vec<(f64, f64)>>,
    /// An unsupervised model's first score for each sample.
    pub(super) scores: Vec<f64>,
}

pub(super) fn render(report: &Report<'_>, figures: &Figures) -> String {
    let mut parts = vec![summary(report, figures)];
    match report.model.objective() {
        _ if report.is_language_model() => {}
        Objective::Classification => parts.extend([classes(report), confusion(report)]),
        Objective::Regression => parts.push(targets(report, figures)),
        Objective::Unsupervised => parts.push(scores(report, figures)),
    }
    parts.extend(groups(report));
    parts.extend(importance(report));
    parts.extend(noise(report));
    parts.extend((figures.history.as_ref()).and_then(|steps| curves(report, steps)));
    parts.extend(tables::worst(report).map(|worst| table_section(report, &worst, &[])));
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"{POLICY}\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>Evaluation of {}</title>\n<style>\n{STYLE}</style>\n</head>\n\
         <body>\n{}\n</body>\n</html>\n",
        escape_markup(&figures.name),
        parts.join("\n")
    )
}

fn summary(report: &Report<'_>, figures: &Figures) -> String {
    let card = report.model.card();
    let path = report.samples.path();
    // A report is meant to be shared, so it omits the folders on this machine.
    let file = path.file_name().unwrap_or(path.as_os_str());
    let mut description = format!(
        "{} ({}) at step {}, on {} of {}",
        card.family,
        report.model.objective(),
        card.step,
        report.describe_samples(),
        file.display()
    );
    description.extend(report.describe_skipped().map(|text| format!("; {text}")));
    let metrics = report.summary().into_iter().map(|(name, value)| {
        let name = element("dt", name);
        let value = element("dd", &value);
        format!("<div>{name}{value}</div>")
    });
    let mut html = element("h1", &format!("Evaluation of {}", figures.name));
    html += &paragraph("note", &description);
    html += &format!("<dl>{}</dl>", metrics.collect::<String>());
    let baseline = report.baseline().map(|baseline| match baseline {
        Baseline::MajorityClass { class, accuracy } => format!(
            "Baseline: always predicting the majority class, {class}, gives an accuracy of {}.",
            percent(accuracy)
        ),
        Baseline::Mean { rmse } => format!(
            "Baseline: always predicting the mean gives an RMSE of {}.",
            number(rmse)
        ),
    });
    html.extend(baseline.map(|text| element("p", &text)));
    for warning in report.warnings().iter().chain(&report.evaluation.warnings) {
        html += &paragraph("warning", &format!("Warning: {warning}"));
    }
    html
}

fn classes(report: &Report<'_>) -> String {
    section(
        "classes",
        &table(report, &tables::classes(report), &[]),
        &[],
    )
}

fn confusion(report: &Report<'_>) -> String {
    let names = &report.model.card().classes;
    if names.len() > MAX_MATRIX_SIZE {
        return table_section(report, &tables::confusion(report), &[]);
    }
    let header: String = names.iter().map(|name| element("th", name)).collect();
    let mut html =
        format!(r#"<div class="table"><table class="matrix"><tr><th></th>{header}</tr>"#);
    for (class, name) in names.iter().enumerate() {
        let counts = report.evaluation.confusion.get(&class);
        let total: u64 = counts.map_or(0, |counts| counts.values().sum());
        html += &format!(r#"<tr><td class="name">{}</td>"#, escape_markup(name));
        for predicted in 0..names.len() {
            let Some(count) = counts.and_then(|counts| counts.get(&predicted)) else {
                html += "<td>·</td>";
                continue;
            };
            let color = if predicted == class {
                "0 114 178"
            } else {
                "213 94 0"
            };
            let opacity = 0.1 + 0.5 * *count as f64 / total as f64;
            html += &format!(r#"<td style="background: rgb({color} / {opacity:.2})">{count}</td>"#);
        }
        html += "</tr>\n";
    }
    let note = "Each row is a true class, and each column a prediction.".to_owned();
    section("confusion matrix", &(html + "</table></div>"), &[note])
}

fn targets(report: &Report<'_>, figures: &Figures) -> String {
    let names = &report.model.card().targets;
    let plots = names.iter().zip(&figures.points).take(MAX_PLOTTED_TARGETS);
    let plots = plots.map(|(name, points)| figure(name, &chart::scatter(points)));
    let mut notes = vec![format!(
        "Perfect predictions lie on the dashed line ({}).",
        report.describe_subset(figures.points.first().map_or(0, Vec::len))
    )];
    if names.len() > MAX_PLOTTED_TARGETS {
        notes.push(format!(
            "The first {MAX_PLOTTED_TARGETS} targets are plotted."
        ));
    }
    section(
        "targets",
        &table(report, &tables::targets(report), &[]),
        &[],
    ) + &section("predicted against actual", &columns(plots), &notes)
}

fn scores(report: &Report<'_>, figures: &Figures) -> String {
    let name = report.score_names().first().copied().unwrap_or("score");
    let plot = figure("", &chart::histogram(&figures.scores, name));
    let note = format!(
        "A higher score means that the model fits the row less well ({}).",
        report.describe_subset(figures.scores.len())
    );
    section("distribution of scores", &columns([plot]), &[note])
}

fn groups(report: &Report<'_>) -> Option<String> {
    let metric = *report.metric_names().first()?;
    let groups = report.groups.as_ref()?.groups.iter();
    let bars: Vec<f64> = groups
        .map(|group| group.metrics.get(metric).copied().unwrap_or_default())
        .collect();
    let mut table = tables::groups(report)?;
    table.notes.push(format!(
        "The bars show the {}. The metrics of a small group are uncertain.",
        label(metric)
    ));
    Some(table_section(report, &table, &bars))
}

fn importance(report: &Report<'_>) -> Option<String> {
    let inputs = report.importance.as_ref()?.inputs.iter();
    let bars: Vec<f64> = inputs.map(|input| input.importance).collect();
    Some(table_section(report, &tables::importance(report)?, &bars))
}

fn noise(report: &Report<'_>) -> Option<String> {
    let noise = report.noise.as_ref()?;
    let levels = tables::noise(report)?;
    let curve = |name: &str, value: fn(&NoiseLevel) -> Option<f64>| -> Curve {
        let points = noise.levels.iter();
        let points = points.filter_map(|level| Some((level.level, value(level)?)));
        (name.to_owned(), points.collect())
    };
    let (curves, y_label) = match noise.output {
        Some(output) => {
            let input = curve("noisy input", |level| Some(level.input_error));
            let output = curve(output, |level| level.output_error);
            (vec![input, output], "MSE to the clean input")
        }
        None => (
            vec![curve("", |level| Some(level.value))],
            label(noise.metric),
        ),
    };
    let plot = chart::lines(&curves, ["noise", y_label], None);
    let content = columns([table(report, &levels, &[]), figure("", &plot)]);
    Some(section(&levels.title, &content, &levels.notes))
}

fn curves(report: &Report<'_>, steps: &Steps) -> Option<String> {
    let mut metrics = vec!["loss"];
    // The first score of an unsupervised model is its loss.
    let skipped = usize::from(report.model.objective() == Objective::Unsupervised);
    metrics.extend(report.metric_names().get(skipped));
    let step = report.model.card().step;
    let plots = metrics.into_iter().filter_map(|metric| {
        let curves = [("training", ""), ("validation", "held_out_")]
            .map(|(name, prefix)| (name.to_owned(), steps.curve(&format!("{prefix}{metric}"))));
        let curves: Vec<Curve> = (curves.into_iter())
            .filter(|(_, points)| !points.is_empty())
            .collect();
        let plot = chart::lines(&curves, ["step", label(metric)], Some(step as f64));
        (!curves.is_empty()).then(|| figure("", &plot))
    });
    let plots: Vec<String> = plots.collect();
    let note = format!("The dashed line marks step {step}, whose parameters are evaluated here.");
    (!plots.is_empty()).then(|| section("training curves", &columns(plots), &[note]))
}

fn element(tag: &str, text: &str) -> String {
    format!("<{tag}>{}</{tag}>", escape_markup(text))
}

fn paragraph(class: &str, text: &str) -> String {
    format!("<p class=\"{class}\">{}</p>\n", escape_markup(text))
}

fn figure(caption: &str, svg: &str) -> String {
    let caption = (!caption.is_empty()).then(|| element("figcaption", caption));
    format!("<figure>{}{svg}</figure>", caption.unwrap_or_default())
}

fn columns(html: impl IntoIterator<Item = String>) -> String {
    format!(r#"<div class="columns">{}</div>"#, String::from_iter(html))
}

fn section(title: &str, html: &str, notes: &[String]) -> String {
    let notes: String = notes.iter().map(|note| paragraph("note", note)).collect();
    format!(
        "<section>{}\n{html}\n{notes}</section>",
        element("h2", title)
    )
}

fn table_section(report: &Report<'_>, content: &Table, bars: &[f64]) -> String {
    section(
        &content.title,
        &table(report, content, bars),
        &content.notes,
    )
}

/// Formats a table. Each row ends with a bar for its value in `bars`, unless `bars` is empty.
fn table(report: &Report<'_>, table: &Table, bars: &[f64]) -> String {
    let has_classes = report.model.objective() == Objective::Classification;
    let cells = |tag: &str, cells: &[String]| -> String {
        let cells = cells.iter().zip(&table.header).map(|(cell, column)| {
            let is_name = NAME_COLUMNS.contains(&&**column) || has_classes && column == "PREDICTED";
            let class = if is_name { r#" class="name""# } else { "" };
            format!("<{tag}{class}>{}</{tag}>", escape_markup(cell))
        });
        cells.collect()
    };
    let longest = bars.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let rows = table.rows.iter().enumerate().map(|(index, row)| {
        let bar = bars.get(index).map(|value| {
            let width = 100.0 * value.max(0.0) / longest;
            format!(r#"<td class="bar"><div style="width: {width:.1}%"></div></td>"#)
        });
        format!("<tr>{}{}</tr>\n", cells("td", row), bar.unwrap_or_default())
    });
    format!(
        "<div class=\"table\"><table>\n<tr>{}{}</tr>\n{}</table></div>",
        cells("th", &table.header),
        if bars.is_empty() { "" } else { "<th></th>" },
        rows.collect::<String>()
    )
}
