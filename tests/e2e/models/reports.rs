//! Predictions, analyses and HTML reports for each objective, and the plot of a self-organizing
//! map.

use std::fs;

use muster_tests::Sandbox;

use super::{assert_rejected, run, run_json, run_ok, train, write};

/// Returns a sandbox with `rows.csv`, whose names contain markup, and a trained job `rows`.
/// `<b>x</b>` determines `kind` and `y`, and no model uses `site`.
fn trained(family: &str, data: &str, settings: &str) -> (Sandbox, serde_json::Value) {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let row = |row: usize| {
        let x = row * 37 % 100;
        let site = ["<i>north", "south"][row % 2];
        let kind = ["<script>", "plain"][x / 50];
        format!("{x},{},{site},{kind},{}.5\n", row % 7, 3 * x + row % 5)
    };
    let rows: String = (0..400).map(row).collect();
    write(
        &sandbox,
        "rows.csv",
        format!("<b>x</b>,z,site,kind,y\n{rows}"),
    );
    let job = format!(
        "name = 'rows'\nmodel.family = '{family}'\ndata.source = 'rows.csv'\n\
         data.standardize = true\ndata.columns = ['<b>x</b>', 'z']\n{data}\n"
    );
    write(&sandbox, "rows.toml", job);
    let settings = format!("optimizer.learning_rate=0.02 train.best=loss {settings}");
    let metrics = train(&sandbox, "rows.toml", 1, &settings).final_event()["metrics"].clone();
    (sandbox, metrics)
}

#[test]
fn classifier_report_keeps_markup_as_text_and_never_overwrites_data() {
    let (sandbox, _) = trained("mlp", "data.label = 'kind'", "train.steps=40");
    let report = &run_json(&sandbox, "evaluate rows --by site --html out.html")[0];
    assert_eq!(report["importance"]["inputs"][0]["name"], "<b>x</b>");
    let groups = report["by"]["groups"].as_array().unwrap().iter();
    let num_rows: u64 = groups.map(|group| group["rows"].as_u64().unwrap()).sum();
    assert_eq!(report["samples"], num_rows);
    let page = fs::read_to_string(sandbox.path().join("out.html")).unwrap();
    for part in [
        "&lt;script&gt;",
        "&lt;i&gt;north",
        "default-src 'none'",
        "training curves",
    ] {
        assert!(page.contains(part), "{part}");
    }
    assert!(
        ["<script", "<b>", "<i>"]
            .iter()
            .all(|tag| !page.contains(tag))
    );

    std::os::unix::fs::symlink("rows.csv", sandbox.path().join("link.html")).unwrap();
    for (options, expected) in [
        ("--html link.html", "this is the model or its data"),
        ("--html rows.toml", "only .html files are overwritten"),
        ("--by region", "\"site\""),
    ] {
        assert_rejected(&sandbox, &format!("evaluate rows {options}"), expected);
    }
    assert_rejected(&sandbox, "plot rows --map", "of the family \"mlp\"");
    write(
        &sandbox,
        "swapped.csv",
        "<b>x</b>,z,kind\n1,1,plain\n99,1,<script>\n",
    );
    let [_, warnings] = run(&sandbox, "evaluate rows swapped.csv", 0);
    assert!(warnings.contains("the class frequencies"), "{warnings}");
}

#[test]
fn regression_evaluation_matches_training_and_predictions() {
    let data = "data.label = 'y'\ndata.objective = 'regression'";
    let (sandbox, metrics) = trained("mlp", data, "train.steps=40");
    let validation = &run_json(&sandbox, "evaluate rows")[0];
    for name in ["loss", "mae", "r2", "rmse"] {
        assert_eq!(validation[name], metrics[format!("best_{name}")], "{name}");
    }
    let line = "evaluate rows rows.csv --by z --importance --noise";
    let report = run_json(&sandbox, &format!("{line} --threads 1"));
    assert_eq!(run_json(&sandbox, &format!("{line} --nproc 2")), report);
    let table = fs::read_to_string(sandbox.path().join("rows.csv")).unwrap();
    let predictions = run_ok(&sandbox, "predict rows rows.csv");
    let last = |line: &str| line.rsplit(',').next().unwrap().parse::<f64>().unwrap();
    let pairs = table.lines().zip(predictions.lines()).skip(1);
    let mae = pairs.map(|(a, b)| (last(a) - last(b)).abs()).sum::<f64>() / 400.0;
    // The printed predictions have the precision of f32.
    assert!((report[0]["mae"].as_f64().unwrap() - mae).abs() < 1e-4);
}

#[test]
fn plot_of_a_map_counts_the_cells_that_predict_prints() {
    let settings = "model.rows=2 model.columns=3 model.ordering_steps=20 train.steps=40";
    let (sandbox, _) = trained("som", "data.holdout = 0", settings);
    let mut expected = [0; 6];
    for row in run_json(&sandbox, "predict rows rows.csv") {
        let [y, x] = ["map_row", "map_column"].map(|name| row[name].as_u64().unwrap());
        expected[(3 * y + x) as usize] += 1;
    }
    let plot = run_ok(&sandbox, "plot rows");
    let grid = plot.lines().skip(3).take(2);
    let cells = grid.flat_map(|line| line.split_whitespace().skip(3));
    let counts: Vec<u32> = cells.map(|count| count.parse().unwrap_or(0)).collect();
    assert_eq!(counts, expected, "{plot}");
    assert!(!run_ok(&sandbox, "plot rows --metric loss").contains("U-matrix"));
}
