//! Readings as the text that a job carries.

use super::*;
use crate::reading::{of_text, to_text};

#[test]
fn the_plain_form_is_no_text_and_others_come_back_as_they_were() {
    assert_eq!(to_text(&Reading::default()), "");
    assert_eq!(of_text(""), Ok(Reading::default()));
    let reading = Reading {
        encoding: Some("utf-16le".to_owned()),
        separator: Separator::Tab,
        decimal_comma: true,
        first_line: 3,
        width: Some(9),
        label: Some(0),
        features: vec![(1, 3), (5, 5)],
        texts: BTreeMap::from([(5, vec!["a".to_owned(), "b \"c\"".to_owned()])]),
        classes: vec!["oak".to_owned(), "é".to_owned()],
        missing: Some(Fill::Value(0.5)),
        standardize: true,
        statistics: None,
    };
    assert_eq!(of_text(&to_text(&reading)), Ok(reading));
}

#[test]
fn a_reading_that_is_none_says_what_to_do() {
    for text in ["{", "{\"newer\":1}", "{\"separator\":\"/\"}"] {
        let fault = of_text::<Reading>(text).expect_err("none");
        assert!(
            fault.starts_with("data.reading is not understood")
                && fault.ends_with("found out anew"),
            "{fault}"
        );
    }
}
