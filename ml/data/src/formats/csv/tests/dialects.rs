//! Regression tests for tables that are easy to misread.

use super::*;

/// Builds 60 rows from a function of the row index.
fn rows(fields: impl Fn(usize) -> String) -> String {
    (0..60).map(|row| fields(row) + "\n").collect()
}

const TREES: [&str; 3] = ["oak", "elm", "ash"];

/// Returns a table with two decimal features and a tree species as the label.
fn trees() -> String {
    rows(|row| {
        format!(
            "{}.5,{}.25,{}",
            row * 7 % 13,
            row * 100 % 37,
            TREES[row % 3]
        )
    })
}

/// Returns the `trees` table with numeric classes.
fn numbers() -> String {
    let text = trees();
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
    let first = rows(|row| {
        format!(
            "{},{}.5,{}.25,{row}.5",
            row % 3,
            row * 7 % 13,
            row * 100 % 37
        )
    });
    let index: String = numbers()
        .lines()
        .zip(0..)
        .map(|(line, at)| format!("{at},{line}\n"))
        .collect();
    let named = rows(|row| {
        format!(
            "row {row},{}.5,{}.25,{}",
            row * 7 % 13,
            row * 100 % 37,
            row % 3
        )
    });
    let texts = rows(|row| {
        let (colour, size) = (
            ["red", "blue"][row % 2],
            ["large", "small"][row * 7 % 5 % 2],
        );
        format!("{},{colour},{size},{}", row + 1, TREES[row % 3])
    });
    for (what, text, names) in [
        (
            "years",
            format!("region,2019,2020,2021,kind\n{years}"),
            ["region", "2019", "2020"],
        ),
        (
            "numbers after the label",
            format!("label,1,2,3\n{first}"),
            ["label", "1", "2"],
        ),
        (
            "wavelengths",
            format!("label,400.5,410.5,420.5\n{first}"),
            ["label", "400.5", "410.5"],
        ),
        ("pandas", format!("0,1,2\n{}", numbers()), ["0", "1", "2"]),
        (
            "pandas with its index",
            format!(",0,1,2\n{index}"),
            ["1", "0", "1"],
        ),
        (
            "counts and classes, as scikit-learn writes them",
            format!("60,oak,elm\n{}", numbers()),
            ["60", "oak", "elm"],
        ),
        (
            "unnamed column of row names",
            format!(",1940,1945,1950\n{named}"),
            ["1", "1940", "1945"],
        ),
        (
            "only strings, with row numbers",
            format!(",colour,size,kind\n{texts}"),
            ["1", "colour", "size"],
        ),
        (
            "a column named after one of its values",
            format!("length,width,oak\n{}", trees()),
            ["length", "width", "oak"],
        ),
        (
            "a title with a comma",
            format!("Trees, Berlin\nlength,width,kind\n{}", trees()),
            ["length", "width", "kind"],
        ),
        (
            "trailing separator on each row",
            format!("length,width,kind\n{}", trees().replace('\n', ",\n")),
            ["length", "width", "kind"],
        ),
        (
            "trailing separator on the header",
            format!("length,width,kind,\n{}", trees()),
            ["length", "width", "kind"],
        ),
    ] {
        let found = found(&text);
        let columns = found.columns.iter().map(|column| column.name.as_str());
        assert_eq!(columns.take(3).collect::<Vec<_>>(), names, "{what}");
        assert_eq!((found.number, found.num_classes), (60, 3), "{what}");
    }
}

#[test]
fn last_non_empty_column_is_the_label() {
    let small = rows(|row| format!("{},{}.5,{}", row % 4, row * 7 % 13, row % 3));
    let found_in = found(&small.replace('\n', ",,,\n"));
    assert_eq!(
        (reading(&found_in).label, found_in.num_features),
        (Some(2), 2)
    );
    // One invalid class must not move the label to another column. Jobs with purely numeric tables
    // rely on this.
    let wrong = small.replacen(",2\n", ",3\n", 1);
    let job = DataHints {
        num_features: Some(2),
        num_classes: Some(3),
        ..hints()
    };
    assert_eq!(
        error_text(&wrong, &job),
        "rows.csv:3: the label has 4 classes, but data.num_classes is 3; the rarest is \
         \"3\" (1 of the rows)"
    );
    // The label must not move either if the table is an excerpt with only one class.
    let part = rows(|row| format!("{},{}.5,2", row % 3, row * 7 % 13));
    let problem = error_text(&part, &job);
    assert!(
        problem.starts_with("rows.csv: neither the last column (only one value)"),
        "{problem}"
    );
    let letter = small.replacen(",0\n", ",O\n", 1);
    assert_eq!(
        error_text(&letter, &hints()),
        "rows.csv:1: the label is \"O\" here but a number in all other rows; fix it, or set \
         data.num_classes = 4 to accept it as a class"
    );
    let empty = small.replacen(",0\n", ",\n", 1);
    let problem = error_text(&empty, &hints());
    assert!(
        problem.starts_with("rows.csv:1: the label is missing; "),
        "{problem}"
    );
    let nothing = DataHints {
        label: Some(Label::Last),
        ..job
    };
    assert_eq!(
        error_text(&small.replace('\n', ",\n"), &nothing),
        "rows.csv: the label is empty in all rows; select the label column with data.label"
    );
    let letters = rows(|row| format!("{},{},{}", ["L", "B"][row % 2], row * 7 % 13, row * 5 % 7));
    assert_eq!(
        found(&letters).warnings,
        [
            "column 1 could also be the label (\"L\", \"B\"); if it is, set data.label = \
             \"first\""
        ]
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
        reading(&found(&text)).classes
    };
    assert_eq!(classes(["+", "-"]), ["+", "-"]);
    assert_eq!(classes(["None", "Apnea"]), ["None", "Apnea"]);
    let sign = |row: usize| ["+", "-"][row % 2];
    let signs = rows(|row| format!("{},{},{}", sign(row), sign(row / 2), sign(row / 4)));
    assert_eq!(
        found(&signs).number,
        60,
        "a row of only minus signs is counted"
    );
    // In a numeric column, both are missing values.
    let text = numbers().replacen("0.5,", "None,", 1);
    let problem = error_text(&text, &hints());
    assert!(
        problem.starts_with("rows.csv:1: field 1 is \"None\"; fill it in"),
        "{problem}"
    );
    let drop = DataHints {
        missing: Some(Fill::Drop),
        ..hints()
    };
    let found = find_in("rows.csv", text.as_bytes(), &drop).expect("a table");
    assert_eq!(found.columns[0].missing, 1);
}

