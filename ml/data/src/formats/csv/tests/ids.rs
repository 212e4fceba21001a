//! Tests for categories with too many values for one-hot encoding.

use super::super::ids::MAX_IDS;
use super::objectives::{assert_rejected, convert, detecting, read_new, sample};
use super::*;
use crate::inspection::Role;

/// Returns two rows for each item. Rows that are 12 apart are equal except for their item.
fn ratings(num_items: usize, item: impl Fn(usize) -> String) -> String {
    let rows = (0..2 * num_items).map(|row| {
        let shop = ["north", "south", "west"][row % 3];
        format!(
            "{shop},{},{},{}.5\n",
            item(row % num_items),
            row % 4,
            row / 3 % 4
        )
    });
    format!("shop,item,hour,rating\n{}", rows.collect::<String>())
}

fn numbered(num_items: usize) -> String {
    ratings(num_items, |item| (5000 - item).to_string())
}

fn undeclared() -> DataHints {
    DataHints {
        label: Some(Label::Last),
        standardize: true,
        missing: Some(MissingValues::Mean),
        window: Some(0),
        ..detecting()
    }
}

fn declared() -> DataHints {
    let mut hints = undeclared();
    hints.table.types = vec![("item".to_owned(), ColumnType::Category)];
    hints
}

#[test]
fn declared_category_is_one_hot_up_to_the_limit_and_one_feature_beyond() {
    let one_hot = inspect_with(&numbered(1000), &declared());
    assert_eq!(one_hot.num_features, 3 + 1000 + 1);
    assert_eq!(id_features(&one_hot.parse_settings), []);

    let embedded = inspect_with(&numbered(1001), &declared());
    assert_eq!(embedded.num_features, 3 + 1 + 1);
    assert_eq!(embedded.columns[1].role, Role::Text);
    assert_eq!(embedded.warnings, [""; 0]);
    let expected = IdFeature {
        position: 3,
        column: 1,
        num_ids: 1001,
    };
    assert_eq!(id_features(&embedded.parse_settings), [expected]);
}

#[test]
fn new_rows_get_the_indices_of_training_and_zero_for_other_ids() {
    let text = numbered(1200) + "west,,1,2.5\nwest,None,1,2.5\n";
    for standardize in [false, true] {
        let hints = DataHints {
            standardize,
            ..declared()
        };
        let samples = convert(&text, &hints).unwrap();
        let index = |row| sample(&samples, row).0[3];
        assert_eq!(
            [0, 1199, 1200, 2400, 2401].map(index),
            [1.0, 1200.0, 1.0, 0.0, 0.0]
        );
        let rows = read_new(&samples, &text).unwrap();
        assert!(
            (0..)
                .zip(rows)
                .all(|(row, new)| new == Some(sample(&samples, row)))
        );
        let new = "shop,item,hour\nwest,4999,1\nwest,7,1\nwest,04999,1\nwest,,1\n";
        let rows = read_new(&samples, new).unwrap().into_iter().flatten();
        assert_eq!(
            Vec::from_iter(rows.map(|row| row.0[3])),
            [2.0, 0.0, 0.0, 0.0]
        );
    }
}

#[test]
fn declared_category_is_kept_even_if_it_names_the_rows() {
    let rows = (0..1500).map(|row| format!("r{row},{},{row}.5\n", row % 7));
    let text = format!("Unnamed: 0,x,price\n{}", rows.collect::<String>());
    let mut hints = undeclared();
    hints.table.types = vec![("1".to_owned(), ColumnType::Category)];
    assert_eq!(inspect_with(&text, &hints).columns[0].role, Role::Text);
}

#[test]
fn declared_category_is_not_a_time_even_if_it_resembles_dates() {
    let rows = (0..1500).map(|row| format!("0000-{row:04}-00,{},{row}.5\n", row % 7));
    let text = format!("item,x,price\n{}", rows.collect::<String>());
    let hints = DataHints {
        window: None,
        ..declared()
    };
    let inspection = inspect_with(&text, &hints);
    assert_eq!(inspection.series, None);
    assert_eq!(inspection.columns[0].role, Role::Text);
}

#[test]
fn advice_for_a_left_out_column_makes_it_a_feature() {
    let text = ratings(1201, |item| format!("i{item}"));
    let inspection = inspect_with(&text, &undeclared());
    assert_eq!(
        inspection.warnings,
        [
            "left out \"item\" as free text, identifiers or copies of the label; to use \"item\" as a \
             category, add \"item=category\" to data.types (--type)"
        ],
        "rows that differ in their item are not duplicates"
    );
    assert_eq!(inspect_with(&text, &declared()).columns[1].role, Role::Text);
}

#[test]
fn version_5_keeps_its_settings_and_names_its_limit() {
    let hints = DataHints {
        parser_version: Some(ParserVersion::V5),
        ..declared()
    };
    let inspection = inspect_with(&numbered(1201), &hints);
    assert_eq!(settings(&inspection).features, [(0, 0), (2, 2)]);
    assert_warns(&inspection, "limit of 1,000 values in a category");
    assert_warns(&inspection, "set data.parser_version = 6");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn too_many_ids_are_rejected_at_the_row_that_exceeds_the_limit() {
    let rows = (0..MAX_IDS + 5).map(|row| format!("{},{}\n", 7 * row, row % 2));
    let text = format!("item,label\n{}", rows.collect::<String>());
    assert_rejected(
        &text,
        &declared(),
        "rows.csv:1000002: \"item\" exceeds the limit of 1,000,000 values",
    );
}

#[test]
fn ids_of_a_time_series_are_rejected() {
    let hints = DataHints {
        window: Some(4),
        series_columns: Some(Vec::new()),
        ..declared()
    };
    assert_rejected(
        &numbered(1201).replace("hour", "size"),
        &hints,
        "limit of 1,000 values in a category of a time",
    );
}
