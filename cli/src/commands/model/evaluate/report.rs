//! Formats an evaluation as text or JSON.

use muster_inference::Card;
use muster_inference::evaluate::{ClassMetrics, Evaluation, Mistake};
use serde_json::{Value, json};

use crate::render::output::plain;
use crate::render::show::table;

/// The largest confusion matrix shown. With more classes, this many of the most frequent confusions
/// are listed instead.
const MAX_MATRIX: usize = 20;

fn percent(share: f64) -> String {
    format!("{:.2} %", 100.0 * share)
}

pub(super) fn text(card: &Card, found: &Evaluation, is_held_out: bool) -> String {
    let which = format!(
        "{}{}",
        found.num_samples,
        if is_held_out { " validation" } else { "" }
    );
    let numbers = format!(
        "accuracy {}, loss {:.4}",
        percent(found.accuracy()),
        found.loss()
    );
    if card.vocabulary.is_some() {
        return format!(
            "{which} tokens: {numbers}, perplexity {:.2}",
            found.loss().exp()
        );
    }
    let left_out = match found.num_left_out {
        0 => String::new(),
        number => format!("; skipped because of missing values: {number}"),
    };
    let names: Vec<String> = card.classes.iter().map(|name| plain(name)).collect();
    let class = |(name, one): (&String, ClassMetrics)| {
        let shares =
            [one.precision, one.recall, one.f1].map(|share| share.map_or("-".to_owned(), percent));
        [name.clone(), one.num_rows.to_string()]
            .into_iter()
            .chain(shares)
            .collect()
    };
    let classes: Vec<_> = names
        .iter()
        .zip(found.classes(names.len()))
        .map(class)
        .collect();
    let mut parts = vec![
        format!("{which} rows: {numbers}{left_out}"),
        table(&["CLASS", "ROWS", "PRECISION", "RECALL", "F1"], &classes),
        confusion(&names, found),
    ];
    let mistake = |one: &Mistake| {
        let [class, predicted] = [one.class, one.predicted].map(|class| names[class].clone());
        vec![
            one.row.to_string(),
            class,
            predicted,
            percent(one.probability.into()),
            format!("{:.4}", one.loss),
        ]
    };
    if !found.worst.is_empty() {
        let rows: Vec<_> = found.worst.iter().map(mistake).collect();
        parts.push(format!(
            "worst errors:\n{}",
            table(&["ROW", "CLASS", "PREDICTED", "PROBABILITY", "LOSS"], &rows)
        ));
    }
    parts.join("\n\n")
}

fn confusion(names: &[String], found: &Evaluation) -> String {
    if names.len() > MAX_MATRIX {
        let mut cells: Vec<_> = found
            .cells()
            .filter(|(class, predicted, _)| class != predicted)
            .collect();
        cells.sort_by_key(|(.., count)| std::cmp::Reverse(*count));
        let rows = cells.into_iter().take(MAX_MATRIX);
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
    for (class, predicted, count) in found.cells() {
        rows[class][1 + predicted] = count.to_string();
    }
    let head: Vec<&str> = [""]
        .into_iter()
        .chain(names.iter().map(String::as_str))
        .collect();
    format!(
        "confusion matrix (rows: true class, columns: prediction):\n{}",
        table(&head, &rows)
    )
}

pub(super) fn json(card: &Card, found: &Evaluation) -> Value {
    let names = &card.classes;
    let mut all = json!({ "step": card.step, "samples": found.num_samples, "loss": found.loss(), "accuracy": found.accuracy() });
    if card.vocabulary.is_some() {
        all["perplexity"] = found.loss().exp().into();
        return all;
    }
    let class = |(name, one): (&String, ClassMetrics)| {
        json!({
            "class": name, "rows": one.num_rows,
            "precision": one.precision, "recall": one.recall, "f1": one.f1,
        })
    };
    let mistake = |one: &Mistake| {
        json!({
            "row": one.row, "class": names[one.class], "predicted": names[one.predicted],
            "probability": one.probability, "loss": one.loss,
        })
    };
    all["left_out"] = found.num_left_out.into();
    all["classes"] = names
        .iter()
        .zip(found.classes(names.len()))
        .map(class)
        .collect();
    all["worst"] = found.worst.iter().map(mistake).collect();
    for (class, predicted, count) in found.cells() {
        all["confusion"][&names[class]][&names[predicted]] = count.into();
    }
    all
}
