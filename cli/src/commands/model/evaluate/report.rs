//! Formats an evaluation as text or JSON.

use muster_inference::ModelCard;
use muster_inference::evaluate::{ClassMetrics, Evaluation, Misclassification};
use serde_json::{Value, json};

use crate::render::output::escape_control_chars;
use crate::render::show::table;

/// The maximum number of classes for which the full confusion matrix is shown. With more classes,
/// only the `MAX_MATRIX_SIZE` most frequent confusions are listed.
const MAX_MATRIX_SIZE: usize = 20;

fn percent(fraction: f64) -> String {
    format!("{:.2} %", 100.0 * fraction)
}

pub(super) fn text(card: &ModelCard, evaluation: &Evaluation, is_held_out: bool) -> String {
    let sample_count = format!(
        "{}{}",
        evaluation.num_samples,
        if is_held_out { " validation" } else { "" }
    );
    let summary = format!(
        "accuracy {}, loss {:.4}",
        percent(evaluation.accuracy()),
        evaluation.loss()
    );
    if card.vocabulary.is_some() {
        return format!(
            "{sample_count} tokens: {summary}, perplexity {:.2}",
            evaluation.loss().exp()
        );
    }
    let skipped = match (evaluation.num_incomplete, evaluation.num_dropped_by_job) {
        (0, 0) => String::new(),
        (0, number) => format!("; rows that the job dropped because of missing values: {number}"),
        (number, _) => format!("; skipped because of missing values: {number}"),
    };
    let names: Vec<String> = card
        .classes
        .iter()
        .map(|name| escape_control_chars(name))
        .collect();
    let class = |(name, metrics): (&String, ClassMetrics)| {
        let percentages = [metrics.precision, metrics.recall, metrics.f1]
            .map(|fraction| fraction.map_or("-".to_owned(), percent));
        [name.clone(), metrics.num_rows.to_string()]
            .into_iter()
            .chain(percentages)
            .collect()
    };
    let classes: Vec<_> = names
        .iter()
        .zip(evaluation.classes(names.len()))
        .map(class)
        .collect();
    let mut parts = vec![
        format!("{sample_count} rows: {summary}{skipped}"),
        table(&["CLASS", "ROWS", "PRECISION", "RECALL", "F1"], &classes),
        confusion(&names, evaluation),
    ];
    let mistake_row = |mistake: &Misclassification| {
        let [class, predicted] =
            [mistake.class, mistake.predicted].map(|class| names[class].clone());
        vec![
            mistake.row.to_string(),
            class,
            predicted,
            percent(mistake.probability.into()),
            format!("{:.4}", mistake.loss),
        ]
    };
    if !evaluation.worst.is_empty() {
        let rows: Vec<_> = evaluation.worst.iter().map(mistake_row).collect();
        parts.push(format!(
            "worst errors:\n{}",
            table(&["ROW", "CLASS", "PREDICTED", "PROBABILITY", "LOSS"], &rows)
        ));
    }
    parts.join("\n\n")
}

fn confusion(names: &[String], evaluation: &Evaluation) -> String {
    if names.len() > MAX_MATRIX_SIZE {
        let mut cells: Vec<_> = evaluation
            .cells()
            .filter(|(class, predicted, _)| class != predicted)
            .collect();
        cells.sort_by_key(|(.., count)| std::cmp::Reverse(*count));
        let rows = cells.into_iter().take(MAX_MATRIX_SIZE);
        let rows: Vec<_> = rows
            .map(|(class, predicted, count)| {
                vec![
                    names[class].clone(),
                    names[predicted].clone(),
                    count.to_string(),
                ]
            })
            .collect();
        return format!(
            "most frequent confusions:\n{}",
            table(&["CLASS", "PREDICTED", "ROWS"], &rows)
        );
    }
    let mut rows: Vec<_> = names
        .iter()
        .map(|name| [vec![name.clone()], vec![".".to_owned(); names.len()]].concat())
        .collect();
    for (class, predicted, count) in evaluation.cells() {
        rows[class][1 + predicted] = count.to_string();
    }
    let header: Vec<&str> = [""]
        .into_iter()
        .chain(names.iter().map(String::as_str))
        .collect();
    format!(
        "confusion matrix (rows: true class, columns: prediction):\n{}",
        table(&header, &rows)
    )
}

pub(super) fn json(card: &ModelCard, evaluation: &Evaluation) -> Value {
    let names = &card.classes;
    let mut report = json!({ "step": card.step, "samples": evaluation.num_samples, "loss": evaluation.loss(), "accuracy": evaluation.accuracy() });
    if card.vocabulary.is_some() {
        report["perplexity"] = evaluation.loss().exp().into();
        return report;
    }
    let class = |(name, metrics): (&String, ClassMetrics)| {
        json!({
            "class": name, "rows": metrics.num_rows,
            "precision": metrics.precision, "recall": metrics.recall, "f1": metrics.f1,
        })
    };
    let mistake_json = |mistake: &Misclassification| {
        json!({
            "row": mistake.row, "class": names[mistake.class], "predicted": names[mistake.predicted],
            "probability": mistake.probability, "loss": mistake.loss,
        })
    };
    report["left_out"] = evaluation.num_incomplete.into();
    report["dropped_by_job"] = evaluation.num_dropped_by_job.into();
    report["classes"] = names
        .iter()
        .zip(evaluation.classes(names.len()))
        .map(class)
        .collect();
    report["worst"] = evaluation.worst.iter().map(mistake_json).collect();
    for (class, predicted, count) in evaluation.cells() {
        report["confusion"][&names[class]][&names[predicted]] = count.into();
    }
    report
}
