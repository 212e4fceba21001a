//! Regression tests for tables that are easy to misread.

use super::*;

/// Builds 60 rows from a function of the row index.
fn rows(fields: impl Fn(usize) -> String) -> String {
    (0..60).map(|row| fields(row) + "\n").collect()
}

const TREES: [&str; 3] = ["oak", "elm", "ash"];

/// Returns a table with two decimal features and a tree species as the label.
fn tree_table() -> String {
    rows(|row| {
        format!(
            "{}.5,{}.25,{}",
            row * 7 % 13,
            row * 100 % 37,
            TREES[row % 3]
        )
    })
}

/// Returns [`tree_table`] with numeric classes.
fn numeric_table() -> String {
    let text = tree_table();
    let text = text.replace("oak", "0").replace("elm", "1");
    text.replace("ash", "2")
}

#[test]
fn header_is_detected_for_any_column_names() {
    let years = rows(|row| {
        let region = ["north", "south"][row % 2];
        format!(
            "{region},{},{row}.5,{},{}",
            row * 7 % 13,
            row * 100 % 37,
            TREES[row % 3]
        )
    });
    let label_first = rows(|row| {
        format!(
            "{},{}.5,{}.25,{row}.5",
            row % 3,
            row * 7 % 13,
            row * 100 % 37
        )
    });
    let with_index: String = numeric_table()
        .lines()
        .zip(0..)
        .map(|(line, index)| format!("{index},{line}\n"))
        .collect();
    let with_row_names = rows(|row| {
        format!(
            "row {row},{}.5,{}.25,{}",
            row * 7 % 13,
            row * 100 % 37,
            row % 3
        )
    });
    let texts = rows(|row| {
        let colour = ["red", "blue"][row % 2];
        let size = ["large", "small"][row * 7 % 5 % 2];
        format!("{},{colour},{size},{}", row + 1, TREES[row % 3])
    });
    for (description, text, names) in [
        (
            "years",
            format!("region,2019,2020,2021,kind\n{years}"),
            ["region", "2019", "2020"],
        ),
        (
            "numbers after the label",
            format!("label,1,2,3\n{label_first}"),
            ["label", "1", "2"],
        ),
        (
            "wavelengths",
            format!("label,400.5,410.5,420.5\n{label_first}"),
            ["label", "400.5", "410.5"],
        ),
        (
            "pandas",
            format!("0,1,2\n{}", numeric_table()),
            ["0", "1", "2"],
        ),
        (
            "pandas with its index",
            format!(",0,1,2\n{with_index}"),
            ["1", "0", "1"],
        ),
        (
            "counts and classes, as scikit-learn writes them",
            format!("60,oak,elm\n{}", numeric_table()),
            ["60", "oak", "elm"],
        ),
        (
            "unnamed column of row names",
            format!(",1940,1945,1950\n{with_row_names}"),
            ["1", "1940", "1945"],
        ),
        (
            "only strings, with row numbers",
            format!(",colour,size,kind\n{texts}"),
            ["1", "colour", "size"],
        ),
        (
            "a column named after one of its values",
            format!("length,width,oak\n{}", tree_table()),
            ["length", "width", "oak"],
        ),
        (
            "a title with a comma",
            format!("Trees, Berlin\nlength,width,kind\n{}", tree_table()),
            ["length", "width", "kind"],
        ),
        (
            "trailing separator on each row",
            format!("length,width,kind\n{}", tree_table().replace('\n', ",\n")),
            ["length", "width", "kind"],
        ),
        (
            "trailing separator on the header",
            format!("length,width,kind,\n{}", tree_table()),
            ["length", "width", "kind"],
        ),
    ] {
        let inspection = inspect(&text);
        let columns = inspection.columns.iter().map(|column| column.name.as_str());
        assert_eq!(columns.take(3).collect::<Vec<_>>(), names, "{description}");
        assert_eq!(
            (inspection.count, inspection.num_classes),
            (60, 3),
            "{description}"
        );
    }
}

