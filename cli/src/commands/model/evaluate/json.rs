//! Formats an evaluation report as one JSON object.

use muster_data::BASELINES;
use muster_inference::Objective;
use muster_inference::evaluate::{ClassMetrics, Misclassification, Outlier};
use serde_json::{Value, json};

use super::report::{Baseline, Report};

pub(super) fn render(report: &Report<'_>) -> Value {
    let card = report.model.card();
    let evaluation = &report.evaluation;
    let mut json =
        json!({ "step": card.step, "samples": evaluation.num_samples, "loss": evaluation.loss() });
    for name in report.metric_names() {
        json[name] = json!(report.metrics.get(name));
    }
    if report.is_language_model() {
        json["perplexity"] = evaluation.loss().exp().into();
        return json;
    }
    json["left_out"] = evaluation.num_incomplete.into();
    json["dropped_by_job"] = evaluation.num_dropped_by_job.into();
    match report.model.objective() {
        Objective::Classification => add_classes(report, &mut json),
        Objective::Regression => add_targets(report, &mut json),
        Objective::Unsupervised => add_scores(report, &mut json),
    }
    json["objective"] = report.model.objective().name().into();
    json["baseline"] = match report.baseline() {
        Some(Baseline::MajorityClass { class, accuracy }) => {
            json!({ "class": class, "accuracy": accuracy, "loss": evaluation.class_entropy() })
        }
        Some(Baseline::Mean { rmse }) => json!({ "rmse": rmse }),
        None => Value::Null,
    };
    let analyses = [
        ("by", json!(report.groups)),
        ("importance", json!(report.importance)),
        ("noise", json!(report.noise)),
    ];
    for (key, value) in analyses.into_iter().filter(|(_, value)| !value.is_null()) {
        json[key] = value;
    }
    json
}

/// Adds the file name of a row to its object, if it has one.
fn with_file(report: &Report<'_>, row: u64, mut object: Value) -> Value {
    if let Some(file) = report.files.get(&row) {
        object["file"] = file.as_str().into();
    }
    object
}

fn add_classes(report: &Report<'_>, json: &mut Value) {
    let names = &report.model.card().classes;
    let evaluation = &report.evaluation;
    let class = |(name, metrics): (&String, ClassMetrics)| {
        json!({
            "class": name, "rows": metrics.num_rows,
            "precision": metrics.precision, "recall": metrics.recall, "f1": metrics.f1,
            "auc": metrics.auc,
        })
    };
    let mistake_json = |mistake: &Misclassification| {
        let object = json!({
            "row": mistake.row, "class": names[mistake.class], "predicted": names[mistake.predicted],
            "probability": mistake.probability, "loss": mistake.loss,
        });
        with_file(report, mistake.row, object)
    };
    let classes = names.iter().zip(evaluation.classes(names.len()));
    json["auc"] = json!(evaluation.auc());
    json["classes"] = classes.map(class).collect();
    json["worst"] = evaluation.worst.iter().map(mistake_json).collect();
    for (class, predicted, count) in evaluation.cells() {
        json["confusion"][&names[class]][&names[predicted]] = count.into();
    }
}

fn add_targets(report: &Report<'_>, json: &mut Value) {
    let names = report.model.card().targets.iter();
    let targets = names
        .zip(report.evaluation.targets())
        .map(|(name, metrics)| {
            let mut object = json!(metrics);
            object["target"] = name.as_str().into();
            for ((name, _), rmse) in BASELINES.into_iter().zip(metrics.baselines) {
                if let Some(rmse) = rmse {
                    object[name] = rmse.into();
                }
            }
            object
        });
    json["targets"] = targets.collect();
    let outlier_json = |outlier: &Outlier| {
        let object = json!({
            "row": outlier.row, "actual": outlier.actual, "predicted": outlier.predicted,
            "loss": outlier.loss,
        });
        with_file(report, outlier.row, object)
    };
    let outliers = report.evaluation.outliers.iter();
    json["worst"] = outliers.map(outlier_json).collect();
}

fn add_scores(report: &Report<'_>, json: &mut Value) {
    let outlier_json = |outlier: &Outlier| {
        let mut object = json!({ "row": outlier.row });
        for (name, score) in report.score_names().into_iter().zip(&outlier.predicted) {
            object[name] = (*score).into();
        }
        with_file(report, outlier.row, object)
    };
    let outliers = report.evaluation.outliers.iter();
    json["worst"] = outliers.map(outlier_json).collect();
}
