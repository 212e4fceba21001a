//! Applies what a program reports before its first step: the settings that it has chosen (ADR 59),
//! or that it is of another kind than was guessed (ADR 73).

use super::{CommandResult, Effect, Refusal};
use crate::ids::{Generation, JobName};
use crate::job::{JobKind, ProgramSettings, source};
use crate::segment_assignment;
use crate::state::{ClusterState, Eviction, Job, Phase};
use crate::tree;

impl Job {
    /// Whether the job's world starts a `muster.Run` program from nothing, so that no state depends
    /// on its number of shards or its seed. A rewind or a fork keeps those of its origin.
    #[must_use]
    pub fn is_configurable(&self) -> bool {
        let spec = &self.spec;
        let is_run = spec.kind() == JobKind::Run;
        let has_new_ranks = self.world.as_ref().is_some_and(|it| it.recovery.is_none());
        // A fresh start keeps the records of branches, but not their seed.
        let is_fresh = self.previous_checkpoints.is_some()
            || spec.table().source_value(source::SEED).is_none();
        let is_branch = !self.branches.is_empty() && !is_fresh;
        is_run && has_new_ranks && self.manifests.is_empty() && !is_branch
    }

    /// Whether the job's kind is a guess, and no state would be lost by changing it.
    #[must_use]
    pub fn can_correct_kind(&self) -> bool {
        self.spec.has_guessed_kind() && (self.spec.is_script() || self.is_configurable())
    }
}

impl ClusterState {
    pub(super) fn correct_kind(
        &mut self,
        name: JobName,
        generation: Generation,
        reason: String,
    ) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(&name)?;
        let is_current = job.generation == generation && job.phase == Phase::Running;
        if !is_current || !job.can_correct_kind() {
            return Err(Refusal::Stale {
                command: "a program's kind",
                actual: generation,
                current: job.generation,
                job: name,
            });
        }
        job.spec = job.spec.clone().with_corrected_kind();
        job.requeue(stamp_ms);
        // As after a suspension, the job keeps its place in the queue.
        job.queue.eviction = Some(Eviction {
            requeues: true,
            reason,
        });
        Ok(Effect::Suspended { job: name })
    }

    pub(super) fn configure_program(
        &mut self,
        name: &JobName,
        generation: Generation,
        settings: ProgramSettings,
    ) -> CommandResult {
        let wall_ms = self.wall_clock.to_wall_ms(self.stamp_ms);
        let job = self.job_mut(name)?;
        let is_valid = job.generation == generation && job.is_configurable();
        let Some(mut world) = job.world.clone().filter(|_| is_valid) else {
            return Err(Refusal::Stale {
                job: name.clone(),
                command: "a program's settings",
                actual: generation,
                current: job.generation,
            });
        };
        let spec = job.spec.clone().with_program_shards(settings.num_shards);
        job.spec = spec.with_program_seed(&settings.seed.to_string());

        // The ledger's hash covers this text, so it must never change.
        let num_shards = job.spec.num_shards;
        let mut reason = format!("the program uses shards={num_shards}");
        if settings.seed != 0 {
            reason += &format!(", seed={}", settings.seed);
        }
        let num_started = world.ranks.len();
        world.ranks.truncate(num_shards as usize);
        if world.ranks.len() < num_started {
            reason += &format!(
                "; using only {num_shards} of the {num_started} ranks, because each needs a shard"
            );
        }

        let num_ranks = u32::try_from(world.ranks.len()).unwrap_or(u32::MAX);
        let ranges = tree::split_evenly(num_shards, num_ranks).unwrap_or_default();
        for (rank, shards) in world.ranks.iter_mut().zip(ranges) {
            rank.shards = shards;
        }
        let workers = &job.spec.workers;
        world.segments =
            segment_assignment::initial(workers.redundancy, workers.partition, world.ranks.len());
        world.generation = generation.next();
        job.generation = world.generation;
        // These were started with the previous settings.
        job.standbys.clear();
        let class = job.ledger.last().and_then(|entry| entry.class.clone());
        job.enter_world(world, class, reason, wall_ms);
        Ok(Effect::WorldStarted { job: name.clone() })
    }
}