#[test]
fn row_identifier_is_not_a_feature() {
    let numbered = |name: &str| {
        let rows = trees();
        let rows = rows
            .lines()
            .zip(0..)
            .map(|(line, at)| format!("{},{line}\n", at * 37 % 61));
        format!("{name},length,width,kind\n{}", rows.collect::<String>())
    };
    for name in ["", "Unnamed: 0", "Id"] {
        assert_eq!(
            reading(&found(&numbered(name))).features,
            [(1, 2)],
            "{name:?}"
        );
    }
    assert_eq!(found(&numbered("height")).num_features, 3);
}

#[test]
fn column_with_many_distinct_numbers_is_a_feature() {
    let text: String = (0..3000)
        .map(|row| format!("{}.5,{}.25,{}\n", row * 7 % 2999, row * 11 % 2999, row % 3))
        .collect();
    assert_eq!(found(&text).reading, "");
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
    let decimals = numbers().replace(',', " ").replace('.', ",");
    assert_eq!(
        found(&decimals).reading,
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
    let found_in = found(&format!("\"Name\",  \"Age\", \"Kind\"\n{quoted}"));
    let reading = reading(&found_in);
    assert_eq!(reading.texts[&0], ["a, 0", "a, 1"]);
    assert_eq!(reading.classes, TREES);
    assert_eq!(found_in.columns[2].name, "Kind");
    // DOS writes this character after the last row.
    assert_eq!(found(&format!("{}\u{1a}", numbers())).reading, "");
}

#[test]
fn misleading_input_is_rejected_with_its_cause() {
    let open = rows(|row| {
        let position = if row == 5 || row == 9 { "\"in" } else { "on" };
        format!("{}.5,{position},{}", row * 7 % 13, TREES[row % 3])
    });
    let percent = trees().replace(".5,", "%,");
    let thousands = rows(|row| {
        let price = ["500", "1 200"][row % 2];
        format!("{price},{}.5,{}", row * 7 % 13, TREES[row / 2 % 3])
    });
    let lines = "It was the best of times, it was the worst of times,\nit was the epoch of belief, it was the epoch\n";
    for (text, expected) in [
        (
            open,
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
    let some = DataHints {
        columns: vec!["length".to_owned()],
        ..hints()
    };
    let problem = error_text(&format!("length,length,kind\n{}", trees()), &some);
    assert!(
        problem.contains("columns 1 and 2 both have that name"),
        "{problem}"
    );
    // An excluded column may have any content.
    let sums = rows(|row| format!("{}.5,\"1,{row:03}\",{}", row * 7 % 13, TREES[row % 3]));
    let found = find_in(
        "rows.csv",
        format!("length,sum,kind\n{sums}").as_bytes(),
        &some,
    );
    assert_eq!(found.map(|found| found.num_features), Ok(1));
}

/// Modelled on the drive type column of R's `mpg` data set.
#[test]
fn categories_can_have_numeric_names() {
    let rows = |odd: &str| -> String {
        let drives = ["4", "f", "r", "4.0"];
        let rows = (0..24).map(|row| {
            let drive = drives[row % 4];
            let drive = if row == 7 && !odd.is_empty() {
                odd
            } else {
                drive
            };
            format!("{drive},{}.5,{}\n", row % 7, ["a", "b", "c"][row / 2 % 3])
        });
        format!("drive,size,class\n{}", rows.collect::<String>())
    };
    let car = found(&rows(""));
    assert_eq!(car.num_features, 4);
    assert_eq!(reading(&car).texts[&0], ["4", "f", "r"]);
    // A value that occurs only once is a typo.
    let rejected = error_text(&rows("s"), &hints());
    assert!(rejected.contains("expected a finite number"), "{rejected}");
}
