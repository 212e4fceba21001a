//! The section `[data]` of a job file: what ranks read of it, and what is refused.

use std::path::Path;

use muster_cluster::job::{Error, JobDraft, Schema};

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
    judge(&mut resolved, digest);
    resolved.finish()
}

#[test]
fn a_table_has_rows_and_tokens_have_windows() {
    let mut table = resolve("shape = [1, 8, 8]\nnum_classes = 10\nscale = 16", "").expect("sound");
    table.set("data.digest", "d1be57", Decides::State);
    let spec = DataSpec {
        source: PathBuf::from("/jobs/a.csv"),
        format: &crate::formats::csv::FORMAT,
        shape: vec![1, 8, 8],
        num_classes: 10,
        scale: 16.0,
        holdout: 0.2,
        digest: "d1be57".to_owned(),
        reading: String::new(),
    };
    assert_eq!(DataSpec::of(&table), Ok(spec.clone()));
    assert_eq!(is_tokens(&table), Ok(false));
    // As there were no other formats once, the format of a table is no part of a job's identity.
    let decides = table
        .iter()
        .filter(|(_, one)| one.decides == Decides::State);
    let decides: Vec<_> = decides.map(|(key, _)| key).collect();
    let keys = ["digest", "holdout", "num_classes", "scale", "shape"];
    assert_eq!(decides, keys.map(|key| format!("data.{key}")));

    let mut table = resolve("format = \"tokens\"\nvocabulary = 700", "").expect("sound");
    table.set("data.digest", "d1be57", Decides::State);
    table.set("data.shape", "[128]", Decides::Nothing);
    let tokens = DataSpec {
        format: &crate::formats::tokens::FORMAT,
        shape: vec![128],
        num_classes: 700,
        scale: 1.0,
        ..spec
    };
    assert_eq!(DataSpec::of(&table), Ok(tokens));
    table.set("data.format", "parquet", Decides::State);
    assert!(DataSpec::of(&table).is_err());
}

#[test]
fn hints_that_make_no_sense_are_refused_before_the_file_is_read() {
    const TABLE: &str = "shape = [2]\nnum_classes = 3\n";
    for (keys, expected) in [
        (
            format!("{TABLE}label = 0"),
            "job.toml:5: data.label is 0; columns count from 1, and have names where the file has a header",
        ),
        (
            format!("{TABLE}missing = \"median\""),
            "job.toml:5: data.missing is \"median\"; expected \"mean\", a number, or \"drop\" to leave such rows out",
        ),
        (
            "format = \"tokens\"\nvocabulary = 700\ntoken_type = \"f16\"".to_owned(),
            "job.toml:5: unknown type of tokens \"f16\"; expected one of \"u16\", \"u32\", \"i32\", \"i64\"",
        ),
    ] {
        let early = hints(&draft(&keys)).expect_err("no sense").to_string();
        assert!(early.starts_with(expected), "{early}");
        let late = resolve(&keys, "").expect_err("no sense").to_string();
        assert_eq!(late, early);
    }
}

#[test]
fn hints_need_a_look_at_the_file() {
    let keys = "shape = [2]\nnum_classes = 3\nlabel = \"species\"";
    assert!(has_hints(&draft(keys)) && !has_hints(&draft("shape = [2]")));
    assert!(resolve(keys, "").is_ok(), "nobody has read the file yet");
    assert_eq!(
        resolve(keys, "d1be57").expect_err("no look").to_string(),
        "job.toml:5: data.label needs a look at the file first; submit the job with the muster command, which does that"
    );
    assert!(resolve(&format!("{keys}\nreading = \"\""), "d1be57").is_ok());
}

#[test]
fn jobs_want_the_same_where_their_hints_are_the_same() {
    let wants = |hint: &str| {
        let keys = format!("shape = [2]\nnum_classes = 3\n{hint}");
        wants(&resolve(&keys, "").expect("sound"))
    };
    assert_eq!(wants(""), wants("holdout = 0.5"));
    assert_eq!(
        wants("label = 2"),
        [("data.label".to_owned(), "2".to_owned())]
    );
    assert_ne!(wants("label = 2"), wants("label = \"2\""));
    assert_ne!(wants(""), wants("missing = \"mean\""));
}

/// The JSON of hints is a part of the names of kept findings, which must be found again.
#[test]
fn hints_have_the_json_that_they_always_had() {
    let json = |keys: &str| {
        let hints = hints(&draft(keys)).expect("sense");
        serde_json::to_string(&hints).expect("texts and numbers")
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
