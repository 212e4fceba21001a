//! Tables that an earlier build misread, each with the right reading.

use super::*;

/// Rows of these fields.
fn rows(fields: impl Fn(usize) -> String) -> String {
    (0..60).map(|row| fields(row) + "\n").collect()
}

const TREES: [&str; 3] = ["oak", "elm", "ash"];

/// Two decimals and a tree.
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

/// The same with classes as numbers.
fn numbers() -> String {
    let text = trees();
    let text = text.replace("oak", "0").replace("elm", "1");
    text.replace("ash", "2")
}

#[test]
fn a_header_is_one_whatever_the_columns_are_called() {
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
            "numbers behind the label",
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
            "names of rows without one of their own",
            format!(",1940,1945,1950\n{named}"),
            ["1", "1940", "1945"],
        ),
        (
            "texts alone, and their numbers",
            format!(",colour,size,kind\n{texts}"),
            ["1", "colour", "size"],
        ),
        (
            "a column called as one of its values",
            format!("length,width,oak\n{}", trees()),
            ["length", "width", "oak"],
        ),
        (
            "a title with a comma",
            format!("Trees, Berlin\nlength,width,kind\n{}", trees()),
            ["length", "width", "kind"],
        ),
        (
            "a separator behind each row",
            format!("length,width,kind\n{}", trees().replace('\n', ",\n")),
            ["length", "width", "kind"],
        ),
        (
            "a separator behind the header",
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
fn the_last_column_that_holds_anything_has_the_classes() {
    let small = rows(|row| format!("{},{}.5,{}", row % 4, row * 7 % 13, row % 3));
    let found_in = found(&small.replace('\n', ",,,\n"));
    assert_eq!(
        (reading(&found_in).label, found_in.num_features),
        (Some(2), 2)
    );
    // A wrong class in one row makes no other column the label, which a job of numbers alone relies on.
    let wrong = small.replacen(",2\n", ",3\n", 1);
    let job = DataHints {
        num_features: Some(2),
        num_classes: Some(3),
        ..hints()
    };
    assert_eq!(
        refusal(&wrong, &job),
        "rows.csv:3: the label has 4 classes, and data.num_classes says 3; the rarest is \"3\" (1 of the rows)"
    );
    // Nor does a part of a table in which all rows have one class.
    let part = rows(|row| format!("{},{}.5,2", row % 3, row * 7 % 13));
    let fault = refusal(&part, &job);
    assert!(
        fault.starts_with("rows.csv: neither the last column (one value alone)"),
        "{fault}"
    );
    let letter = small.replacen(",0\n", ",O\n", 1);
    assert_eq!(
        refusal(&letter, &hints()),
        "rows.csv:1: the label is \"O\" here and a number in all other rows; mend it, or say with data.num_classes = 4 \
         that it is a class"
    );
    let empty = small.replacen(",0\n", ",\n", 1);
    let fault = refusal(&empty, &hints());
    assert!(
        fault.starts_with("rows.csv:1: the label is missing; "),
        "{fault}"
    );
    let nothing = DataHints {
        label: Some(Label::Last),
        ..job
    };
    assert_eq!(
        refusal(&small.replace('\n', ",\n"), &nothing),
        "rows.csv: the label is empty in all rows; name the column with the classes in data.label"
    );
    let letters = rows(|row| format!("{},{},{}", ["L", "B"][row % 2], row * 7 % 13, row * 5 % 7));
    assert_eq!(
        found(&letters).warnings,
        [
            "column 1 may hold the classes, too (\"L\", \"B\"): if it does, say data.label = \"first\""
        ]
    );
}

#[test]
fn none_and_minus_are_classes_where_others_are_like_them() {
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
    assert_eq!(found(&signs).number, 60, "a row of minuses is one");
    // In a column of numbers neither is one.
    let text = numbers().replacen("0.5,", "None,", 1);
    let fault = refusal(&text, &hints());
    assert!(
        fault.starts_with("rows.csv:1: field 1 is \"None\"; fill it in"),
        "{fault}"
    );
    let drop = DataHints {
        missing: Some(Fill::Drop),
        ..hints()
    };
    let found = find_in("rows.csv", text.as_bytes(), &drop).expect("a table");
    assert_eq!(found.columns[0].missing, 1);
}

#[test]
fn what_names_the_rows_is_no_feature() {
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
fn many_different_numbers_are_a_feature() {
    let text: String = (0..3000)
        .map(|row| format!("{}.5,{}.25,{}\n", row * 7 % 2999, row * 11 % 2999, row % 3))
        .collect();
    assert_eq!(found(&text).reading, "");
}

#[test]
fn what_is_missing_behind_many_different_numbers_is_seen() {
    let rows = (0..66_000).map(|row| format!("{}.5,{},{}\n", row * 7, row * 11 % 2999, row % 3));
    let text = rows.collect::<String>() + "None,5,1\n";
    let fault = refusal(&text, &hints());
    assert!(
        fault.starts_with("rows.csv:66001: field 1 is \"None\"; fill it in"),
        "{fault}"
    );
}

#[test]
fn what_is_the_label_in_other_words_is_refused() {
    let rows = rows(|row| format!("{}.5,{},{}", row * 7 % 13, row % 3, TREES[row % 3]));
    assert_eq!(
        refusal(&format!("length,target,species\n{rows}"), &hints()),
        "rows.csv: \"target\" is the label in other words in every row: a model would learn nothing else; leave it out \
         with data.columns"
    );
}

#[test]
fn fields_are_cut_where_a_person_would_cut_them() {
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
fn what_would_be_misread_is_refused_by_its_cause() {
    let open = rows(|row| {
        let place = if row == 5 || row == 9 { "\"in" } else { "on" };
        format!("{}.5,{place},{}", row * 7 % 13, TREES[row % 3])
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
            "rows.csv:6: a quote is opened here, and the rows behind it are taken for its text",
        ),
        (
            percent,
            "rows.csv:1: field 1 is \"0%\", expected a number without a sign around it",
        ),
        (
            thousands,
            "rows.csv:2: field 1 is \"1 200\", expected a number without a sign around it or separators",
        ),
        (
            lines.repeat(20) + "of incredulity, it was the season of Light, it was\n",
            "rows.csv: this reads like a text",
        ),
    ] {
        let fault = refusal(&text, &hints());
        assert!(fault.starts_with(expected), "{fault}\nexpected {expected}");
    }
    let some = DataHints {
        columns: vec!["length".to_owned()],
        ..hints()
    };
    let fault = refusal(&format!("length,length,kind\n{}", trees()), &some);
    assert!(fault.contains("columns 1 and 2 are called so"), "{fault}");
    // A column that is left out may be written in any way.
    let sums = rows(|row| format!("{}.5,\"1,{row:03}\",{}", row * 7 % 13, TREES[row % 3]));
    let found = find_in(
        "rows.csv",
        format!("length,sum,kind\n{sums}").as_bytes(),
        &some,
    );
    assert_eq!(found.map(|found| found.num_features), Ok(1));
}

/// As the cars of R's `mpg` have their drive.
#[test]
fn categories_may_be_called_by_numbers() {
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
    // One that is there once is a mistake.
    let refused = refusal(&rows("s"), &hints());
    assert!(refused.contains("expected a finite number"), "{refused}");
}
