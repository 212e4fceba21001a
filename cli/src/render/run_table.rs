//! Formats runs as a table of their results and the settings that differ between them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::job::arguments;
use muster_cluster::job::keys;
use muster_inference::Score;
use muster_proto::JobState;
use muster_runs::settings::Settings;
use serde::Serialize;

use crate::render::output::escape_control_chars;
use crate::render::{plot, show};

/// The maximum number of setting columns, and the maximum length of a value.
const MAX_COLUMNS: usize = 4;
const MAX_VALUE_LEN: usize = 20;

/// The metrics that get a column if any run has them, and their titles.
const RESULT_COLUMNS: [(&str, &str); 6] = [
    ("best_step", "BEST STEP"),
    ("loss", "VALIDATION LOSS"),
    ("accuracy", "ACCURACY"),
    ("rmse", "RMSE"),
    ("mae", "MAE"),
    ("r2", "R2"),
];

/// One row of the table.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct RunSummary {
    pub(crate) job: String,
    /// `local` or `cluster`.
    #[serde(rename = "place")]
    pub(crate) location: &'static str,
    pub(crate) state: String,
    pub(crate) reason: String,
    pub(crate) step: u64,
    /// The metrics from the `finished` event.
    pub(crate) metrics: BTreeMap<String, f64>,
    pub(crate) settings: Settings,
}

impl RunSummary {
    /// Returns a validation metric of the run's best checkpoint, or of its final parameters if the
    /// run does not keep a best checkpoint. Commands that load a model make the same choice.
    fn metric(&self, name: &str) -> Option<f64> {
        let value = self
            .metrics
            .get(&format!("best_{name}"))
            .or(self.metrics.get(name));
        value.copied().filter(|value| value.is_finite())
    }

    fn result_cell(&self, name: &str) -> Option<String> {
        let value = self.metric(name)?;
        Some(match name {
            "best_step" => value.to_string(),
            "accuracy" => format!("{:.2} %", 100.0 * value),
            _ => plot::number(value),
        })
    }

    /// Orders completed runs first, and then by `metric` and by loss, best first.
    pub(crate) fn compare_quality(&self, other: &Self, metric: &str) -> Ordering {
        let key = |run: &Self| {
            (
                run.state == JobState::Completed,
                run.metric(metric)
                    .map(|value| Score::quality(metric, value)),
                run.metric("loss").map(|loss| -loss),
            )
        };
        key(other)
            .partial_cmp(&key(self))
            .unwrap_or(Ordering::Equal)
    }
}

/// Returns the keys that differ between runs, ignoring runs whose settings are unknown.
pub(crate) fn differing_keys<'a>(
    settings: impl Iterator<Item = &'a Settings>,
) -> BTreeSet<&'a str> {
    let nonempty: Vec<&Settings> = settings.filter(|run| !run.is_empty()).collect();
    let mut keys: BTreeSet<&str> = nonempty
        .iter()
        .flat_map(|settings| settings.keys())
        .map(String::as_str)
        .collect();
    keys.retain(|key| {
        nonempty
            .iter()
            .any(|settings| settings.get(*key) != nonempty[0].get(*key))
    });
    keys
}

/// Returns a setting's value, shortened to fit a cell.
pub(crate) fn cell(settings: &Settings, key: &str) -> String {
    let value = escape_control_chars(settings.get(key).map_or("", String::as_str));
    if value.chars().count() > MAX_VALUE_LEN {
        if key == keys::built_in::DATA_READING {
            // `data.reading` holds the detected parse settings. Its values share a long prefix, so show
            // a hash instead.
            format!("#{:08x}", crc32c::crc32c(value.as_bytes()))
        } else {
            value
                .chars()
                .take(MAX_VALUE_LEN - 3)
                .chain("...".chars())
                .collect()
        }
    } else {
        value
    }
}

/// Removes the common start of a setting's values, if different ones would get the same [`cell`].
fn trim_common_prefix(runs: &mut [RunSummary], key: &str) {
    /// The number of common characters that stay in front of the difference.
    const CONTEXT_LEN: usize = 6;

    let mut by_cell: BTreeMap<String, Vec<&mut String>> = BTreeMap::new();
    for run in runs {
        let values = by_cell.entry(cell(&run.settings, key)).or_default();
        values.extend(run.settings.get_mut(key));
    }
    for values in by_cell.into_values() {
        let (Some(first), Some(last)) = (values.iter().min(), values.iter().max()) else {
            continue;
        };
        if first == last {
            continue;
        }
        let pairs = first.chars().zip(last.chars());
        let common_len = pairs.take_while(|(left, right)| left == right).count();
        for value in values {
            let rest = value.chars().skip(common_len.saturating_sub(CONTEXT_LEN));
            *value = "...".chars().chain(rest).collect();
        }
    }
}

pub(crate) fn table(mut runs: Vec<RunSummary>) -> String {
    for run in &mut runs {
        arguments::split_command(&mut run.settings);
    }
    let keys = differing_keys(runs.iter().map(|run| &run.settings));
    let mut keys = Vec::from_iter(keys.into_iter().map(str::to_owned));
    // List a program's arguments first, and `data.*` keys last, because many of those are derived.
    // Within each group, list first the keys that the most runs have.
    keys.sort_by_cached_key(|key| {
        (
            !arguments::is_argument(key),
            key.starts_with("data."),
            runs.iter()
                .filter(|run| !run.settings.contains_key(key))
                .count(),
        )
    });
    let hidden_keys = keys.split_off(keys.len().min(MAX_COLUMNS));
    for key in &keys {
        trim_common_prefix(&mut runs, key);
    }
    let is_mixed = runs.iter().any(|run| run.location != runs[0].location);
    let results: Vec<_> = RESULT_COLUMNS
        .into_iter()
        .filter(|(name, _)| runs.iter().any(|run| run.result_cell(name).is_some()))
        .collect();
    let row = |run: &RunSummary| {
        let job = if is_mixed {
            format!("{} ({})", run.job, run.location)
        } else {
            run.job.clone()
        };
        let mut cells = vec![job, run.state.clone(), run.step.to_string()];
        for (name, _) in &results {
            cells.push(run.result_cell(name).unwrap_or_default());
        }
        cells.extend(keys.iter().map(|key| cell(&run.settings, key)));
        cells
    };
    let mut header = vec!["JOB", "STATE", "STEPS"];
    header.extend(results.iter().map(|(_, title)| *title));
    header.extend(keys.iter().map(String::as_str));
    let text = show::table(&header, &runs.iter().map(row).collect::<Vec<_>>());
    match hidden_keys.len() {
        0 => text,
        number => format!("{text}\nother settings that differ: {number}; see `muster compare A B`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recorded_metrics_get_a_column() {
        let run = RunSummary {
            metrics: [("loss".to_owned(), 0.5)].into(),
            ..RunSummary::default()
        };
        assert!(table(vec![run]).starts_with("JOB  STATE  STEPS  VALIDATION LOSS\n"));
    }

    #[test]
    fn long_values_show_where_they_differ() {
        let paths = [
            "/shared/données/images/v1/train",
            "/shared/données/images/v2/train",
            "/scratch/another/long/path",
        ];
        let runs = paths.map(|path| RunSummary {
            settings: [("data.source".to_owned(), path.to_owned())].into(),
            ..RunSummary::default()
        });
        let text = table(runs.into());
        let rows = text.lines().skip(1);
        let cells: Vec<_> = rows.filter_map(|row| row.split(' ').next_back()).collect();
        assert_eq!(
            cells,
            [
                "...ages/v1/train",
                "...ages/v2/train",
                "/scratch/another/..."
            ]
        );
    }
}
