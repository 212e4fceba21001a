//! Tests of CSV data, from `muster init` to `muster predict`: class names, label detection, rows
//! with missing values, jobs that use an older parser version, and time series.

use std::process::Command;

use super::*;

/// A job that Muster release 2 trained for 20 steps, with its data and that release's predictions.
/// The release read the classes `01`, `001` and `02` as `1` and `2`.
const RELEASE_2_JOB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/e2e/models/release-2");

fn sandbox_with_table(header: &str, fields: impl Fn(usize) -> String) -> Sandbox {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let rows: String = (0..60).map(|row| fields(row) + "\n").collect();
    write(&sandbox, "rows.csv", format!("{header}\n{rows}"));
    sandbox
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected}\n{text}");
}

fn column(csv: &str, index: usize) -> Vec<&str> {
    let rows = csv.lines().skip(1);
    rows.map(|row| row.split(',').nth(index).unwrap()).collect()
}

#[test]
fn job_of_release_2_resumes_and_predicts_with_its_own_classes() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let mut copy = Command::new("cp");
    copy.args(["-R", &format!("{RELEASE_2_JOB}/.")])
        .arg(sandbox.path());
    assert!(copy.status().unwrap().success());
    let recorded = fs::read_to_string(sandbox.path().join("predictions.csv")).unwrap();
    let predictions = run_ok(&sandbox, "predict checkpoints/codes-809a6ae0 codes.csv");
    assert_eq!(column(&predictions, 1), column(&recorded, 1));
    for (new, old) in column(&predictions, 2)
        .into_iter()
        .zip(column(&recorded, 2))
    {
        // Another CPU may round the last digits differently.
        let difference = new.parse::<f32>().unwrap() - old.parse::<f32>().unwrap();
        assert!(difference.abs() < 1e-5, "{new} != {old}");
    }
    let resumed = train(&sandbox, "codes.toml", 1, "train.steps=23");
    assert_eq!(resumed.steps(), [21, 22, 23]);
    let evaluation = run_json(&sandbox, "evaluate codes codes.csv");
    let classes = evaluation[0]["classes"].as_array().unwrap().iter();
    let classes: Vec<_> = classes
        .map(|class| format!("{} {}", class["class"], class["rows"]))
        .collect();
    assert_eq!(classes, ["\"1\" 40", "\"2\" 20"]);
}

#[test]
fn predictions_preserve_input_rows_and_class_names() {
    let classes = ["01", "001", "=1+1"];
    let sandbox = sandbox_with_table("2019,2020,label", |row| {
        format!(
            "{},{},{}",
            1_700_000_000 + row % 3 * 20 + row % 2,
            row % 7,
            classes[row % 3]
        )
    });
    run_ok(&sandbox, "init rows.csv");
    train(
        &sandbox,
        "rows.toml",
        1,
        "train.steps=60 optimizer.learning_rate=0.02",
    );
    fs::copy(
        sandbox.path().join("rows.toml"),
        sandbox.path().join("ROWS.TOML"),
    )
    .unwrap();
    let [predictions, warnings] = run(&sandbox, "predict ROWS.TOML rows.csv", 0);
    assert_eq!(column(&predictions, 1), classes.repeat(20));
    assert_contains(
        &warnings,
        "a spreadsheet would evaluate \"=1+1\" as a formula",
    );

    write(&sandbox, "new.csv", "1700000000,\n,\n1700000040,3\n");
    let [predictions, warnings] = run(&sandbox, "predict rows new.csv --spreadsheet", 0);
    assert_eq!(column(&predictions, 0), ["1", "2", "3"]);
    assert_eq!(column(&predictions, 1), ["01", "", "'=1+1"]);
    assert!(!warnings.contains("formula"), "{warnings}");
}