#[test]
fn last_non_empty_column_is_the_label() {
    let table = rows(|row| format!("{},{}.5,{}", row % 4, row * 7 % 13, row % 3));
    let inspection = inspect(&table.replace('\n', ",,,\n"));
    assert_eq!(
        (settings(&inspection).label, inspection.num_features),
        (Some(2), 2)
    );
    // One invalid class must not cause another column to be chosen as the label. Jobs with purely
    // numeric tables rely on this.
    let invalid_class = table.replacen(",2\n", ",3\n", 1);
    let job_hints = DataHints {
        num_features: Some(2),
        num_classes: Some(3),
        ..hints()
    };
    assert_eq!(
        error_text(&invalid_class, &job_hints),
        "rows.csv:3: the label has 4 classes, but data.num_classes is 3; the rarest is \
         \"3\" (1 of the rows)"
    );
    // The label column also stays the same if the table is an excerpt with only one class.
    let excerpt = rows(|row| format!("{},{}.5,2", row % 3, row * 7 % 13));
    let problem = error_text(&excerpt, &job_hints);
    assert!(
        problem.starts_with("rows.csv: neither the last column (only one value)"),
        "{problem}"
    );
    let letter = table.replacen(",0\n", ",O\n", 1);
    assert_eq!(
        error_text(&letter, &hints()),
        "rows.csv:1: the label is \"O\" here but a number in all other rows; fix it, or set \
         data.num_classes = 4 to accept it as a class"
    );
    let empty = table.replacen(",0\n", ",\n", 1);
    let problem = error_text(&empty, &hints());
    assert!(
        problem.starts_with("rows.csv:1: the label is missing; "),
        "{problem}"
    );
    let label_last = DataHints {
        label: Some(Label::Last),
        ..job_hints
    };
    assert_eq!(
        error_text(&table.replace('\n', ",\n"), &label_last),
        "rows.csv: the label is empty in all rows; select the label column with data.label"
    );
    let letters = rows(|row| format!("{},{},{}", ["L", "B"][row % 2], row * 7 % 13, row * 5 % 7));
    assert_eq!(
        inspect(&letters).label_guess.expect("a guess"),
        "guessed that the label is column 3 (other candidates: column 1, column 2)"
    );
}

#[test]
fn none_and_minus_are_classes_among_similar_values() {
    let classes = |names: [&str; 2]| {
        let text = rows(|row| {
            format!(
                "{}.5,{},{}",
                row * 7 % 13,
                row * 100 % 37,
                names[row / 3 % 2]
            )
        });
        settings(&inspect(&text)).classes
    };
    assert_eq!(classes(["+", "-"]), ["+", "-"]);
    assert_eq!(classes(["None", "Apnea"]), ["None", "Apnea"]);
    let sign = |row: usize| ["+", "-"][row % 2];
    let separators = rows(|row| format!("{},{},{}", sign(row), sign(row / 2), sign(row / 4)));
    assert_eq!(
        inspect(&separators).count,
        60,
        "a row of only minus signs is counted"
    );
    // In a numeric column, `None` is a missing value.
    let text = numeric_table().replacen("0.5,", "None,", 1);
    let problem = error_text(&text, &hints());
    assert!(
        problem.starts_with("rows.csv:1: field 1 is \"None\"; fill it in"),
        "{problem}"
    );
    let drop_hints = DataHints {
        missing: Some(MissingValues::Drop),
        ..hints()
    };
    let inspection = inspect_bytes("rows.csv", text.as_bytes(), &drop_hints).expect("a table");
    assert_eq!(inspection.columns[0].missing, 1);
}

#[test]
fn row_identifier_is_not_a_feature() {
    let numbered = |name: &str| {
        let rows = tree_table();
        let rows = rows
            .lines()
            .zip(0..)
            .map(|(line, index)| format!("{},{line}\n", index * 37 % 61));
        format!("{name},length,width,kind\n{}", rows.collect::<String>())
    };
    for name in ["", "Unnamed: 0", "Id"] {
        assert_eq!(
            settings(&inspect(&numbered(name))).features,
            [(1, 2)],
            "{name:?}"
        );
    }
    assert_eq!(inspect(&numbered("height")).num_features, 3);
}

#[test]
fn column_with_many_distinct_numbers_is_a_feature() {
    let text: String = (0..3000)
        .map(|row| format!("{}.5,{}.25,{}\n", row * 7 % 2999, row * 11 % 2999, row % 3))
        .collect();
    assert_eq!(inspect(&text).parse_settings, "");
}

#[test]
fn missing_value_after_many_distinct_numbers_is_detected() {
    let rows = (0..66_000).map(|row| format!("{}.5,{},{}\n", row * 7, row * 11 % 2999, row % 3));
    let text = rows.collect::<String>() + "None,5,1\n";
    let problem = error_text(&text, &hints());
    assert!(
        problem.starts_with("rows.csv:66001: field 1 is \"None\"; fill it in"),
        "{problem}"
    );
}

