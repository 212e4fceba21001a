//! Tests for parsing and validating the `[data]` section of a job file.
//!
//! Hints are the optional keys that guide the inspection of the data file, such as `data.label`.

use std::path::Path;

use muster_cluster::job::{Affects, Error, JobDraft, Schema};

use super::*;

fn schema() -> Schema {
    Schema {
        sections: vec![section()],
    }
}

fn draft(keys: &str) -> JobDraft {
    let text = format!("[data]\nsource = \"a.csv\"\n{keys}");
    JobDraft::parse(&schema(), &text, "job.toml", "job", &[]).expect("known keys")
}

fn resolve(keys: &str, digest: &str) -> Result<Table, Error> {
    let draft = draft(keys);
    let mut resolved = draft.resolve(&schema(), Path::new("/jobs"));
    validate_hints(&mut resolved, digest);
    resolved.finish()
}

#[test]
fn spec_is_read_for_tables_and_tokens() {
    let mut table = resolve("shape = [1, 8, 8]\nnum_classes = 10\nscale = 16", "")
        .expect("the section is valid");
    table.set("data.digest", "d1be57", Affects::State);
    let spec = DataSpec {
        source: PathBuf::from("/jobs/a.csv"),
        format: &crate::formats::csv::FORMAT,
        shape: vec![1, 8, 8],
        objective: crate::Objective::Classification,
        num_classes: 10,
        scale: 16.0,
        holdout: 0.2,
        digest: "d1be57".to_owned(),
        parse_settings: String::new(),
    };
    assert_eq!(DataSpec::from_table(&table), Ok(spec.clone()));
    assert_eq!(is_tokens(&table), Ok(false));
    // Keys marked `Affects::State` are hashed into the job's identity (its settings fingerprint).
    // The default format is left out, because stored jobs may predate that key.
    let identity_keys = table
        .iter()
        .filter(|(_, entry)| entry.affects == Affects::State);
    let identity_keys: Vec<_> = identity_keys.map(|(key, _)| key).collect();
    let keys = ["digest", "holdout", "num_classes", "scale", "shape"];
    assert_eq!(identity_keys, keys.map(|key| format!("data.{key}")));

    let mut table =
        resolve("format = \"tokens\"\nvocabulary = 700", "").expect("the section is valid");
    table.set("data.digest", "d1be57", Affects::State);
    table.set("data.shape", "[128]", Affects::Nothing);
    let tokens = DataSpec {
        format: &crate::formats::tokens::FORMAT,
        shape: vec![128],
        num_classes: 700,
        scale: 1.0,
        ..spec
    };
    assert_eq!(DataSpec::from_table(&table), Ok(tokens));
    table.set("data.format", "parquet", Affects::State);
    assert!(DataSpec::from_table(&table).is_err());
}

#[test]
fn invalid_hints_are_rejected_before_the_file_is_read() {
    const TABLE_KEYS: &str = "shape = [2]\nnum_classes = 3\n";
    for (keys, expected) in [
        (
            format!("{TABLE_KEYS}label = 0"),
            "job.toml:5: data.label is 0; expected a column number starting at 1, or a \
             column name if the file has a header",
        ),
        (
            format!("{TABLE_KEYS}missing = \"median\""),
            "job.toml:5: data.missing is \"median\"; expected \"mean\", a number, or \
             \"drop\" to skip such rows",
        ),
        (
            "format = \"tokens\"\nvocabulary = 700\ntoken_type = \"f16\"".to_owned(),
            "job.toml:5: unknown token type \"f16\"; expected one of \"u16\", \"u32\", \
             \"i32\", \"i64\"",
        ),
    ] {
        let hint_error = hints(&draft(&keys)).expect_err("invalid hint").to_string();
        assert!(hint_error.starts_with(expected), "{hint_error}");
        let resolve_error = resolve(&keys, "").expect_err("invalid hint").to_string();
        assert_eq!(resolve_error, hint_error);
    }
}

#[test]
fn hints_require_inspecting_the_file() {
    let keys = "shape = [2]\nnum_classes = 3\nlabel = \"species\"";
    assert!(has_hints(&draft(keys)) && !has_hints(&draft("shape = [2]")));
    assert!(
        resolve(keys, "").is_ok(),
        "the file has not been hashed yet"
    );
    assert_eq!(
        resolve(keys, "d1be57")
            .expect_err("not inspected")
            .to_string(),
        "job.toml:5: data.label requires inspecting the data file first; submit the job \
         with the muster command, which inspects it"
    );
    assert!(resolve(&format!("{keys}\nreading = \"\""), "d1be57").is_ok());
}

#[test]
fn hint_pairs_differ_only_if_the_hints_differ() {
    let hint_values = |hint: &str| {
        let keys = format!("shape = [2]\nnum_classes = 3\n{hint}");
        hint_values(&resolve(&keys, "").expect("the section is valid"))
    };
    assert_eq!(hint_values(""), hint_values("holdout = 0.5"));
    assert_eq!(
        hint_values("label = 2"),
        [("data.label".to_owned(), "2".to_owned())]
    );
    assert_ne!(hint_values("label = 2"), hint_values("label = \"2\""));
    assert_ne!(hint_values(""), hint_values("missing = \"mean\""));
}

/// The JSON form of the hints is hashed into cache entry names, so it must stay stable.
#[test]
fn hints_json_is_stable() {
    let json = |keys: &str| {
        let hints = hints(&draft(keys)).expect("valid hints");
        serde_json::to_string(&hints).expect("strings and numbers serialize")
    };
    assert_eq!(
        json("format = \"text\""),
        r#"{"label":null,"columns":[],"missing":null,"standardize":false,"token_type":null,"num_features":null,"num_classes":null}"#
    );
    let keys = "shape = [1, 8, 8]\nnum_classes = 10\nlabel = 3\ncolumns = [\"a\", 2]\nmissing = 0\nstandardize = true";
    assert_eq!(
        json(keys),
        r#"{"label":{"Number":3},"columns":["a","2"],"missing":{"value":0.0},"standardize":true,"token_type":null,"num_features":64,"num_classes":10}"#
    );
}
