//! Tests with tiny models whose weights are chosen so that the results can be worked out by hand.

mod analyses;

use std::path::PathBuf;

use muster_trainer::checkpoint::{NamedTensor, export};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::evaluate::{Evaluation, Samples, Share, evaluate};
use crate::predict::{OutputFormat, predict_outputs};
use crate::{Error, Model, ParameterChoice, SavedModel};

/// A model and a data file.
struct Fixture {
    model: Model,
    data: PathBuf,
    _folder: TempDir,
}

type Parameter<'a> = (&'a str, &'a [usize], &'a [f32]);

impl Fixture {
    /// `card` and its `inputs` override the defaults: two numeric columns `a` and `b`.
    fn new(card: &Value, parameters: &[Parameter<'_>], table: &str) -> Self {
        let mut merged = json!({
            "version": 2, "family": card["settings"]["model.family"], "shape": [2], "classes": [],
            "parameters": {}, "pytorch": false, "step": 1,
        });
        let mut inputs = json!({
            "columns": [column("a", 0), column("b", 1)], "width": 5, "scale": 1.0,
            "missing": muster_data::formats::csv::MissingValues::Drop, "means": [], "deviations": [],
        });
        for (target, source) in [(&mut merged, card), (&mut inputs, &card["inputs"])] {
            let source = source.as_object().unwrap().clone();
            target.as_object_mut().unwrap().extend(source);
        }
        merged["inputs"] = inputs;
        let tensors = parameters.iter().map(|(name, shape, values)| {
            NamedTensor::new((*name).to_owned(), shape.to_vec(), (*values).into())
        });
        let folder = tempfile::tempdir().unwrap();
        let [file, data] = ["model.safetensors", "data.csv"].map(|name| folder.path().join(name));
        export(
            &file,
            serde_json::from_value(merged).unwrap(),
            tensors.collect(),
        )
        .unwrap();
        std::fs::write(&data, table).unwrap();
        let saved = SavedModel::open(&file, ParameterChoice::Best).unwrap();
        Self {
            model: Model::from_saved(saved).unwrap(),
            data,
            _folder: folder,
        }
    }

    /// A classifier whose logits are `a` and 0, for positive `a`.
    fn classifier(table: &str) -> Self {
        let card = json!({
            "settings": { "model.family": "mlp", "model.hidden": "[1]" },
            "classes": ["a, \"b\"", "c"], "inputs": { "label": column("y", 2) },
        });
        let parameters: [Parameter<'_>; _] = [
            ("fc1.weight", &[2, 1], &[1.0, 0.0]),
            ("fc1.bias", &[1], &[0.0]),
            ("fc2.weight", &[1, 2], &[1.0, 0.0]),
            ("fc2.bias", &[2], &[0.0, 0.0]),
        ];
        Self::new(&card, &parameters, table)
    }

    /// A model that predicts `2a + 1` for the target `=y` and `-10a` for the target `row`, for
    /// `a > -100`. It ignores `b`.
    fn regression(table: &str) -> Self {
        let card = json!({
            "settings": { "model.family": "mlp", "model.hidden": "[1]", "data.objective": "regression" },
            "targets": ["=y", "row"],
            "inputs": { "objective": "regression", "targets": [column("=y", 2), column("row", 3)] },
        });
        let parameters: [Parameter<'_>; _] = [
            ("fc1.weight", &[2, 1], &[1.0, 0.0]),
            ("fc1.bias", &[1], &[100.0]),
            ("fc2.weight", &[1, 2], &[1.0, -1.0]),
            ("fc2.bias", &[2], &[-100.0, 100.0]),
            ("statistics.target_mean", &[2], &[1.0, 0.0]),
            ("statistics.target_deviation", &[2], &[2.0, 10.0]),
        ];
        Self::new(&card, &parameters, table)
    }

    /// An autoencoder that keeps the feature `(a - 10) / 2` and reconstructs `(b - 5) / 4` as 0.
    fn autoencoder(table: &str) -> Self {
        let card = json!({
            "settings": {
                "model.family": "autoencoder", "model.hidden": "[1]", "data.objective": "unsupervised",
            },
            "inputs": { "objective": "unsupervised", "means": [10.0, 5.0], "deviations": [2.0, 4.0] },
        });
        let parameters: [Parameter<'_>; _] = [
            ("encoder1.weight", &[2, 1], &[1.0, 0.0]),
            ("encoder1.bias", &[1], &[100.0]),
            ("encoder2.weight", &[1, 1], &[1.0]),
            ("encoder2.bias", &[1], &[-100.0]),
            ("decoder1.weight", &[1, 1], &[1.0]),
            ("decoder1.bias", &[1], &[100.0]),
            ("decoder2.weight", &[1, 2], &[1.0, 0.0]),
            ("decoder2.bias", &[2], &[-100.0, 0.0]),
        ];
        Self::new(&card, &parameters, table)
    }

    /// Returns the output and the warnings. `flags` names the options that are set.
    fn predict(&self, flags: &str, outputs: &[&str]) -> Result<(String, String), Error> {
        let format = OutputFormat {
            is_json: flags.contains("json"),
            has_probabilities: flags.contains("probabilities"),
            is_for_spreadsheet: flags.contains("spreadsheet"),
        };
        let outputs: Vec<String> = outputs.iter().map(|name| (*name).to_owned()).collect();
        let mut out = Vec::new();
        let warnings = predict_outputs(&self.model, &self.data, format, &outputs, &mut out)?;
        Ok((String::from_utf8(out).unwrap(), warnings.join("\n")))
    }

    fn evaluate(&self, num_ranks: usize) -> Evaluation {
        let shares = (0..num_ranks).map(|rank| {
            let share = Share { rank, num_ranks };
            let result = evaluate(&self.model, Samples::All(&self.data), share, 2).unwrap();
            serde_json::from_str(&json!(result).to_string()).unwrap()
        });
        Evaluation::merge(shares.collect(), 2)
    }
}

fn column(name: &str, place: usize) -> Value {
    json!({ "name": name, "place": place, "texts": [] })
}

#[track_caller]
fn assert_near(actual: f64, expected: f64, tolerance: f64) {
    assert!(
        (actual - expected).abs() <= tolerance,
        "{actual} {expected}"
    );
}

#[test]
fn class_names_are_quoted_and_dropped_rows_keep_their_line() {
    let fixture = Fixture::classifier("a,b\n200,1\n,1\n");
    assert_eq!(
        fixture.predict("probabilities", &[]).unwrap().0,
        "row,class,probability,\"p(a, \"\"b\"\")\",p(c)\n1,\"a, \"\"b\"\"\",1.0,1.0,0.0\n2,,,,\n"
    );
    assert_eq!(
        fixture.predict("json probabilities", &[]).unwrap().0,
        r#"{"row": 1, "class": "a, \"b\"", "probability": 1.0, "probabilities": {"a, \"b\"": 1.0, "c": 0.0}}
{"row": 2, "class": null, "probability": null}
"#
    );
}

#[test]
fn targets_get_unique_safe_names_and_numbers_stay_numbers() {
    let fixture = Fixture::regression("a,b\n1.5,7\n,7\n");
    let (output, warnings) = fixture.predict("", &[]).unwrap();
    assert_eq!(output, "row,=y,row_2\n1,4.0,-15.0\n2,,\n");
    assert!(warnings.contains("formula") && warnings.contains("\"row_2\""));
    let (output, _) = fixture.predict("spreadsheet", &[]).unwrap();
    assert_eq!(output, "row,'=y,row_2\n1,4.0,-15.0\n2,,\n");
    let (output, _) = fixture.predict("json", &[]).unwrap();
    assert!(output.starts_with("{\"row\": 1, \"=y\": 4.0, \"row_2\": -15.0}\n"));
    let error = fixture.predict("probabilities", &[]).unwrap_err();
    assert!(error.to_string().contains("needs a classifier"));
    let overflow = Fixture::regression("a,b\n1,1\n3e38,1\n").predict("", &[]);
    let error = overflow.unwrap_err().to_string();
    assert!(error.contains("infinite for row 2"), "{error}");
}

#[test]
fn reconstructions_are_printed_on_request_in_the_units_of_the_data() {
    let fixture = Fixture::autoencoder("a,b\n14,13\n");
    let output = |flags, outputs| fixture.predict(flags, outputs).unwrap().0;
    assert_eq!(output("", &[]), "row,anomaly_score,code_1\n1,2.0,2.0\n");
    assert_eq!(
        output("", &["reconstruction"]),
        "row,reconstruction(a),reconstruction(b)\n1,14.0,5.0\n"
    );
    assert_eq!(
        output("json", &["reconstruction", "code"]),
        "{\"row\": 1, \"reconstruction\": {\"a\": 14.0, \"b\": 5.0}, \"code\": [2.0]}\n"
    );
    let error = fixture.predict("", &["z"]).unwrap_err().to_string();
    assert!(error.ends_with("anomaly_score, code, reconstruction"));
    let parameter = fixture.model.parameter("decoder2.bias");
    assert_eq!(parameter, Some((vec![2], vec![-100.0, 0.0])));
    assert_eq!(fixture.model.parameter("decoder3.bias"), None);
}

#[test]
fn regression_metrics_match_their_definitions() {
    // The errors are 2, 0, 0 for the first target and 0, 0, 5 for the second.
    let table = "a,b,=y,row\n0,0,-1,0\n1,0,3,-10\n2,0,5,-25\n3,0,,0\n";
    let evaluation = Fixture::regression(table).evaluate(1);
    assert_eq!((evaluation.num_samples, evaluation.num_incomplete), (3, 1));
    let r2 = [1.0 - 4.0 / (56.0 / 3.0), 1.0 - 25.0 / (950.0 / 3.0)];
    // The predictions are exact, so only f64 rounding remains.
    for (name, expected) in [
        ("mae", 7.0 / 6.0),
        ("rmse", 3.5 / 3.0_f64.sqrt()),
        ("r2", (r2[0] + r2[1]) / 2.0),
        ("loss", 1.25 / 6.0),
    ] {
        assert_near(evaluation.metrics()[name], expected, 1e-12);
    }
    assert_near(evaluation.targets()[1].r2.unwrap(), r2[1], 1e-12);
    // The smaller error is worse in units of its target's deviation.
    let outliers = evaluation.outliers.iter();
    let worst: Vec<_> = outliers.map(|o| (o.row, o.worst_target, o.loss)).collect();
    assert_eq!(worst, [(1, 0, 0.5), (3, 1, 0.125)]);
}

#[test]
fn evaluation_is_identical_on_any_number_of_ranks() {
    let row = |row: u32| {
        let x = f64::from(row).sin();
        format!("{x:.4},{:.3},{:.2},{row}\n", 9.0 * x * x, 3.0 * x)
    };
    let table = format!("a,b,=y,row\n{}", (0..500).map(row).collect::<String>());
    for fixture in [Fixture::regression(&table), Fixture::autoencoder(&table)] {
        let single = fixture.evaluate(1);
        assert_eq!((single.num_samples, single.outliers.len()), (500, 2));
        assert_eq!(fixture.evaluate(3), single);
    }
}

#[test]
fn unsupervised_evaluation_ranks_rows_by_score() {
    let evaluation = Fixture::autoencoder("a,b\n10,9\n12,5\n8,17\n").evaluate(1);
    assert_eq!(evaluation.metrics()["anomaly_score"], 5.0 / 3.0);
    let worst: Vec<_> = evaluation
        .outliers
        .iter()
        .map(|o| (o.row, o.loss))
        .collect();
    assert_eq!(worst, [(3, 4.5), (1, 0.5)]);
}
