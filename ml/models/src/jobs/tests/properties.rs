//! Property tests: any input is either accepted or rejected with an error, and never causes a
//! panic.

use std::path::Path;

use muster_trainer::job::{Error, JobDraft, Override};
use muster_trainer::recipe::{Recipe, TrainSpec};
use proptest::prelude::*;

use super::{JOB, resolve};
use crate::jobs::{check, schema};

#[test]
fn pathological_input_is_rejected_quickly_with_a_short_error() {
    let repeat_line = |line: &str| line.repeat(100_000);
    for text in [
        "[".repeat(500_000),
        format!("a = {}", "[".repeat(500_000)),
        format!("a = {}", "{a=".repeat(300_000)),
        format!("a = \"{}", "\\".repeat(500_000)),
        "a.".repeat(400_000),
        format!("[{}]", vec!["a"; 400_000].join(".")),
        (0..100_000).map(|line| format!("k{line}=1\n")).collect(),
        repeat_line("[[a]]\n"),
        "x".repeat(2_000_000),
        format!("name = \"{}\"", "x".repeat(1_000_000)),
    ] {
        let error = resolve(&text).unwrap_err();
        assert!(error.lines().len() <= Error::MAX_LINES);
        assert!(error.lines().iter().all(|line| line.len() < 600), "{error}");
    }
}

/// Parses arbitrary text and checks the parser's guarantees: round-tripping, consistent values and
/// well-formed errors.
fn check_parsing(text: &str, overrides: &[Override]) -> Result<(), TestCaseError> {
    let lines = match JobDraft::parse(schema(), text, "job.toml", "folder", overrides) {
        Ok(draft) => {
            let reparsed =
                JobDraft::parse(schema(), &draft.to_toml(schema()), "stored", "other", &[]);
            prop_assert_eq!(reparsed.as_ref(), Ok(&draft));
            let spec = check(&draft, Path::new("/jobs"), "d1be57");
            let reparsed_spec = check(&reparsed.unwrap(), Path::new("/jobs"), "d1be57");
            prop_assert_eq!(reparsed_spec.ok(), spec.as_ref().ok().cloned());
            match spec {
                Ok(spec) => {
                    let recipe = Recipe::from_spec(&spec).unwrap();
                    let TrainSpec {
                        global_batch_size,
                        logical_shards,
                        ..
                    } = recipe.train;
                    let samples = recipe.train.samples_per_shard() * logical_shards;
                    prop_assert_eq!(samples, global_batch_size);
                    prop_assert!(spec.workers.min <= spec.workers.max);
                    prop_assert!(spec.workers.max <= logical_shards);
                    Vec::new()
                }
                Err(error) => error.lines().to_vec(),
            }
        }
        Err(error) => error.lines().to_vec(),
    };
    for line in lines {
        prop_assert!(
            line.starts_with("job.toml:") || line.starts_with("--set "),
            "{}",
            line
        );
        prop_assert!(!line.chars().any(char::is_control), "{:?}", line);
    }
    Ok(())
}

/// Generates fragments that make a mutated file more likely to remain valid TOML and reach
/// validation.
fn fragment() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<String>(),
        "[ -~\n]{0,6}",
        any::<i64>().prop_map(|n| n.to_string()),
        any::<f64>().prop_map(|n| format!("{n:?}")),
        proptest::sample::select(vec![
            "0", "-1", "[", "]", "\"", "=", "\n", ".", "{", "}", "nan", "true", "16777216"
        ])
        .prop_map(str::to_owned),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]

    #[test]
    fn arbitrary_text_never_panics(text in any::<String>()) {
        check_parsing(&text, &[])?;
    }

    #[test]
    fn mutated_job_file_never_panics(
        edits in proptest::collection::vec((any::<proptest::sample::Index>(), 0..12usize, fragment()), 1..4),
    ) {
        let mut chars: Vec<char> = JOB.chars().collect();
        for (index, num_removed, fragment) in edits {
            let start = index.index(chars.len().max(1)).min(chars.len());
            let end = (start + num_removed).min(chars.len());
            chars.splice(start..end, fragment.chars());
        }
        check_parsing(&chars.into_iter().collect::<String>(), &[])?;
    }

    #[test]
    fn any_override_round_trips_through_the_canonical_text(
        values in proptest::collection::vec((any::<proptest::sample::Index>(), fragment()), 0..4),
    ) {
        let overrides = values.iter().map(|(key, fragment)| Override::parse(&format!("{}={fragment}", key.get(&schema().paths()))));
        let overrides = overrides.collect::<Result<Vec<_>, _>>().unwrap();
        check_parsing(JOB, &overrides)?;
    }

    #[test]
    fn arbitrary_override_never_panics(text in any::<String>()) {
        if let Ok(setting) = Override::parse(&text) {
            check_parsing(JOB, &[setting])?;
        }
    }
}
