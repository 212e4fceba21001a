//! Tests of `muster evaluate` with a class that is never the most likely one.

use super::*;

/// Writes 2,000 loans. One in five of those for which `is_risky` holds is a default.
fn write_loans(sandbox: &Sandbox, file: &str, is_risky: impl Fn(usize) -> bool) {
    let rows = (0..2000).map(|row| {
        let score = row % 100;
        let is_default = is_risky(score) && (row / 100 + score) % 5 == 0;
        let outcome = if is_default { "default" } else { "paid" };
        format!("{score}.5,{outcome}\n")
    });
    write(
        sandbox,
        file,
        format!("score,outcome\n{}", rows.collect::<String>()),
    );
}

#[test]
fn rare_class_is_judged_by_its_loss_and_its_auc() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write_loans(&sandbox, "loans.csv", |score| score >= 75);
    run_ok(&sandbox, "init loans.csv --label outcome");
    train(&sandbox, "loans.toml", 1, "train.epochs=10");
    let [report, warnings] = run(&sandbox, "evaluate loans loans.csv", 0);
    assert!(
        report.contains(", AUC 0.89") && !warnings.contains("warning"),
        "{report}{warnings}"
    );

    let result = run_json(&sandbox, "evaluate loans loans.csv");
    assert_eq!(
        run_json(&sandbox, "evaluate loans loans.csv --nproc 2"),
        result
    );
    let number = |value: &Value| value.as_f64().unwrap();
    assert!(number(&result[0]["accuracy"]) <= number(&result[0]["baseline"]["accuracy"]));
    // The 100 defaults rank above 1,500 of the 1,900 other loans, and evenly among the rest.
    assert!((number(&result[0]["auc"]) - 1700.0 / 1900.0).abs() < 1e-12);

    write_loans(&sandbox, "unrelated.csv", |score| score % 4 == 0);
    let [_, warnings] = run(&sandbox, "evaluate loans unrelated.csv", 0);
    assert!(warnings.contains("does no better than"), "{warnings}");
}