#[test]
fn feature_equivalent_to_the_label_is_rejected() {
    let rows = rows(|row| format!("{}.5,{},{}", row * 7 % 13, row % 3, TREES[row % 3]));
    assert_eq!(
        error_text(&format!("length,target,species\n{rows}"), &hints()),
        "rows.csv: \"target\" maps one-to-one to the label in every row, so a model would \
         learn nothing else; exclude it with data.columns"
    );
}

#[test]
fn ambiguous_fields_are_split_as_intended() {
    let decimals = numeric_table().replace(',', " ").replace('.', ",");
    assert_eq!(
        inspect(&decimals).parse_settings,
        r#"{"separator":" ","decimal_comma":true}"#
    );
    let quoted = rows(|row| {
        format!(
            "\"{}, {}\",  {}, \"{}\"",
            "a",
            row % 2,
            row * 7 % 13,
            TREES[row % 3]
        )
    });
    let inspection = inspect(&format!("\"Name\",  \"Age\", \"Kind\"\n{quoted}"));
    let settings = settings(&inspection);
    assert_eq!(settings.categories[&0], ["a, 0", "a, 1"]);
    assert_eq!(settings.classes, TREES);
    assert_eq!(inspection.columns[2].name, "Kind");
    // DOS writes this end-of-file marker after the last row.
    assert_eq!(
        inspect(&format!("{}\u{1a}", numeric_table())).parse_settings,
        ""
    );
}

#[test]
fn misleading_input_is_rejected_with_its_cause() {
    let unclosed_quote = rows(|row| {
        let position = if row == 5 || row == 9 { "\"in" } else { "on" };
        format!("{}.5,{position},{}", row * 7 % 13, TREES[row % 3])
    });
    let percent = tree_table().replace(".5,", "%,");
    let thousands = rows(|row| {
        let price = ["500", "1 200"][row % 2];
        format!("{price},{}.5,{}", row * 7 % 13, TREES[row / 2 % 3])
    });
    let lines = "It was the best of times, it was the worst of times,\nit was the epoch of belief, it was the epoch\n";
    for (text, expected) in [
        (
            unclosed_quote,
            "rows.csv:6: a quote opened here encloses the following rows",
        ),
        (
            percent,
            "rows.csv:1: field 1 is \"0%\", expected a number without units",
        ),
        (
            thousands,
            "rows.csv:2: field 1 is \"1 200\", expected a number without units, quotes or \
             thousands separators",
        ),
        (
            lines.repeat(20) + "of incredulity, it was the season of Light, it was\n",
            "rows.csv: this looks like prose",
        ),
    ] {
        let problem = error_text(&text, &hints());
        assert!(
            problem.starts_with(expected),
            "{problem}\nexpected {expected}"
        );
    }
    let selected_columns = DataHints {
        columns: vec!["length".to_owned()],
        ..hints()
    };
    let problem = error_text(
        &format!("length,length,kind\n{}", tree_table()),
        &selected_columns,
    );
    assert!(
        problem.contains("columns 1 and 2 both have that name"),
        "{problem}"
    );
    // An excluded column may have any content.
    let sums = rows(|row| format!("{}.5,\"1,{row:03}\",{}", row * 7 % 13, TREES[row % 3]));
    let inspection = inspect_bytes(
        "rows.csv",
        format!("length,sum,kind\n{sums}").as_bytes(),
        &selected_columns,
    );
    assert_eq!(inspection.map(|inspection| inspection.num_features), Ok(1));
}

/// Modelled on the drive type column of R's `mpg` data set.
#[test]
fn categories_can_have_numeric_names() {
    let rows = |typo: &str| -> String {
        let drives = ["4", "f", "r", "4.0"];
        let rows = (0..24).map(|row| {
            let drive = drives[row % 4];
            let drive = if row == 7 && !typo.is_empty() {
                typo
            } else {
                drive
            };
            format!("{drive},{}.5,{}\n", row % 7, ["a", "b", "c"][row / 2 % 3])
        });
        format!("drive,size,class\n{}", rows.collect::<String>())
    };
    let car = inspect(&rows(""));
    assert_eq!(car.num_features, 4);
    assert_eq!(settings(&car).categories[&0], ["4", "f", "r"]);
    // A value that occurs only once is a typo.
    let problem = error_text(&rows("s"), &hints());
    assert!(problem.contains("expected a finite number"), "{problem}");
}
