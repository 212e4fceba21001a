//! Applies the defaults of a job's model family, and lists the defaults in effect.

use std::collections::BTreeMap;

use muster_cluster::job::key::Default as KeyDefault;
use muster_cluster::job::{JobDraft, JobSpec, Key, Override, TypedKey};
use muster_trainer::keys::{self, MAIN_KEYS};

use crate::objective::family;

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
    let has_other_kind = |key: Key| {
        let general = match key.default {
            KeyDefault::Value(text) => Some(text),
            _ => None,
        };
        let kind = default(key.path)
            .or(general)
            .map(|kind| kind.trim_matches('"'));
        draft
            .text(key.path)
            .is_some_and(|chosen| Some(chosen) != kind)
    };
    let [steps, epochs] = [keys::built_in::STEPS, keys::built_in::EPOCHS].map(TypedKey::path);
    let applies = |key: &str| match key.split_once('.') {
        Some(("optimizer", _)) => !has_other_kind(keys::optimizer::KIND.key),
        Some(("schedule", _)) => !has_other_kind(keys::schedule::KIND.key),
        _ if [steps, epochs, keys::train::PATIENCE.path()].contains(&key) => {
            !is_set(steps) && !is_set(epochs)
        }
        _ => true,
    };
    let mut settings = defaults.to_vec();
    // The schema cannot tell these defaults from a user's choices.
    if !MAIN_KEYS.into_iter().all(is_set)
        && MAIN_KEYS
            .into_iter()
            .all(|key| is_set(key) || default(key).is_some())
        && default(keys::train::BEST.path()).is_none()
    {
        settings.push((keys::train::BEST.path(), "loss"));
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
        keys::data::MISSING.path(),
        keys::data::PARSER_VERSION.path(),
        keys::data::STANDARDIZE.path(),
        keys::data::WINDOW.path(),
    ];
    let hints = hints
        .into_iter()
        .filter_map(|key| Some((key, spec.table().get(key)?)));
    let entries = settings
        .iter()
        .map(|(key, entry)| (key, entry.text.as_str()));
    let defaults: BTreeMap<&str, &str> = entries
        .chain(hints)
        .filter(|(key, _)| is_unset(key) && *key != keys::built_in::DATA_DIGEST)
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
    let mut notable = MAIN_KEYS.into_iter().chain([
        keys::built_in::EPOCHS.path(),
        keys::built_in::STEPS.path(),
        keys::data::STANDARDIZE.path(),
    ]);
    notable
        .any(|key| defaults.contains_key(key))
        .then(|| format!("using these defaults:{lines}"))
}
