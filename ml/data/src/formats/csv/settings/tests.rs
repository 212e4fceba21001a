//! Tests for serializing a table's parse settings to `data.reading`.

use super::*;
use crate::settings::{deserialize, serialize};

#[test]
fn default_is_empty_and_other_settings_round_trip() {
    assert_eq!(serialize(&ParseSettings::default()), "");
    assert_eq!(deserialize(""), Ok(ParseSettings::default()));
    let settings = ParseSettings {
        targets: Vec::new(),
        series: None,
        time: None,
        encoding: Some("utf-16le".to_owned()),
        separator: Separator::Tab,
        decimal_comma: true,
        first_line: 3,
        width: Some(9),
        label: Some(0),
        features: vec![(1, 3), (5, 5)],
        categories: BTreeMap::from([(5, vec!["a".to_owned(), "b \"c\"".to_owned()])]),
        offsets: BTreeMap::from([(1, 1.7e9)]),
        classes: vec!["oak".to_owned(), "é".to_owned()],
        missing: Some(MissingValues::Value(0.5)),
        standardize: true,
        statistics: None,
        forecast: Some(Forecast::default()),
        target_offsets: BTreeMap::from([(0, 1.7e9)]),
        thousands: BTreeMap::from([(2, ',')]),
        unscaled_categories: true,
        layout: Some(Layout::default()),
        cleanup: Cleanup {
            total_lines: vec![9],
            ..Cleanup::default()
        },
        drops_unlabelled: true,
        fits_linear_paths: true,
        codes: vec![5],
        num_ids: BTreeMap::from([(3, 1200)]),
    };
    assert_eq!(deserialize(&serialize(&settings)), Ok(settings));
}

#[test]
fn invalid_parse_settings_error_suggests_a_fix() {
    for text in ["{", "{\"newer\":1}", "{\"separator\":\"/\"}"] {
        let problem = deserialize::<ParseSettings>(text).expect_err("invalid settings");
        assert!(
            problem.starts_with("data.reading is invalid")
                && problem.ends_with("remove it to detect the settings again"),
            "{problem}"
        );
    }
}
