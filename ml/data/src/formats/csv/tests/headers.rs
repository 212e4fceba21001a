//! Tests of headers with repeated names, and of headers without rows.

use super::*;

fn repeated(header: &str) -> String {
    table(header, |row| {
        format!("{}.5,{}.25,{}", row % 7, row % 11, row % 3)
    })
}

fn with_label(name: &str) -> DataHints {
    DataHints {
        label: Some(Label::Name(name.to_owned())),
        ..latest_hints()
    }
}

fn names(inspection: &Inspection) -> Vec<&str> {
    let columns = inspection.columns.iter();
    columns.map(|column| column.name.as_str()).collect()
}

#[test]
fn repeated_names_are_numbered_from_version_5() {
    for separator in [",", "\t", ";"] {
        let text = repeated("x,x,label").replace(',', separator);
        let mut hints = latest_hints();
        let inspection = inspect_with(&text, &hints);
        assert_eq!(names(&inspection), ["x", "x.1", "label"]);
        assert_warns(
            &inspection,
            r#"2 columns have the name "x", and are read as "x", "x.1""#,
        );
        hints.columns = vec!["x.1".to_owned()];
        assert_eq!(settings(&inspect_with(&text, &hints)).features, [(1, 1)]);
    }
    let mut hints = latest_hints();
    hints.parser_version = Some(ParserVersion::V4);
    let inspection = inspect_with(&repeated("x,x,label"), &hints);
    assert_eq!(names(&inspection), ["x", "x", "label"]);
    assert_eq!(inspection.parse_settings, r#"{"first_line":2,"layout":{}}"#);
}

#[test]
fn repeated_name_does_not_select_the_label() {
    let text = repeated("x,label,label");
    for name in ["label", "LABEL"] {
        let error = error_text(&text, &with_label(name));
        assert!(
            error.contains("columns 2 and 3 both have that name"),
            "{error}"
        );
    }
    for hints in [with_label("label.1"), with_label("3"), latest_hints()] {
        assert_eq!(inspect_with(&text, &hints).labels, [2]);
    }
    let mut hints = latest_hints();
    hints.targets = vec!["label".to_owned()];
    assert!(error_text(&text, &hints).contains("or the second as \"label.1\""));
    hints.targets = vec!["2".to_owned()];
    assert_eq!(inspect_with(&text, &hints).labels, [1]);
}

#[test]
fn header_without_rows_is_named() {
    for (text, line) in [
        ("size,price", 1),
        ("size\tprice\r\n\r\n", 1),
        ("a;b;price\n;;\n;;\n", 1),
        ("Report,,\n,,\na,b,price\n", 3),
    ] {
        for hints in [hints(), latest_hints(), with_label("price")] {
            let expected = format!("rows.csv:{line}: the table has a header, but no rows below it");
            let error = error_text(text, &hints);
            assert!(error.starts_with(&expected), "{error}");
        }
    }
}
