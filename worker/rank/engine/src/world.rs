//! A rank's main loop in one world. It runs and times the steps, evaluations and checkpoints that
//! the state machine requests.

mod agreement;
pub(crate) mod arrangement;
mod assignment;
mod audit;
mod boundary;
mod capabilities;
mod contributions;
mod mode;
mod overlap;
mod parallel_plan;
mod partitioned;
mod profiling;
mod program_messages;
mod replicated;
mod resident;
mod segments;
mod sharded_program;
mod step;
mod timings;
mod transfers;
mod update;

use muster_collective::Error;
use muster_proto::v1;
use muster_trainer::log_warning;
use muster_trainer::resident::Holdings;

use crate::control::{ActivityKind, Control, Received, RendezvousEvent};
use crate::error::{RankError, rank_error};
use crate::feed::Feed;
use crate::machine::{NextAction, RankMachine};
use crate::process::{Connector as _, LifecyclePoint, Links as _, Process, Task, wait_for};
use crate::segments::SegmentPlan;
use crate::suspects;
use crate::training_loop::{TimeSpent, TrainingLoop};
use assignment::WorldPlan;
pub(crate) use mode::StepMode;
use parallel_plan::ParallelPlan;
pub(crate) use timings::StepTimes;

impl<P: Process> TrainingLoop<P> {
    /// Runs a world until its work is finished or it is closed.
    pub(crate) async fn run(&mut self, assignment: &v1::Assignment) -> Result<(), RankError> {
        let mut world = self.plan_world(assignment)?;
        self.step_started_at = self.process.now();
        self.time_spent = TimeSpent::default();
        let connector = self.process.connector(assignment, Some(&*self.trainer))?;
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
        if let Some(program) = self.trainer.as_program_mut() {
            program.on_world_joined(world.plan.rank, world.plan.size);
        }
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
            && self.trainer.as_program().is_some()
        {
            self.process
                .update(|control| control.announce_exit(reason.clone()));
        }
    }

    /// Runs the rendezvous, and concurrently computes this rank's contributions.
    async fn run_rendezvous(
        &mut self,
        assignment: &v1::Assignment,
        connector: P::Connector,
        world: &WorldPlan,
    ) -> Result<(P::Links, Option<Received>), RankError> {
        let rendezvous = self.rendezvous(assignment, connector, world.mode)?;
        let segments = world.segments.as_ref();
        let lacks_parameters = segments.is_some_and(SegmentPlan::needs_initial_gather);
        // A user's program cannot evaluate or finish once it has begun the next step.
        let is_step_next = self.trainer.as_program().is_none_or(|program| {
            program.requested_end().is_none()
                && !program.is_evaluation_requested()
                && self.machine(|machine| machine.next()) == NextAction::Step
        });
        // A program cannot be read during a shard. Its own can wait, because the joining rank will
        // need as long for its shards.
        let is_awaited = world.mode == StepMode::Resident && rendezvous.serves_state();
        let may_compute =
            !rendezvous.needs_transfer() && !lacks_parameters && is_step_next && !is_awaited;
        self.process
            .update(|control| control.begin_rendezvous(assignment.generation));
        self.process.start(Task::Rendezvous(rendezvous))?;
        if may_compute && self.trainer.step().0 < self.settings.total_steps {
            // Start early: the other ranks are connecting, and some will wait for these
            // contributions.
            let assigned = world.first_step_shards.get(world.plan.rank as usize);
            let assigned = assigned.map_or(&[][..], Vec::as_slice);
            match world.mode {
                StepMode::Replicated => self.contribute_replicated(assigned, None).await?,
                StepMode::Resident => self.contribute_resident(assigned, None).await?,
                // No rank can compute without the parameters of other ranks.
                StepMode::Partitioned => {}
            }
        }
        if is_awaited {
            self.cancel_overlap()?;
        }
        self.begin(ActivityKind::Connecting);
        loop {
            match self.process.wait(Control::next_rendezvous_event).await {
                RendezvousEvent::StateRequest(range) => self.provide_state(range).await?,
                RendezvousEvent::StatePiece(offset, values) => {
                    let written = self.resident().write_values(offset, &values);
                    written.map_err(|error| rank_error(&error))?;
                }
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
        match (world.mode, &world.segments) {
            (StepMode::Resident, Some(_)) => {
                self.recover_sharded_program(links, received, world).await?;
            }
            _ => self.receive(received, world).await?,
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
            let actions = plan.begin(&self.local_segments()?);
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
                    log_warning!(
                        Service,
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
                    if world.mode == StepMode::Resident {
                        self.consolidate(links, world).await?;
                    }
                    // The code after a user's training loop may run arbitrarily long, so it must
                    // not be reported as a stall.
                    self.begin(ActivityKind::Idle);
                    if let Some(program) = self.trainer.as_program_mut() {
                        program
                            .finish(stopped)
                            .map_err(|error| rank_error(&error))?;
                    }
                    return self.finish_job(links, world, stopped).await;
                }
            }
        }
    }

    /// Returns the partial sums that each rank contributes to the next step.
    fn holdings(&self, world: &WorldPlan) -> Holdings {
        world.holdings(self.trainer.step()).to_vec()
    }

    /// Updates or queries the state machine.
    pub(crate) fn machine<T>(&self, change: impl FnOnce(&mut RankMachine) -> T) -> T {
        self.process.update(|control| change(control.machine()))
    }

    fn begin(&self, kind: ActivityKind) {
        let step = self.trainer.step().0;
        let now = self.process.now();
        self.process
            .update(|control| control.begin(kind, step, now));
    }

    fn on_collective_error(&self, world: &WorldPlan, error: &Error) -> RankError {
        let generation = world.plan.generation;
        self.process
            .update(|control| control.on_collective_error(generation, error))
    }
}
