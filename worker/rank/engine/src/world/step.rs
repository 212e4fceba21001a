//! One training step: compute, reduce, apply and finish. This file has the parts that all
//! [step modes](StepMode) share.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::job::keys;
use muster_trainer::log_warning;

use super::assignment::WorldPlan;
use super::mode::StepMode;
use super::timings::StepTimes;
use crate::applied_step::{AppliedStep, StepContext};
use crate::audit::AuditHashes;
use crate::control::ActivityKind;
use crate::error::{RankError, fatal};
use crate::machine::LeaveOutcome;
use crate::metadata::StepMetadata;
use crate::missing_replicas::Replicas;
use crate::partial_sums::ReducedVector;
use crate::process::{LifecyclePoint, Links as _, Process, wait_for};
use crate::training_loop::TrainingLoop;

/// The time that a leaving rank waits for other ranks to announce that they are leaving too. When a
/// whole cluster shuts down, its machines are signalled one after another.
const LEAVE_DELAY: Duration = Duration::from_secs(1);

/// The result of a step's compute phase, apart from the gradients.
pub(super) struct Computed {
    /// This rank's hashes of the audited shard, as its contributor and as its auditor.
    pub(super) audit_hashes: AuditHashes,
    /// The time from which the step counts as reducing.
    pub(super) ended_at: Duration,
}

/// The result of a step's reduce phase.
pub(super) struct Reduced {
    /// The sum of all gradients. It is empty unless the mode is replicated.
    pub(super) vector: ReducedVector,
    /// The merged metadata of all ranks.
    pub(super) metadata: StepMetadata,
}

impl<P: Process> TrainingLoop<P> {
    /// Runs the next step. Returns without applying it if a program did not compute its shards.
    pub(super) async fn step(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
    ) -> Result<(), RankError> {
        if world.plan.rank == 0 {
            wait_for(&self.process, |control| control.poll_record_capacity()).await?;
        }
        let mut computed = match world.mode {
            StepMode::Replicated => self.compute_replicated(links, world).await?,
            StepMode::Partitioned => self.compute_partitioned(links, world).await?,
            StepMode::Resident => self.compute_resident(world).await?,
        };

        self.begin(ActivityKind::Reducing);
        self.process.reach(LifecyclePoint::Reduce).await;
        let Some(reduced) = self.reduce(links, world, &mut computed).await? else {
            return Ok(());
        };
        if let Some(audit) = self.plan_audit(world) {
            self.check_audit(audit, reduced.metadata.audit, links, world)
                .await?;
        }

        self.apply_reduced(links, world, &computed, reduced).await?;
        self.note_missing_ranks(world);
        match world.mode {
            StepMode::Replicated => self.finish_replicated(links, world).await,
            StepMode::Partitioned => self.finish_partitioned(links, world).await,
            StepMode::Resident => self.finish_resident(links, world).await,
        }
    }

    /// Sums the gradients of all shards. Returns `None` if a program did not compute its shards.
    async fn reduce(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &mut Computed,
    ) -> Result<Option<Reduced>, RankError> {
        if self.overlaps_program(world) {
            return self.reduce_overlapped(links, world, computed).await;
        }
        if !self.agree_on_shards(links).await? || !self.audit_program(links, world).await? {
            return Ok(None);
        }
        let reduced = match world.mode {
            StepMode::Replicated => self.reduce_replicated(links, world, computed).await?,
            StepMode::Partitioned => self.reduce_partitioned(links, world, computed).await?,
            StepMode::Resident => self.reduce_resident(links, world, computed).await?,
        };
        self.time_spent.straggler = links.straggler();
        Ok(Some(reduced))
    }

    fn note_missing_ranks(&mut self, world: &WorldPlan) {
        if world.mode == StepMode::Partitioned {
            return;
        }
        let replicas = Replicas {
            noun: "rank",
            shards_setting: if self.spec.is_program() {
                "--shards"
            } else {
                keys::train::LOGICAL_SHARDS.path()
            },
            current: world.plan.size,
            max: self.spec.workers.max,
            num_shards: self.spec.num_shards,
        };
        let warning = self.missing_replicas.on_step(replicas, self.process.now());
        if let Some(warning) = warning.filter(|_| world.plan.rank == 0) {
            log_warning!(Speed, "{warning}");
        }
    }