#[test]
fn guessed_label_and_dropped_rows_are_reported_by_every_command() {
    let sandbox = sandbox_with_table("letter,note,edges", |row| {
        format!(
            "{},note {row},{}",
            ["oak", "elm", "ash", "NA"][row % 4],
            row % 7
        )
    });
    let guess = "warning: guessed that the label is \"letter\" (other candidates: \"edges\")";
    let dropped = "warning: dropped 15 of 60 rows because of missing values: 15 in \"letter\" \
                   (first \"NA\" on line 5)";
    let [_, init] = run(&sandbox, "init rows.csv", 0);
    assert_contains(&init, "warning: excluded \"note\"");
    let data = run_ok(
        &sandbox,
        "data rows.csv --set data.missing=drop --set data.columns=edges",
    );
    let [_, training] = run(&sandbox, "train rows.toml --nproc 1 --set train.steps=2", 0);
    for output in [&init, &data, &training] {
        assert_contains(output, "rows.csv: 45 rows, 1 feature, 3 classes");
        assert_contains(output, dropped);
    }
    assert_contains(&init, guess);
    assert_contains(&data, guess);
    assert_contains(
        &run_ok(&sandbox, "evaluate rows"),
        "dropped because of missing values: 15",
    );
    assert_contains(
        &run_ok(&sandbox, "evaluate rows rows.csv"),
        "skipped because of missing values: 15",
    );

    write(
        &sandbox,
        "bare.toml",
        "model.family = 'mlp'\ndata = { source = 'rows.csv', columns = ['edges'], missing = 'drop' }\n",
    );
    let [_, training] = run(&sandbox, "train bare.toml --nproc 1 --set train.steps=2", 0);
    assert_contains(&training, guess);
}

#[test]
fn series_with_two_targets_resumes_forecasts_and_is_fine_tuned() {
    let sandbox = sandbox_with_table("year,level,flow", |row| {
        format!("{},{}.5,{}", 1900 + row, row % 6, row * 7 % 23)
    });
    let [_, init] = run(
        &sandbox,
        "init rows.csv --label flow --label level --window 4",
        0,
    );
    assert_contains(&init, "from windows of 4 rows");
    train(&sandbox, "rows.toml", 1, "train.steps=2");
    let resumed = train(&sandbox, "rows.toml", 1, "train.steps=3");
    assert_eq!(resumed.steps(), [3]);
    let forecasts = run_ok(&sandbox, "predict rows rows.csv");
    assert!(
        forecasts.starts_with("row,last_year,year,flow,level\n"),
        "{forecasts}"
    );
    let has_forecast = column(&forecasts, 3)
        .into_iter()
        .map(|value| !value.is_empty());
    assert!(has_forecast.eq((1..=60).map(|row| row >= 4)), "{forecasts}");

    write(
        &sandbox,
        "tuned.toml",
        "name = 'tuned'\nmodel.from = 'rows'\ndata.source = 'rows.csv'\n",
    );
    let [_, training] = run(
        &sandbox,
        "train tuned.toml --nproc 1 --set train.steps=2",
        0,
    );
    assert_contains(
        &training,
        "regression of \"flow\" (0 to 22), \"level\" (0.5 to 5.5)",
    );
    assert_contains(&training, "from windows of 4 rows");
    let [_, problem] = run(
        &sandbox,
        "init rows.csv --window 4 --objective unsupervised",
        2,
    );
    assert_contains(&problem, "--window applies only to regression");
}

