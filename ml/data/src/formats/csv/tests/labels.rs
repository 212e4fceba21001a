//! Tests for guessing the label column, and for labels that are not classes.

use super::*;

fn price(row: usize) -> usize {
    100_000 + row * 7919 % 100_000
}

fn guess(text: &str) -> String {
    inspect_with(text, &latest_hints())
        .label_guess
        .expect("a guess")
}

#[test]
fn guess_is_reported_with_its_alternatives() {
    let letters = table("letter,width,edges", |row| {
        format!("{},{row}.5,{}", ["A", "B", "C"][row % 3], row * 7 % 10)
    });
    assert_eq!(
        guess(&letters),
        "guessed that the label is \"letter\" (other candidates: \"edges\")"
    );
    let insurance = table("sex,children,charges", |row| {
        format!("{},{},{}.25", ["f", "m"][row % 2], row % 3, price(row))
    });
    assert_eq!(
        guess(&insurance),
        "guessed that the label is \"sex\" (other candidates: \"children\"); the last column \
         (\"charges\") is a quantity, which data.objective = \"regression\" would predict"
    );
    let explicit = DataHints {
        label: Some(Label::First),
        ..latest_hints()
    };
    assert_eq!(inspect_with(&letters, &explicit).label_guess, None);
    let named = letters.replace("edges", "label");
    assert_eq!(inspect_with(&named, &latest_hints()).label_guess, None);
}

#[test]
fn guess_uses_names_contents_and_position() {
    let sex = |row: usize| ["f", "m"][row % 2];
    let pixels = |row: usize| format!("{},", row * 37 % 256).repeat(63);
    for (text, expected) in [
        (
            table("class,survived,fare", |row| {
                format!("{},{},{row}.5", row % 3, row % 2)
            }),
            "\"survived\"",
        ),
        (
            table("age,churn,cars", |row| {
                format!("{},{},{}", price(row), row % 2, row % 3)
            }),
            "\"churn\"",
        ),
        (
            table("sex,age,grade", |row| {
                format!("{},{row}.5,{}", sex(row), row % 3)
            }),
            "\"grade\"",
        ),
        (
            table("", |row| format!("{},{},{row}.5", price(row), sex(row))),
            "column 2",
        ),
        (
            table("", |row| format!("{},{row}.5,{}", 1 + row % 3, price(row))),
            "column 1",
        ),
        (
            table("", |row| {
                format!("{},{}{}", row % 10, pixels(row), row % 3 * 60)
            }),
            "column 1",
        ),
    ] {
        let guess = guess(&text);
        assert!(
            guess.starts_with(&format!("guessed that the label is {expected} ")),
            "{guess}"
        );
    }
}

#[test]
fn regression_table_is_rejected_with_the_candidates() {
    let houses = table("bedrooms,area,price", |row| {
        format!("{},{},{}.75", 1 + row % 4, 40 + row, price(row))
    });
    assert_eq!(
        error_text(&houses, &latest_hints()),
        "rows.csv: the last column (\"price\") is a quantity with 60 distinct decimals, which needs \
         data.objective = \"regression\"; these columns hold classes: \"bedrooms\"; select the \
         label column with data.label"
    );
    let target = table("target,flag", |row| format!("{},{}", price(row), row % 2));
    let problem = error_text(&target, &latest_hints());
    assert!(
        problem.contains("the likely label (\"target\") is a quantity"),
        "{problem}"
    );
}

#[test]
fn whole_numbers_that_rarely_repeat_are_not_classes() {
    let houses = table("area,price", |row| format!("{}.5,{}", row % 7, price(row)));
    let with_label = |hints| DataHints {
        label: Some(Label::Last),
        ..hints
    };
    let problem = error_text(&houses, &with_label(latest_hints()));
    assert!(
        problem.contains("the label has 60 distinct values rather than classes"),
        "{problem}"
    );
    // An existing job must be able to resume.
    assert_warns(
        &inspect_with(&houses, &with_label(hints())),
        "60 distinct values in 60 rows",
    );
    let repeated = table("area,price", |row| format!("{row}.5,{}", price(row / 2)));
    assert_warns(
        &inspect_with(&repeated, &with_label(latest_hints())),
        "if it is a quantity",
    );
}