    /// Returns this rank's encoded metadata for the step, which announces any request to leave.
    pub(super) fn announce_step(&mut self, computed: &Computed) -> Vec<u8> {
        let timings = self.rank_timings();
        let tickets = self.process.feed(|feed| feed.tickets());
        let now = self.process.now();
        let period = self.checkpoint_period();
        let mut metadata = self.process.update(|control| StepMetadata {
            stop: control.is_stopped(),
            pause: control.pause_reason(),
            num_leaving: u32::from(control.leave_requested_at().is_some()),
            is_uploading: control.is_writing()
                && (period.is_some() || self.process.uploads_checkpoints()),
            checkpoint_in_ms: period
                .map(|period| control.machine().snapshots().checkpoint_in_ms(now, period)),
            acked: control.machine().last_acked(),
            rank_timings: vec![timings],
            audit: computed.audit_hashes,
            tickets,
            shards: Vec::new(),
        });
        metadata.shards.clone_from(&self.metadata);
        if metadata.num_leaving > 0 {
            self.leave_announced_step
                .get_or_insert(self.trainer.step().0);
        }
        metadata.encode()
    }

    /// Exchanges only the metadata, in a mode that has already summed the gradients. No rank applies
    /// the step until all have confirmed in this way that they have their sums.
    pub(super) async fn confirm_sums(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &Computed,
    ) -> Result<Reduced, RankError> {
        let metadata = links.all_gather(self.announce_step(computed)).await;
        let metadata = metadata.map_err(|error| self.on_collective_error(world, &error))?;
        self.process.reach(LifecyclePoint::Reduced).await;
        Ok(Reduced {
            vector: ReducedVector::Host(Arc::default()),
            metadata: StepMetadata::merge(&metadata).map_err(|error| fatal(&error))?,
        })
    }

    /// Applies the step, and carries out the requests in the ranks' metadata.
    async fn apply_reduced(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &Computed,
        reduced: Reduced,
    ) -> Result<(), RankError> {
        let Reduced { vector, metadata } = reduced;
        let step = self.trainer.step().0;
        let times = StepTimes {
            contributed: computed.ended_at,
            reduced: self.process.now(),
            rank_timings: metadata.rank_timings,
        };
        let last_step = AppliedStep {
            step,
            vector,
            metadata: metadata.shards,
            context: StepContext {
                generation: world.plan.generation,
                acked: metadata.acked,
                evaluation: self.evaluation.take(),
            },
        };
        let leave_outcome = LeaveOutcome::decide(
            world.plan.size,
            metadata.num_leaving,
            self.spec.workers.min,
            self.settings.is_optimizer_sharded,
        );
        self.machine(|machine| {
            machine.on_acked_by_all(metadata.acked);
            machine.set_uploading(metadata.is_uploading);
            if let Some(ms) = metadata.checkpoint_in_ms {
                machine.snapshots().set_checkpoint_timer(times.reduced, ms);
            }
            machine.set_leave_outcome(leave_outcome);
        });
        self.apply(
            Some(links),
            world.mode,
            last_step,
            metadata.stop,
            metadata.pause,
            &times,
        )
        .await?;
        // The state is valid for this step even if the world is closing.
        self.copy_parts(&metadata.tickets).await?;
        if leave_outcome == LeaveOutcome::Continues && self.is_ready_to_leave(step) {
            match self.process.exit().await {}
        }
        Ok(())
    }

    /// Whether this rank announced before `step` that it is leaving, and has waited long enough for
    /// other ranks to do the same.
    fn is_ready_to_leave(&self, step: u64) -> bool {
        if self
            .leave_announced_step
            .is_none_or(|announced| announced >= step)
        {
            return false;
        }
        let requested_at = self.process.update(|control| control.leave_requested_at());
        requested_at.is_some_and(|since| self.process.now() > since + LEAVE_DELAY)
    }
}