#[test]
fn forecasts_of_several_series_agree_in_every_command() {
    let sales = |row: usize| 1_700_000_000 + row % 2 * 500 + row / 2 * 3;
    let sandbox = sandbox_with_table("date,shop,sky,sales", |row| {
        let shop = ["north", "south"][row % 2];
        let sky = ["sun", "rain", "fog"][row % 3];
        format!("2024-01-{:02},{shop},{sky},{}", 1 + row / 2, sales(row))
    });
    let [_, init] = run(&sandbox, "init rows.csv", 0);
    assert_contains(&init, "2 series by \"shop\"");
    assert_contains(&init, "guessed that the table is a time series");
    let data = "data rows.csv --set data.label=sales --set data.standardize=true";
    for warning in run_json(&sandbox, data)[0]["warnings"].as_array().unwrap() {
        assert_contains(&init, warning.as_str().unwrap());
    }
    let training = train(&sandbox, "rows.toml", 1, "train.steps=2");
    let validation = run_json(&sandbox, "evaluate rows").remove(0);
    assert_eq!(validation["last_value_rmse"], 3.0);
    assert_eq!(validation["seasonal_rmse"], 21.0);
    for name in ["rmse", "r2", "last_value_rmse", "seasonal_rmse"] {
        let trained = training.final_event()["metrics"][name].as_f64().unwrap();
        // The two commands sum the variance in different orders.
        assert!(
            (trained - validation[name].as_f64().unwrap()).abs() < 1e-9,
            "{name}"
        );
    }

    run_ok(&sandbox, "export rows model.safetensors");
    let rows = fs::read_to_string(sandbox.path().join("rows.csv")).unwrap();
    write(&sandbox, "new.csv", rows.replace("fog", "hail"));
    let [forecasts, warnings] = run(&sandbox, "predict model.safetensors new.csv", 0);
    assert_contains(&warnings, "treated as unknown: 20 rows");
    assert_contains(&forecasts, "row,shop,last_date,date,sales\n");
    assert_contains(&forecasts, "\n57,north,2024-01-29,2024-01-30,17");
    assert_contains(&forecasts, "\n60,south,2024-01-30,2024-01-31,17");
    let forecasts = column(&forecasts, 4).into_iter().zip(2..60);
    let errors =
        forecasts.filter_map(|(text, row)| Some(text.parse::<f64>().ok()? - sales(row) as f64));
    let squares: Vec<f64> = errors.map(|error| error * error).collect();
    let rmse = (squares.iter().sum::<f64>() / squares.len() as f64).sqrt();
    let report = run_json(&sandbox, "evaluate rows new.csv").remove(0);
    // An f64 of this size has a precision of 2e-7.
    assert!(
        (report["rmse"].as_f64().unwrap() - rmse).abs() < 1e-6,
        "{report}"
    );
}

#[test]
fn init_records_how_a_workbook_is_read_and_other_commands_follow() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write(
        &sandbox,
        "houses.xlsx",
        include_bytes!("../../../ml/tables/testdata/houses.xlsx"),
    );
    let [_, init] = run(
        &sandbox,
        "init houses.xlsx --label price --type wait=category",
        0,
    );
    assert_contains(&init, "40 rows, 11 features");
    assert_contains(&init, "to undo this, set data.keep = [\"totals\"]");
    train(&sandbox, "houses.toml", 1, "train.steps=2");
    assert_contains(&run_ok(&sandbox, "evaluate houses --by postcode"), "02134");
    let predictions = run_ok(&sandbox, "predict houses houses.xlsx");
    assert!(predictions.ends_with("\n41,\n"), "{predictions}");
    assert_eq!(
        run_ok(&sandbox, "predict houses houses.xlsx --sheet Report"),
        predictions
    );
    assert_rejected(
        &sandbox,
        "predict houses houses.xlsx --sheet New",
        "no sheet \"New\"",
    );
    assert_rejected(
        &sandbox,
        "init houses.xlsx --type wait",
        "expected COLUMN=category",
    );
}

#[test]
fn repeated_column_names_work_from_init_to_predict() {
    let sandbox = sandbox_with_table("x,x,x", |row| {
        format!("{},{}.5,{}.25", ["oak", "fir"][row % 2], row % 7, row % 11)
    });
    run_ok(&sandbox, "init rows.csv --label 1");
    train(&sandbox, "rows.toml", 1, "train.steps=5");
    write(&sandbox, "repeated.csv", "x,x\n0.5,0.25\n1.5,1.25\n");
    write(&sandbox, "numbered.csv", "x.2,x.1\n0.25,0.5\n1.25,1.5\n");
    let expected = run_ok(&sandbox, "predict rows rows.csv");
    for file in ["repeated.csv", "numbered.csv"] {
        let predictions = run_ok(&sandbox, &format!("predict rows {file}"));
        assert_eq!(column(&predictions, 1), column(&expected, 1)[..2]);
    }
}
