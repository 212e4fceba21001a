//! The training settings of a starter job file: the general defaults, replaced by the family's own.

use std::fmt::Write as _;

use muster_job::keys;

use crate::commands::train::data::toml_value;

/// The general defaults, as `(key, value, comment)`.
const GENERAL: [(&str, &str, &str); 8] = [
    (
        keys::data::HOLDOUT.path(),
        "0.2",
        "The fraction of the samples reserved for validation.",
    ),
    (
        keys::train::GLOBAL_BATCH_SIZE.path(),
        "32",
        "Each step's batch is split into shards. Their number is the maximum number of ranks.",
    ),
    (keys::train::LOGICAL_SHARDS.path(), "4", ""),
    (
        keys::built_in::EPOCHS.path(),
        "200",
        "Validation runs once per epoch, and the best parameters are kept.\n\
         Early stopping: training ends after `patience` evaluations in a row without improvement.",
    ),
    (keys::train::BEST.path(), "loss", ""),
    (keys::train::PATIENCE.path(), "10", ""),
    (keys::optimizer::KIND.path(), "adamw", ""),
    (keys::optimizer::LEARNING_RATE.path(), "0.001", ""),
];

/// The settings, as `(key, value, comment)`.
pub(super) struct Training(Vec<(&'static str, &'static str, &'static str)>);

impl Training {
    /// Combines the general defaults with a family's.
    pub(super) fn new(family_defaults: &[(&'static str, &'static str)]) -> Self {
        let mut settings = GENERAL.to_vec();
        let is_stop = |key: &str| {
            keys::built_in::STOP_KEYS
                .iter()
                .any(|stop| stop.path == key)
        };
        if family_defaults.iter().any(|(key, _)| is_stop(key)) {
            settings.retain(|(key, ..)| !is_stop(key) && *key != keys::train::PATIENCE.path());
        }
        for &(key, value) in family_defaults {
            let comment = if is_stop(key) {
                "The length of training. The parameters with the `best` metric are kept."
            } else {
                ""
            };
            match settings.iter_mut().find(|(other, ..)| *other == key) {
                Some(setting) => setting.1 = value,
                None => settings.push((key, value, comment)),
            }
        }
        Self(settings)
    }

    /// Adapts the settings to a table of `num_rows` rows with embedded columns. Every step updates
    /// the whole of each embedding, so an epoch should have few steps.
    pub(super) fn adapt_to_embeddings(&mut self, num_rows: u64) {
        let batch_size = match num_rows {
            ..10_000 => "128",
            10_000..100_000 => "512",
            100_000.. => "2048",
        };
        for (key, value, _) in &mut self.0 {
            if *key == keys::train::GLOBAL_BATCH_SIZE.path() {
                *value = batch_size;
            } else if *key == keys::optimizer::LEARNING_RATE.path() {
                *value = "0.003";
            }
        }
    }

    /// Returns the lines for one section, without its header.
    pub(super) fn lines(&self, section: &str) -> String {
        let mut text = String::new();
        for (key, value, comment) in &self.0 {
            if let Some((_, name)) = key.split_once('.').filter(|(other, _)| *other == section) {
                for line in comment.lines() {
                    let _ = writeln!(text, "# {line}");
                }
                let _ = writeln!(text, "{name} = {}", toml_value(value));
            }
        }
        text
    }

    /// Returns the sections that follow `[data]`.
    pub(super) fn sections(&self) -> String {
        let sections = ["train", "optimizer", "schedule"].map(|name| match self.lines(name) {
            lines if lines.is_empty() => lines,
            lines => format!("\n[{name}]\n{lines}"),
        });
        sections.concat()
    }
}
