//! A rank's main loop in one world. It runs and times the steps, evaluations and checkpoints that
//! the state machine requests.

mod agreement;
pub(crate) mod arrangement;
mod assignment;
mod audit;
mod boundary;
mod contributions;
mod partitioned;
mod profiling;
mod resident;
mod segments;
mod sharded_program;
mod timings;
mod transfers;
mod update;

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::tree;
use muster_collective::Error;
use muster_proto::v1;
use muster_trainer::resident::Holdings;
use muster_trainer::shard_pass;

use crate::applied_step::{AppliedStep, StepContext};
use crate::control::{ActivityKind, Control, Received, RendezvousEvent};
use crate::error::{RankError, fatal, rank_error};
use crate::feed::Feed;
use crate::machine::{LeaveOutcome, NextAction, RankMachine};
use crate::metadata::StepMetadata;
use crate::partial_sums::ReducedVector;
use crate::process::{
    Connector as _, LifecyclePoint, Links as _, Process, StepSum, Task, wait_for,
};
use crate::segments::SegmentPlan;
use crate::suspects;
use crate::training_loop::{TimeSpent, TrainingLoop};
use arrangement::ParallelPlan;
use assignment::WorldPlan;
pub(crate) use timings::StepTimes;

/// The time that a leaving rank waits for other ranks to announce that they are leaving too. When a
/// whole cluster shuts down, its machines are signalled one after another.
const LEAVE_DELAY: Duration = Duration::from_secs(1);

impl<P: Process> TrainingLoop<P> {
    /// Runs a world until its work is finished or it is closed.
    pub(crate) async fn run(&mut self, assignment: &v1::Assignment) -> Result<(), RankError> {
        let mut world = self.plan_world(assignment)?;
        self.step_started_at = self.process.now();
        self.time_spent = TimeSpent::default();
        let connector = self.process.connector(assignment, &*self.trainer)?;
        let revoker = self.with_group_abort(connector.revoker(), assignment.generation);
        if !self
            .process
            .update(|control| control.enter(world.plan, revoker))
        {
            return Err(RankError::Closed);
        }
        self.process.reach(LifecyclePoint::Enter).await;
        if let Some(suspect) = &assignment.suspect {
            suspects::report(&self.process, &*self.trainer, suspect);
        }
        self.process.feed(Feed::on_new_world);
        self.trainer
            .on_world_joined(world.plan.rank, world.plan.size);
        let outcome = self.run_rendezvous(assignment, connector, &world).await;
        if let Err(error) = &outcome {
            self.save_before_failing(error).await;
            if let Some(Ok((links, _))) = self.process.update(Control::abandon_rendezvous) {
                links.close_in_background();
            }
        }
        let (mut links, received) = outcome?;
        let result = self.run_steps(&mut links, received, &mut world).await;
        self.begin(ActivityKind::Idle);
        if let Err(error) = &result {
            // Keep the links open while saving, so that the peers wait instead of starting a
            // recovery.
            self.save_before_failing(error).await;
            self.announce_exit(error);
        }
        // The next world must not wait for the disconnect message to reach every peer.
        links.close_in_background();
        self.release_if_tight(world.parallel_plan.as_ref());
        result
    }

    /// Notifies the coordinator if this process is about to exit because the user's program died.
    /// Without the notice, the next world would wait until the operating system has freed the
    /// process's memory.
    fn announce_exit(&self, error: &RankError) {
        if let RankError::Fault(reason) = error
            && self.trainer.can_end_early()
        {
            let reason = reason.clone();
            let report = v1::rank_report::Report::Exiting(v1::Exiting { reason });
            self.process
                .update(|control| control.report_best_effort(report));
        }
    }

    /// Runs the rendezvous, and concurrently computes this rank's contributions.
    async fn run_rendezvous(
        &mut self,
        assignment: &v1::Assignment,
        connector: P::Connector,
        world: &WorldPlan,
    ) -> Result<(P::Links, Option<Received>), RankError> {
        let rendezvous = self.rendezvous(assignment, connector)?;
        let lacks_parameters = world.segments.as_ref();
        let lacks_parameters = lacks_parameters.is_some_and(SegmentPlan::needs_initial_gather)
            || self.settings.is_partitioned;
        // A user's program cannot evaluate or finish once it has begun the next step.
        let is_step_next = !self.trainer.can_end_early()
            || self.trainer.requested_end().is_none()
                && !self.trainer.is_evaluation_requested()
                && self.machine(|machine| machine.next()) == NextAction::Step;
        let may_compute = !rendezvous.needs_transfer() && !lacks_parameters && is_step_next;
        self.process
            .update(|control| control.begin_rendezvous(assignment.generation));
        self.process.start(Task::Rendezvous(rendezvous))?;
        if may_compute {
            // Start early: the other ranks are connecting, and some will wait for these
            // contributions.
            let assigned = world.first_step_shards.get(world.plan.rank as usize);
            self.contribute(assigned.map_or(&[], Vec::as_slice), None)
                .await?;
        }
        self.begin(ActivityKind::Connecting);
        loop {
            match self.process.wait(Control::next_rendezvous_event).await {
                RendezvousEvent::StateRequest(range) => self.provide_state(range)?,
                RendezvousEvent::Finished(outcome) => return outcome,
            }
        }
    }

