//! Applies the defaults of a job's model family, and lists the defaults in effect.

use std::collections::BTreeMap;

use muster_cluster::job::key::Default as KeyDefault;
use muster_cluster::job::{JobDraft, JobSpec, Override};

use crate::objective::family;

/// The main hyperparameters. A job that leaves one unset keeps its best parameters.
const MAIN_KEYS: [&str; 4] = [
    "train.global_batch_size",
    "train.logical_shards",
    "optimizer.kind",
    "optimizer.learning_rate",
];

/// Returns the family's defaults for the keys that the job leaves unset.
pub(crate) fn for_family(draft: &JobDraft) -> Vec<Override> {
    let defaults = family(draft).map_or(&[][..], |family| family.job_defaults());
    let is_set = |key: &str| draft.value(key).is_some();
    let default = |key: &str| {
        defaults
            .iter()
            .find(|(other, _)| *other == key)
            .map(|(_, value)| *value)
    };
    // A learning rate or a decay that was tuned for one algorithm does not suit another.
    let has_other_kind = |section: &str| {
        let key = format!("{section}.kind");
        let schema = muster_models::schema().find(&key);
        let general = schema.first().and_then(|key| match key.default {
            KeyDefault::Value(text) => Some(text),
            _ => None,
        });
        let kind = default(&key).or(general).map(|kind| kind.trim_matches('"'));
        draft.text(&key).is_some_and(|chosen| Some(chosen) != kind)
    };
    let applies = |key: &str| match key.split_once('.') {
        Some(("train", "steps" | "epochs" | "patience")) => {
            !is_set("train.steps") && !is_set("train.epochs")
        }
        Some((section @ ("optimizer" | "schedule"), _)) => !has_other_kind(section),
        _ => true,
    };
    let mut settings = defaults.to_vec();
    // The schema cannot tell these defaults from a user's choices.
    if !MAIN_KEYS.into_iter().all(is_set)
        && MAIN_KEYS
            .into_iter()
            .all(|key| is_set(key) || default(key).is_some())
        && default("train.best").is_none()
    {
        settings.push(("train.best", "loss"));
    }
    settings.retain(|(key, _)| !is_set(key) && applies(key));
    (settings.into_iter())
        .map(|(key, value)| Override::inferred(key, value))
        .collect()
}

/// Lists the defaults in effect, one line per section, if the job leaves a main hyperparameter or
/// its preprocessing unset. `is_unset` returns whether the user left a key unset.
pub(crate) fn describe(spec: &JobSpec, is_unset: impl Fn(&str) -> bool) -> Option<String> {
    let settings = spec.table().settings();
    // These keys guide the inspection, so they are not among the settings that affect results.
    let hints = [
        "data.missing",
        "data.parser_version",
        "data.standardize",
        "data.window",
    ];
    let hints = hints
        .into_iter()
        .filter_map(|key| Some((key, spec.table().get(key)?)));
    let entries = settings
        .iter()
        .map(|(key, entry)| (key, entry.text.as_str()));
    let defaults: BTreeMap<&str, &str> = entries
        .chain(hints)
        .filter(|(key, _)| is_unset(key) && *key != "data.digest")
        .collect();
    let line = |section: &str| {
        let defaults = defaults.iter().filter_map(|(key, text)| {
            let name = key.strip_prefix(section)?.strip_prefix('.')?;
            Some(format!("{name} = {text}"))
        });
        let defaults = defaults.collect::<Vec<_>>().join(", ");
        (!defaults.is_empty()).then(|| format!("\n  {section:<10} {defaults}"))
    };
    let lines: String = ["model", "data", "train", "optimizer", "schedule"]
        .into_iter()
        .filter_map(line)
        .collect();
    let mut notable =
        MAIN_KEYS
            .into_iter()
            .chain(["train.epochs", "train.steps", "data.standardize"]);
    notable
        .any(|key| defaults.contains_key(key))
        .then(|| format!("using these defaults:{lines}"))
}
