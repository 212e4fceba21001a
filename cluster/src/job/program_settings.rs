//! The settings that a program chooses in its own code, and that its job records before the first
//! step. See ADR 59.

use super::keys;
use super::spec::MAX_SHARDS;
use super::table::identity;
use super::{Affects, JobSpec, Table, source};

/// The default number of shards of a stored job that has not recorded one.
pub const DEFAULT_SHARDS: u32 = 8;

/// The value in place of a seed that makes each process use the seed of its script.
pub const SEED_OF_SCRIPT: &str = "script";

/// The settings that a program passes to `muster.Run`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgramSettings {
    /// The number of logical shards.
    pub num_shards: u32,
    /// The seed of a run that has no `seed` argument.
    pub seed: u32,
}

impl JobSpec {
    /// Whether the job's first start decides the number of shards.
    #[must_use]
    pub fn has_auto_shards(&self) -> bool {
        self.table().is(keys::train::AUTO_SHARDS, true)
    }

    /// Returns the recorded number of shards for a program that names none.
    #[must_use]
    pub fn default_shards(&self) -> Option<u32> {
        let text = self.table().source_value(source::DEFAULT_SHARDS)?;
        text.parse().ok()
    }

    /// Returns the recorded seed, which is a number or [`SEED_OF_SCRIPT`].
    #[must_use]
    pub fn program_seed(&self) -> &str {
        self.table().source_value(source::SEED).unwrap_or("0")
    }

    /// Returns the recorded settings.
    #[must_use]
    pub fn program_settings(&self) -> ProgramSettings {
        ProgramSettings {
            num_shards: self.num_shards,
            seed: self.program_seed().parse().unwrap_or_default(),
        }
    }

    /// Returns the job with a recorded seed.
    #[must_use]
    pub fn with_program_seed(self, seed: &str) -> Self {
        self.with_source_value(source::SEED, Some(seed))
    }

    /// Returns the job with the number of shards that its program has chosen, and with no more
    /// ranks than can have one. The job is unchanged if the user has set the number, or if it is
    /// invalid.
    #[must_use]
    pub fn with_program_shards(mut self, num_shards: u32) -> Self {
        if !self.has_auto_shards() || !(1..=MAX_SHARDS).contains(&num_shards) {
            return self;
        }
        self.num_shards = num_shards;
        let groups = self.groups();
        let max_ranks = groups.map_or(num_shards, |groups| groups.max_ranks(num_shards));
        self.workers.min = self.workers.min.min(max_ranks);
        self.workers.max = self.workers.max.min(max_ranks);
        self.work
            .table
            .set(keys::train::LOGICAL_SHARDS, num_shards, Affects::State);
        self.work.identity = program_identity(&self.work.table);
        self
    }

    /// Returns the job with the settings that an `earlier` submission has recorded.
    #[must_use]
    pub fn continuing(mut self, earlier: &Table) -> Self {
        for key in [
            source::SEED,
            source::MASTER_WEIGHTS,
            source::SHOWS_PROCESSES,
        ] {
            self = self.with_source_value(key, earlier.source_value(key));
        }
        match earlier.value(keys::train::LOGICAL_SHARDS) {
            Ok(num_shards) => self.with_program_shards(num_shards),
            Err(_) => self,
        }
    }
}

/// Returns the identity of a program's job.
#[must_use]
pub fn program_identity(table: &Table) -> String {
    let settings = table.settings();
    let texts = settings.iter().map(|(key, it)| (key, it.text.as_str()));
    identity(&texts.collect())
}