    async fn run_steps(
        &mut self,
        links: &mut P::Links,
        received: Option<Received>,
        world: &mut WorldPlan,
    ) -> Result<(), RankError> {
        match self.is_sharded_program() {
            true => self.recover_sharded_program(links, received, world).await?,
            false => self.receive(received, world).await?,
        }
        let start_step = self.trainer.step().0;
        if start_step != world.plan.first_step {
            return Err(RankError::Failed(format!(
                "this world starts at step {}, but the rank is at step {start_step}",
                world.plan.first_step
            )));
        }
        // Discard the sums of a step that no rank applied; they will be recomputed.
        self.sums = None;
        if let Some(plan) = &world.segments {
            let actions = plan.begin(&self.local_segments());
            self.run_actions(links, actions).await?;
        }
        world.parallel_plan = self.arrange(links, world).await?;
        self.agree_on_requests(links, world).await?;
        // Only the first step shows whether a rank is still uploading for an earlier world.
        self.machine(|machine| machine.set_uploading(self.process.uploads_checkpoints()));
        loop {
            let next = self.process.update(|control| {
                control.check()?;
                Ok(control.machine().next())
            });
            match next? {
                NextAction::Step => {
                    let is_outdated = |parallel_plan: &ParallelPlan| {
                        parallel_plan.is_temporary && self.trainer.step().0 > start_step
                    };
                    if world.parallel_plan.as_ref().is_some_and(is_outdated) {
                        world.parallel_plan = self.arrange(links, world).await?;
                    }
                    self.connect_group(links, world, false).await?;
                    self.step(links, world).await?;
                    self.agree_on_requests(links, world).await?;
                }
                NextAction::Evaluate => {
                    self.evaluate(links, world).await?;
                    self.agree_on_requests(links, world).await?;
                }
                NextAction::Checkpoint { is_last } => {
                    self.checkpoint(links, world, is_last).await?;
                }
                NextAction::SkipCheckpoint => {
                    tracing::warn!(
                        step = self.trainer.step().0,
                        "skipped a checkpoint: too many are waiting for the coordinator to \
                         commit them"
                    );
                    self.machine(RankMachine::on_checkpoint_skipped);
                }
                NextAction::End { .. } if self.machine(|machine| machine.is_suspended()) => {
                    return wait_for(&self.process, |control| control.poll_closed()).await;
                }
                NextAction::End { stopped } => {
                    if self.is_sharded_program() {
                        self.consolidate(links, world).await?;
                    }
                    // The code after a user's training loop may run arbitrarily long, so it must
                    // not be reported as a stall.
                    self.begin(ActivityKind::Idle);
                    self.trainer
                        .finish(stopped)
                        .map_err(|error| rank_error(&error))?;
                    return self.finish_job(links, world, stopped).await;
                }
            }
        }
    }

