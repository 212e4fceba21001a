//! Loss spikes, and the decision to skip a step's update. Built-in models call
//! [`SkipPolicy::check`] themselves, and a program sends its rank a [`Query`].

mod detector;
pub mod squares;

use std::ops::RangeInclusive;

use muster_cluster::job::{Resolved, Table, TableError, keys};
use serde::{Deserialize, Serialize};

pub use detector::{Outlier, ShardValues, Spike, SpikeHistory};

/// The updates that a job leaves out, apart from non-finite ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SkipPolicy {
    pub skips_spikes: bool,
    steps: Vec<RangeInclusive<u64>>,
}

/// The result of checking a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdict {
    /// The step's spike, if it has one.
    pub spike: Option<Spike>,
    /// The reason for skipping the update, if the job's [`SkipPolicy`] does.
    pub skipped: Option<String>,
}

/// The training state that skipping adds to a built-in model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkipState {
    /// The number of updates that the policy has skipped, which the optimizer does not count.
    pub num_skipped: u64,
    pub history: SpikeHistory,
}

/// A program's arguments for [`SkipPolicy::check`].
#[derive(Debug, PartialEq, Deserialize)]
pub struct Query {
    step: u64,
    history: Option<SpikeHistory>,
    shards: Vec<ShardValues>,
}

impl SkipPolicy {
    /// Reads a job's policy.
    ///
    /// # Errors
    /// Returns an error if the table has a value that this build does not support.
    pub fn from_table(table: &Table) -> Result<Self, TableError> {
        let skips_spikes = match table.get(keys::train::ON_SPIKE) {
            None | Some("report") => false,
            Some("skip") => true,
            Some(_) => {
                return Err(table.unknown(keys::train::ON_SPIKE, "a value supported by this build"));
            }
        };
        let steps =
            ranges(table).map_err(|_| table.unknown(keys::train::SKIP_STEPS, "ranges of steps"))?;
        Ok(Self {
            skips_spikes,
            steps,
        })
    }

    /// Checks a step, counted from 1, and adds it to `history`. `shards` is empty if the gradient
    /// is not finite.
    pub fn check(&self, step: u64, history: &mut SpikeHistory, shards: &[ShardValues]) -> Verdict {
        if self.steps.iter().any(|range| range.contains(&step)) {
            return Verdict {
                spike: None,
                skipped: Some(format!("it is in {}", keys::train::SKIP_STEPS)),
            };
        }
        let spike = history.observe(step, shards);
        let is_skipped = self.skips_spikes && spike.as_ref().is_some_and(|spike| !spike.is_lasting);
        Verdict {
            spike,
            skipped: is_skipped.then(|| "it has a spike".to_owned()),
        }
    }

    /// Returns a program's next history, and the verdict on its step.
    #[must_use]
    pub fn answer(&self, query: &Query) -> (SpikeHistory, Verdict) {
        let mut history = query.history.unwrap_or_default();
        let verdict = self.check(query.step, &mut history, &query.shards);
        (history, verdict)
    }
}

/// Rejects an invalid `train.skip_steps`.
pub fn validate(resolved: &mut Resolved<'_>) {
    if let Err(message) = ranges(&resolved.table) {
        resolved.refuse(keys::train::SKIP_STEPS, format!("skip_steps: {message}"));
    }
}

/// Parses one step, or `A..B` with both ends included.
///
/// # Errors
/// Returns a message for the user if the text is neither.
pub fn parse_range(text: &str) -> Result<RangeInclusive<u64>, String> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    match (first.trim().parse::<u64>(), last.trim().parse::<u64>()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(format!(
            "{text:?} is not a range of steps; write the first and the last step, counted from 1, \
             such as 120..130"
        )),
    }
}

fn ranges(table: &Table) -> Result<Vec<RangeInclusive<u64>>, String> {
    if table.get(keys::train::SKIP_STEPS).is_none() {
        return Ok(Vec::new());
    }
    let texts = table
        .strings(keys::train::SKIP_STEPS)
        .map_err(|error| error.to_string())?;
    texts.iter().map(|text| parse_range(text)).collect()
}

#[cfg(test)]
mod tests;
