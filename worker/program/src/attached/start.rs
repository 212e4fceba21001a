//! A program between its hello and its first step, when it may still choose the job's settings.

use std::path::Path;
use std::time::Duration;

use muster_cluster::job::spec::MAX_SHARDS;
use muster_cluster::job::{JobSpec, ProgramSettings};
use muster_training::{Error, log_warning};

use super::process::Process;
use super::wire::Hello;
use crate::jobs::{ProgramSpec, chooses_shards};

/// The error for an adapted program that has exited successfully before training.
const NO_TRAINER_MESSAGE: &str = "the program exited without training with a trainer \
    that --adapt supports (Transformers, TRL, Sentence Transformers or Lightning); run it without \
    --adapt, or check that the command keeps PYTHONPATH and does not run python -I, -E or -S";

/// The circumstances in which a program starts.
#[derive(Clone, Copy, Debug)]
pub struct StartOptions<'a> {
    /// The executable to run as the keeper, the process that supervises the program.
    pub binary: &'a Path,
    /// Whether the program starts as the first rank.
    pub is_rank_zero: bool,
    /// Whether the job has no state yet, so that the program may choose its settings.
    pub is_configurable: bool,
}

/// A program that has built its model, and waits at the start of its loop.
#[derive(Debug)]
pub struct StartedProgram {
    pub(super) process: Process,
    pub(super) hello: Hello,
    pub(super) is_rank_zero: bool,
}

impl StartedProgram {
    /// Starts a program and waits for its loop. Returns `None` if it exits successfully instead.
    ///
    /// # Errors
    /// Returns an error if the program fails, or if an adapted one does not train.
    pub fn start(
        spec: &JobSpec,
        program: &ProgramSpec,
        options: StartOptions<'_>,
    ) -> Result<Option<Self>, Error> {
        let mut process = Process::new(spec, program, options.binary)?;
        if options.is_configurable {
            process.launch.let_program_choose(spec);
        }
        let is_rank_zero = options.is_rank_zero;
        let hello = process.launch_and_wait_for_hello(is_rank_zero)?;
        if hello.is_none() && program.is_adapted {
            return Err(Error::Incompatible(NO_TRAINER_MESSAGE.to_owned()));
        }
        Ok(hello.map(|hello| Self {
            process,
            hello,
            is_rank_zero,
        }))
    }

    /// Returns the settings that the program chooses for the job. Returns `None` if it has to choose
    /// the number of shards, but its package is too old for that.
    #[must_use]
    pub fn settings(&self, spec: &JobSpec) -> Option<ProgramSettings> {
        let mut settings = spec.program_settings();
        settings.seed = self.hello.seed.unwrap_or(settings.seed);
        if chooses_shards(spec) {
            settings.num_shards = self.hello.num_shards?;
        }
        Some(settings)
    }

    /// Returns the timeout that the script has chosen for collectives, or zero.
    #[must_use]
    pub fn collective_timeout(&self) -> Duration {
        Duration::from_secs(self.hello.collective_timeout_s.into())
    }

    /// Makes the program and its later restarts use the settings that the job has recorded.
    pub(super) fn with_settings_of(mut self, spec: &JobSpec) -> Result<Self, Error> {
        let recorded = spec.program_settings();
        let own = self.settings(spec).unwrap_or(recorded);
        if own.num_shards > MAX_SHARDS {
            return Err(Error::Incompatible(format!(
                "the program has shards={}, but the limit is {MAX_SHARDS}",
                own.num_shards
            )));
        }
        if self.hello.has_explicit_shards && own.num_shards != recorded.num_shards {
            return Err(Error::Incompatible(format!(
                "the program has shards={}, but the job started with {1}; pass --shards {1} to \
                 continue it, or start over with --fresh",
                own.num_shards, recorded.num_shards
            )));
        }
        self.process.launch.use_settings_of(spec);
        if own.seed != recorded.seed {
            log_warning!(
                Speed,
                "this rank's script has the seed {}; starting it again to train with the first \
                 rank's seed, {}",
                own.seed,
                recorded.seed
            );
            self.process.kill()?;
            self.hello = self.process.relaunch(self.is_rank_zero)?;
        }
        Ok(self)
    }
}