    async fn step(&mut self, links: &mut P::Links, world: &mut WorldPlan) -> Result<(), RankError> {
        if world.plan.rank == 0 {
            wait_for(&self.process, |control| control.poll_record_capacity()).await?;
        }
        let step = self.trainer.step();
        let (assigned, rank) = (world.shards_by_rank(step.0), world.plan.rank);
        self.free_memory(world.parallel_plan.as_ref()).await?;
        let start = self.process.now();
        match &world.parallel_plan {
            Some(parallel_plan) => self.sum_partitioned(links, parallel_plan).await?,
            None => {
                self.contribute(&assigned[rank as usize], Some((links, world)))
                    .await?;
            }
        }
        let audit = self.plan_audit(world);
        let mut hashes = [None; 2];
        if let Some(audit) = audit {
            hashes[0] = self.audit_hash.filter(|_| audit.contributor == rank);
            if audit.auditor == rank {
                hashes[1] = Some(self.recompute_hash(audit.shard)?);
            }
        }
        let contributed = match self.settings.is_partitioned {
            // The rest of the time was spent communicating.
            true => start + self.time_spent.contributing,
            false => self.process.now(),
        };
        self.begin(ActivityKind::Reducing);
        self.process.reach(LifecyclePoint::Reduce).await;
        if !self.agree_on_shards(links).await? {
            return Ok(());
        }
        let is_resident = self.trainer.resident().is_some();
        if is_resident {
            self.reduce_in_programs(links, world)?;
        }
        let timings = self.rank_timings();
        let tickets = self.process.feed(|feed| feed.tickets());
        let (mut metadata, leave_requested_at) = self.process.update(|control| {
            let metadata = StepMetadata {
                stop: control.is_stopped(),
                pause: control.pause_reason(),
                num_leaving: u32::from(control.leave_requested_at().is_some()),
                is_uploading: control.is_writing() && self.process.uploads_checkpoints(),
                acked: control.machine().last_acked(),
                rank_timings: vec![timings],
                audit: hashes,
                tickets,
                shards: Vec::new(),
            };
            (metadata, control.leave_requested_at())
        });
        metadata.shards.clone_from(&self.metadata);
        if leave_requested_at.is_some() {
            self.leave_announced_step.get_or_insert(step.0);
        }
        let (vector, all_metadata) = if self.settings.is_partitioned || is_resident {
            // No rank applies the step until all have confirmed that they have their gradient sums.
            let all_metadata = links.all_gather(metadata.encode()).await;
            let all_metadata =
                all_metadata.map_err(|error| self.on_collective_error(world, &error))?;
            (ReducedVector::Host(Arc::default()), all_metadata)
        } else {
            let reduced = links.reduce(self.step_sum(world, metadata.encode())).await;
            reduced.map_err(|error| self.on_collective_error(world, &error))?
        };
        self.process.reach(LifecyclePoint::Reduced).await;
        let mut all_metadata = StepMetadata::merge(&all_metadata).map_err(|error| fatal(&error))?;
        if self.settings.is_partitioned {
            shard_pass::merge_metadata(&mut all_metadata.shards);
        }
        self.time_spent.straggler = links.straggler();
        if let Some(audit) = audit {
            self.check_audit(audit, all_metadata.audit, links, world)
                .await?;
        }
        let times = StepTimes {
            contributed,
            reduced: self.process.now(),
            rank_timings: all_metadata.rank_timings,
        };
        let last_step = AppliedStep {
            step: step.0,
            vector,
            metadata: all_metadata.shards,
            context: StepContext {
                generation: world.plan.generation,
                acked: all_metadata.acked,
                evaluation: self.evaluation.take(),
            },
        };
        let leave_outcome = LeaveOutcome::decide(
            world.plan.size,
            all_metadata.num_leaving,
            self.spec.workers.min,
            self.settings.is_optimizer_sharded,
        );
        self.machine(|machine| {
            machine.on_acked_by_all(all_metadata.acked);
            machine.set_uploading(all_metadata.is_uploading);
            machine.set_leave_outcome(leave_outcome);
        });
        self.apply(last_step, all_metadata.stop, all_metadata.pause, &times)
            .await?;
        // The state is valid for this step even if the world is closing.
        self.copy_parts(&all_metadata.tickets).await?;
        let is_delay_over = |since: Duration| self.process.now() > since + LEAVE_DELAY;
        let has_announced = self
            .leave_announced_step
            .is_some_and(|announced| announced < step.0);
        if leave_outcome == LeaveOutcome::Continues
            && has_announced
            && leave_requested_at.is_some_and(is_delay_over)
        {
            match self.process.exit().await {}
        }
        if self.is_sharded_program() {
            self.finish_update(links, world, false).await?;
        }
        match &world.segments {
            Some(plan) => {
                if step.0 == world.plan.first_step && plan.needs_barrier_after_first_step() {
                    self.all_gather_words(links, &[]).await?;
                }
                let actions = plan.after_step(&self.local_segments());
                self.run_actions(links, actions).await
            }
            None => Ok(()),
        }
    }

    /// Builds the input to the next step's all-reduce.
    fn step_sum(&self, world: &WorldPlan, metadata: Vec<u8>) -> StepSum<'_> {
        StepSum {
            step: self.trainer.step(),
            num_shards: self.spec.num_shards,
            holdings: self.holdings(world),
            partial_sums: &self.partial_sums,
            in_place_gradient: self.in_place_gradient.clone(),
            pool: &self.pool,
            metadata,
            trainer: &*self.trainer,
        }
    }

    /// Returns the partial sums that each rank contributes to the next step.
    fn holdings(&self, world: &WorldPlan) -> Holdings {
        let assigned = world.shards_by_rank(self.trainer.step().0).iter();
        assigned
            .map(|ranges| tree::cover(self.spec.num_shards, ranges))
            .collect()
    }

    /// Whether the ranks run a user's program whose optimizer state is sharded.
    pub(crate) fn is_sharded_program(&self) -> bool {
        self.settings.is_optimizer_sharded && self.spec.has_resident_state()
    }

    /// Updates or queries the state machine.
    pub(crate) fn machine<T>(&self, change: impl FnOnce(&mut RankMachine) -> T) -> T {
        self.process.update(|control| change(control.machine()))
    }

    fn begin(&self, kind: ActivityKind) {
        let (step, now) = (self.trainer.step().0, self.process.now());
        self.process
            .update(|control| control.begin(kind, step, now));
    }

    fn on_collective_error(&self, world: &WorldPlan, error: &Error) -> RankError {
        let generation = world.plan.generation;
        self.process
            .update(|control| control.on_collective_error(generation, error))
    }
}
