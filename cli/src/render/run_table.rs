//! Runs as a table: what each reached, and the settings in which they differ.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::places::Settings;
use crate::render::output::plain;
use crate::render::{plot, show};

/// The most settings that get a column, and the most characters of a value.
const MAX_COLUMNS: usize = 4;
const MAX_VALUE: usize = 20;

/// A run in a list.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Listed {
    pub(crate) job: String,
    /// `local` or `cluster`.
    pub(crate) place: &'static str,
    pub(crate) state: String,
    pub(crate) reason: String,
    pub(crate) step: u64,
    /// As the event `finished` has them.
    pub(crate) metrics: BTreeMap<String, f64>,
    pub(crate) settings: Settings,
}

impl Listed {
    /// Of the parameters that commands use.
    fn metric(&self, name: &str) -> Option<f64> {
        let value = self
            .metrics
            .get(&format!("best_{name}"))
            .or(self.metrics.get(name));
        value.copied().filter(|value| value.is_finite())
    }

    /// Completed runs come first, the best one of them at the top.
    pub(crate) fn rank(&self, other: &Self, is_by_accuracy: bool) -> Ordering {
        let key = |run: &Self| {
            (
                run.state == "completed",
                run.metric("accuracy").filter(|_| is_by_accuracy),
                run.metric("loss").map(|loss| -loss),
            )
        };
        key(other)
            .partial_cmp(&key(self))
            .unwrap_or(Ordering::Equal)
    }
}

/// The keys in which runs differ, of which anything is known.
pub(crate) fn differing<'a>(settings: impl Iterator<Item = &'a Settings>) -> BTreeSet<&'a str> {
    let known: Vec<&Settings> = settings.filter(|one| !one.is_empty()).collect();
    let mut keys: BTreeSet<&str> = known
        .iter()
        .flat_map(|one| one.keys())
        .map(String::as_str)
        .collect();
    keys.retain(|key| known.iter().any(|one| one.get(*key) != known[0].get(*key)));
    keys
}

/// The value of a setting, as short as a cell has to be.
pub(crate) fn cell(settings: &Settings, key: &str) -> String {
    let value = plain(settings.get(key).map_or("", String::as_str));
    match value.chars().count() > MAX_VALUE {
        // Readings begin alike.
        true if key == "data.reading" => format!("#{:08x}", crc32c::crc32c(value.as_bytes())),
        true => value
            .chars()
            .take(MAX_VALUE - 3)
            .chain("...".chars())
            .collect(),
        false => value,
    }
}

pub(crate) fn table(runs: &[Listed]) -> String {
    let mut keys: Vec<&str> = differing(runs.iter().map(|run| &run.settings))
        .into_iter()
        .collect();
    // What people chose comes before what was found in their files, and what all have before what some have.
    keys.sort_by_cached_key(|key| {
        (
            key.starts_with("data."),
            runs.iter()
                .filter(|run| !run.settings.contains_key(*key))
                .count(),
        )
    });
    let others = keys.split_off(keys.len().min(MAX_COLUMNS));
    let is_mixed = runs.iter().any(|run| run.place != runs[0].place);
    let row = |run: &Listed| {
        let own = [
            if is_mixed {
                format!("{} ({})", run.job, run.place)
            } else {
                run.job.clone()
            },
            run.state.clone(),
            run.step.to_string(),
            run.metrics
                .get("best_step")
                .map(f64::to_string)
                .unwrap_or_default(),
            run.metric("loss").map(plot::number).unwrap_or_default(),
            run.metric("accuracy")
                .map(|share| format!("{:.2} %", 100.0 * share))
                .unwrap_or_default(),
        ];
        own.into_iter()
            .chain(keys.iter().map(|key| cell(&run.settings, key)))
            .collect()
    };
    let head = [
        &["JOB", "STATE", "STEPS", "BEST", "LOSS", "ACCURACY"],
        &keys[..],
    ]
    .concat();
    let text = show::table(&head, &runs.iter().map(row).collect::<Vec<_>>());
    match others.len() {
        0 => text,
        number => format!(
            "{text}\nsettings that differ beside these: {number}; `muster compare A B` has them"
        ),
    }
}
