//! Tests of declared categories with many values, which get an embedding.

use std::ops::Range;

use super::*;

const INIT: &str = "init ratings.csv --label rating --type item=category";

fn quality(item: usize) -> f64 {
    1.0 + (item * 7919 % 401) as f64 / 100.0
}

/// Writes eight ratings of each item, which differ a little from its quality.
fn write_ratings(sandbox: &Sandbox, file: &str, items: Range<usize>) {
    let rows = (0..8 * items.len()).map(|row| {
        let item = items.end - 1 - row % items.len();
        let rating = quality(item) + (row % 7) as f64 / 20.0 - 0.15;
        format!("{},{item},{rating:.2}\n", row % 23)
    });
    write(
        sandbox,
        file,
        format!("hour,item,rating\n{}", rows.collect::<String>()),
    );
}

fn ratings_sandbox() -> Sandbox {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    write_ratings(&sandbox, "ratings.csv", 0..1200);
    run_ok(&sandbox, INIT);
    sandbox
}

fn predict(sandbox: &Sandbox, model: &str, items: [usize; 3]) -> [f64; 3] {
    let rows = items.map(|item| format!("{item},11\n"));
    write(sandbox, "new.csv", format!("item,hour\n{}", rows.concat()));
    let output = run_ok(sandbox, &format!("predict {model} new.csv"));
    let values = output
        .lines()
        .skip(1)
        .map(|line| line.rsplit(',').next().unwrap().parse().unwrap());
    Vec::from_iter(values).try_into().unwrap()
}

#[test]
fn embedded_ids_are_learned_evaluated_and_exported() {
    let sandbox = ratings_sandbox();
    let outcome = train(&sandbox, "ratings.toml", 1, "train.epochs=20");
    let validation = run_json(&sandbox, "evaluate ratings");
    assert!(
        validation[0]["r2"].as_f64().unwrap() > 0.9,
        "{validation:?}"
    );
    assert_eq!(
        validation[0]["loss"],
        outcome.final_event()["metrics"]["best_loss"]
    );
    let analyses = run_json(&sandbox, "evaluate ratings --importance --noise");
    let levels = analyses[0]["noise"]["levels"].as_array().unwrap();
    assert!(
        levels
            .iter()
            .all(|level| level["input_error"].as_f64().unwrap() < 2.0)
    );

    let predictions = predict(&sandbox, "ratings", [0, 5000, 6000]);
    let [known, unseen, other] = predictions;
    assert!((known - quality(0)).abs() < 0.5, "{known}");
    assert!(
        (unseen - 3.0).abs() < 0.5 && unseen == other,
        "{predictions:?}"
    );
    let [_, warnings] = run(&sandbox, "predict ratings new.csv", 0);
    assert!(
        warnings.contains("treated as unknown: 2 rows"),
        "{warnings}"
    );
    for option in ["", "--pytorch"] {
        run_ok(
            &sandbox,
            &format!("export ratings model.safetensors {option}"),
        );
        assert_eq!(
            predict(&sandbox, "model.safetensors", [0, 5000, 6000]),
            predictions
        );
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn embeddings_do_not_depend_on_workers_partitions_or_resuming() {
    let sandbox = ratings_sandbox();
    train(&sandbox, "ratings.toml", 1, "name=one train.epochs=4");
    train(&sandbox, "ratings.toml", 3, "name=resumed train.epochs=2");
    train(&sandbox, "ratings.toml", 2, "name=resumed train.epochs=4");
    let sharded = "name=sharded train.epochs=4 workers.partition=segments";
    train(&sandbox, "ratings.toml", 2, sharded);
    let expected = tensors(&sandbox, "one", "");
    for name in ["resumed", "sharded"] {
        assert!(tensors(&sandbox, name, "") == expected, "{name}");
    }
}

#[test]
fn fine_tuning_matches_ids_by_name() {
    let sandbox = ratings_sandbox();
    train(&sandbox, "ratings.toml", 1, "train.epochs=3");
    let expected = predict(&sandbox, "ratings", [1100, 1199, 1250]);
    for (name, items) in [("few", 1100..1300), ("many", 100..1700)] {
        write_ratings(&sandbox, "more.csv", items);
        let settings = format!(
            "name={name} data.source=more.csv model.from=ratings train.epochs=1 \
             optimizer.learning_rate=1e-30"
        );
        train(&sandbox, "ratings.toml", 1, &settings);
        assert_eq!(predict(&sandbox, name, [1100, 1199, 1250]), expected);
    }
}

#[test]
fn init_says_how_to_keep_a_column_and_which_family_embeds_it() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let rows =
        (0..2402).map(|row| format!("{},u{},{}\n", row % 5, row % 1201, ["no", "yes"][row % 2]));
    write(
        &sandbox,
        "clicks.csv",
        format!("hour,user,label\n{}", rows.collect::<String>()),
    );
    let [_, warnings] = run(&sandbox, "init clicks.csv -o without.toml", 0);
    assert!(
        warnings.contains("add --type \"user=category\""),
        "{warnings}"
    );
    assert!(!warnings.contains("duplicates"), "{warnings}");
    let declared = "init clicks.csv --type user=category";
    assert_rejected(
        &sandbox,
        &format!("{declared} --family rbf"),
        "use family = \"mlp\"",
    );
    let [_, notices] = run(&sandbox, declared, 0);
    assert!(
        notices.contains("embedding the 1,201 values of \"user\""),
        "{notices}"
    );
    train(&sandbox, "clicks.toml", 1, "train.epochs=1");
}
