//! A job whose kind was guessed from its program's source code, and the correction of a wrong guess.
//! See ADR 73.
//!
//! The job's source records the guess. A correction yields the spec that the same command would have
//! given with the right guess, once its program has chosen the number of shards.

use super::keys;
use super::program_settings::{DEFAULT_SHARDS, program_identity};
use super::source::Source;
use super::{Affects, JobKind, JobSpec};
use crate::device::DeviceSpec;

/// A key of a source that is present while the program may report that it is of the other kind.
const GUESSED_KEY: &str = "has_guessed_kind";
/// A key of a source with the kind that the program has reported, in this or an earlier submission.
const REPORTED_KEY: &str = "reported_kind";
const SCRIPT_MIN_RANKS_KEY: &str = "script_min_ranks";
const RUN_STATE_LOCATION_KEY: &str = "run_state_location";

/// The parts of a request that the spec of only one kind contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KindGuess {
    /// The number of ranks, if the user has given one number. A script needs them all, but a
    /// `muster.Run` program trains with any.
    pub script_min_ranks: Option<u32>,
    /// The requested `program.state_location`.
    pub run_state_location: Option<String>,
}

impl KindGuess {
    /// Returns the values that record the guess in a submission's source.
    #[must_use]
    pub fn to_source(&self) -> Source {
        let mut source = Source::new();
        source.insert(GUESSED_KEY.to_owned(), true.to_string());
        if let Some(num_ranks) = self.script_min_ranks {
            source.insert(SCRIPT_MIN_RANKS_KEY.to_owned(), num_ranks.to_string());
        }
        if let Some(location) = &self.run_state_location {
            source.insert(RUN_STATE_LOCATION_KEY.to_owned(), location.clone());
        }
        source
    }
}

impl JobSpec {
    /// Whether the job's program may still report that it is of the other kind.
    #[must_use]
    pub fn has_guessed_kind(&self) -> bool {
        let has_other_kind = matches!(self.kind(), JobKind::Script | JobKind::Run);
        has_other_kind && self.table().source_value(GUESSED_KEY).is_some()
    }

    /// Returns the job as the other kind, which is final until its next submission. The job is
    /// unchanged unless its kind is a guess.
    #[must_use]
    pub fn with_corrected_kind(self) -> Self {
        if !self.has_guessed_kind() {
            return self;
        }
        let corrected = self.into_other_kind();
        let name = corrected.stored_kind_name();
        corrected
            .with_source_value(REPORTED_KEY, Some(name))
            .with_source_value(GUESSED_KEY, None)
    }

    /// Returns the job with the kind that its program has reported in an `earlier` submission, if
    /// any. The same command would otherwise repeat its wrong guess, and could not resume the job.
    #[must_use]
    pub fn continuing_kind(mut self, earlier: &Source) -> Self {
        let Some(reported) = earlier.get(REPORTED_KEY) else {
            return self;
        };
        if !self.has_guessed_kind() {
            return self;
        }
        if reported != self.stored_kind_name() {
            self = self.into_other_kind();
        }
        self.with_source_value(REPORTED_KEY, Some(reported))
    }

    fn stored_kind_name(&self) -> &'static str {
        if self.is_script() { "script" } else { "run" }
    }

    /// Coordinators apply this when they replay their logs, so its results must not change.
    fn into_other_kind(mut self) -> Self {
        let threads_affect = if self.is_script() {
            self.change_to_run();
            // The number of threads affects floating-point sums.
            Affects::State
        } else {
            self.change_to_script();
            Affects::Steps
        };
        let table = &mut self.work.table;
        if let Some(threads) = table.remove(keys::program::THREADS) {
            table.set(keys::program::THREADS, threads.text, threads_affect);
        }
        self.work.identity = program_identity(table);
        self
    }

    fn change_to_run(&mut self) {
        self.restarts = None;
        self.num_shards = DEFAULT_SHARDS.max(self.workers.max);
        if self.script_min_ranks().is_some() {
            self.workers.min = 1;
        }
        let location = self.run_state_location();
        let table = &mut self.work.table;
        table.set(keys::train::AUTO_SHARDS, true, Affects::Nothing);
        table.set(keys::train::LOGICAL_SHARDS, self.num_shards, Affects::State);
        if let Some(location) = location {
            table.set(keys::program::STATE_LOCATION, location, Affects::Nothing);
        }
    }

    fn change_to_script(&mut self) {
        let restarts = self.table().value(keys::program::RESTARTS);
        self.restarts = Some(restarts.unwrap_or_default());
        self.num_shards = self.workers.max;
        if let Some(num_ranks) = self.script_min_ranks() {
            self.workers.min = num_ranks.min(self.workers.max);
        }
        for path in [
            keys::train::AUTO_SHARDS.path(),
            keys::train::LOGICAL_SHARDS.path(),
            keys::program::STATE_LOCATION.path(),
        ] {
            self.work.table.remove(path);
        }
    }

    fn script_min_ranks(&self) -> Option<u32> {
        let text = self.table().source_value(SCRIPT_MIN_RANKS_KEY)?;
        text.parse().ok().filter(|num_ranks| *num_ranks > 0)
    }

    /// Returns the stored `program.state_location` of the job as a `muster.Run` program. The key is
    /// absent if the state stays on the host.
    fn run_state_location(&self) -> Option<&'static str> {
        let may_have_several_gpus = self.workers.device != DeviceSpec::Cpu && self.workers.max > 1;
        match self.table().source_value(RUN_STATE_LOCATION_KEY) {
            _ if self.is_encrypted() => None,
            Some("host") => None,
            Some("device") => Some("device"),
            _ => may_have_several_gpus.then_some("auto"),
        }
    }
}
