//! The `[checkpoint]` section of a job file: where and how often the job saves its state.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;

use super::keys;
use super::resolve::Resolved;
use super::spec::MAX_STEPS;
use super::table::TableError;
use super::values::parse;
use crate::ids::Step;
use crate::quantity::parse_duration_ms;

/// The limit on the checkpoints of `keep_every`. All manifests of a job must fit into a log entry.
const MAX_PERIODIC: usize = 100;

/// The checkpoint policy of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointSpec {
    /// The absolute path of the folder that contains one subfolder per job. `None` selects the
    /// default inside the state folder.
    pub folder: Option<PathBuf>,
    /// The interval, if the job sets one. A checkpoint is also always written at the end.
    pub every: Option<CheckpointInterval>,
    /// The number of most recent checkpoints to keep.
    pub keep: u32,
    /// The number of steps between the checkpoints that are kept in addition; 0 keeps none.
    pub keep_every: Option<u64>,
}

/// The interval between periodic checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointInterval {
    /// A checkpoint is due at each multiple of this number of steps.
    Steps(u64),
    /// A checkpoint is due after this much training time.
    Milliseconds(u64),
}

impl CheckpointSpec {
    /// Returns the interval that applies.
    #[must_use]
    pub fn interval(&self) -> CheckpointInterval {
        self.every.unwrap_or(CheckpointInterval::DEFAULT)
    }

    /// Returns the interval of `keep_every`, or `u64::MAX` if there is none.
    #[must_use]
    pub fn keep_interval(&self) -> u64 {
        self.keep_every
            .filter(|steps| *steps > 0)
            .unwrap_or(u64::MAX)
    }

    /// Selects the checkpoints to keep among these ascending steps. A checkpoint may be postponed,
    /// so the periodic one is the first at or after each multiple of the interval.
    pub(crate) fn kept_steps(&self, steps: &[Step]) -> BTreeSet<Step> {
        let interval = self.keep_interval();
        let periods = steps.chunk_by(|a, b| a.0 / interval == b.0 / interval);
        let periodic = periods
            .map(|period| period[0])
            .filter(|it| it.0 >= interval);
        let recent = steps.iter().copied().rev().take(self.keep as usize);
        recent.chain(periodic.rev().take(MAX_PERIODIC)).collect()
    }

    /// Reads the section, and records an error for an invalid interval.
    pub(super) fn read(resolved: &mut Resolved<'_>) -> Result<Self, TableError> {
        let every = parse(
            resolved,
            keys::checkpoint::EVERY,
            CheckpointInterval::from_str,
        );
        let steps = resolved.table.optional(keys::checkpoint::EVERY_STEPS)?;
        if every.is_some() && steps.is_some() {
            let message = "every and every_steps both set the checkpoint interval; keep one";
            resolved.refuse(keys::checkpoint::EVERY, message);
        }
        Ok(Self {
            folder: resolved.table.optional(keys::checkpoint::FOLDER)?,
            every: every.or(steps.map(CheckpointInterval::Steps)),
            keep: resolved.table.value(keys::checkpoint::KEEP)?,
            keep_every: resolved.table.optional(keys::checkpoint::KEEP_EVERY)?,
        })
    }
}

impl CheckpointInterval {
    const DEFAULT: Self = Self::Milliseconds(5 * 60_000);
    /// The default number of steps before version 0.4.0.
    pub const LEGACY_STEPS: u64 = 100;
}

impl FromStr for CheckpointInterval {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text.parse(), parse_duration_ms(text)) {
            (Ok(steps @ 1..=MAX_STEPS), _) => Ok(Self::Steps(steps)),
            (_, Ok(ms @ 1..)) => Ok(Self::Milliseconds(ms)),
            _ => Err("expected a positive number of steps or duration, such as 500 or \"10m\""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_a_positive_number_of_steps_or_duration() {
        assert_eq!("500".parse(), Ok(CheckpointInterval::Steps(500)));
        assert_eq!(
            "1m30s".parse(),
            Ok(CheckpointInterval::Milliseconds(90_000))
        );
        for text in ["", "0", "0s", "-1", "1.5", "often", "1000000000001"] {
            assert!(CheckpointInterval::from_str(text).is_err(), "{text}");
        }
    }
}
