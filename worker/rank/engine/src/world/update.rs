//! Changes a rank's state: applies a step, or the data that another rank has sent.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_trainer::log_warning;

use super::assignment::WorldPlan;
use super::mode::StepMode;
use super::program_messages;
use super::timings::StepTimes;
use crate::applied_step::AppliedStep;
use crate::control::{ActivityKind, Received};
use crate::error::{RankError, rank_error};
use crate::machine::RankMachine;
use crate::partial_sums::ReducedVector;
use crate::process::{FaultSite, LifecyclePoint, Process};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Applies the data received during the rendezvous.
    pub(super) async fn receive(
        &mut self,
        received: Option<Received>,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        match received {
            Some(Received::State {
                progress,
                parts,
                records,
            }) => {
                if !self.machine(RankMachine::begin_apply) {
                    return Err(RankError::Closed);
                }
                self.process.reach(LifecyclePoint::AdoptState).await;
                self.discard_contributions();
                self.last_step = None;
                if world.segments.is_some() {
                    // The local optimizer state belongs to a different step, so all of it is sent
                    // again.
                    self.sharded_state_mut()?.retain_segments(&BTreeSet::new());
                }
                if world.segments.is_some() && world.mode != StepMode::Resident {
                    self.model_mut()?.set_progress(progress);
                } else {
                    let loaded = match parts {
                        Some(parts) => self.trainer.load_state(progress, parts),
                        None => self.resident().load_written_state(progress),
                    };
                    loaded.map_err(|error| rank_error(&error))?;
                }
                self.process.feed(|feed| feed.reset_to(progress.step.0));
                self.machine(|machine| {
                    machine.inherit_records(records);
                    machine.on_state_received(progress.step.0);
                });
            }
            Some(Received::Reduced {
                last_step,
                mut records,
            }) => {
                records.extend(last_step.context.evaluation.clone());
                self.machine(|machine| machine.inherit_records(records));
                // A program that has the step's gradient itself has also run the evaluation before
                // it. Repeating that would restart the program.
                if world.mode != StepMode::Resident {
                    last_step.context.apply_evaluation(&mut *self.trainer)?;
                }
                let times = StepTimes::empty(self.process.now());
                self.apply(None, world.mode, last_step, false, None, &times)
                    .await?;
            }
            Some(Received::Records(records)) => {
                self.machine(|machine| machine.inherit_records(records));
            }
            None => {}
        }
        Ok(())
    }

    /// Applies the update, and keeps its inputs for ranks that are lagging. `links` is given if the
    /// other ranks apply the step at the same time.
    pub(super) async fn apply(
        &mut self,
        mut links: Option<&mut P::Links>,
        mode: StepMode,
        last_step: AppliedStep,
        stop: bool,
        pause: Option<String>,
        times: &StepTimes,
    ) -> Result<(), RankError> {
        let step = self.trainer.step().0;
        let now = self.process.now();
        // If another rank sent the step, record the generation in which it was computed.
        let generation = last_step.context.generation;
        let (mut may_apply, key) = self.process.update(|control| {
            control.begin(ActivityKind::Updating, step, now);
            (
                control.machine().begin_apply(),
                control.key_with_generation(generation),
            )
        });
        self.process.inject_fault(FaultSite::Update(&mut may_apply));
        if !may_apply {
            return Err(RankError::Closed);
        }
        self.process.reach(LifecyclePoint::Update).await;
        if last_step.step != step {
            return Err(RankError::Failed(format!(
                "cannot apply the reduced vector of step {} at step {step}",
                last_step.step
            )));
        }
        // The update overwrites the trainer's gradient memory.
        self.discard_contributions();
        let last_step = Arc::new(last_step);
        // Standby processes apply the step concurrently.
        self.feed_step(&last_step);
        if self.trainer.as_program().is_some()
            && self.machine(|machine| machine.expects_checkpoint(step + 1, stop))
        {
            self.program().announce_checkpoint();
        }
        let report = if mode == StepMode::Partitioned {
            // A lagging rank has its own sums too, so none are sent to it.
            if !times.is_measured_locally() {
                self.process.inject_fault(FaultSite::Sums(&mut self.sums));
            }
            let sums = self.sums.take().ok_or_else(|| {
                RankError::Failed(format!("the sums of step {step} are missing on this rank"))
            })?;
            self.model_mut()?.apply_sums(&sums, &last_step.metadata)
        } else if let Some(program) = self.trainer.as_program_mut() {
            let has_followers = self.process.feed(|feed| feed.has_followers());
            let mut all_gather =
                |own| program_messages::all_gather(links.as_deref_mut(), has_followers, own);
            program.apply_with_peers(
                last_step.vector.view(),
                &last_step.metadata,
                &mut all_gather,
            )
        } else {
            self.trainer
                .apply(last_step.vector.view(), &last_step.metadata)
        };
        let report = report.map_err(|error| rank_error(&error))?;
        self.process.reach(LifecyclePoint::Updated).await;
        self.replace_last_step(Some(last_step));
        let record = self.build_step_record(report, times, key);
        if times.is_measured_locally() {
            self.process.on_step_computed(&record);
        }
        self.machine(|machine| {
            machine.record(record);
            machine.finish_apply(stop, pause);
        });
        Ok(())
    }

    /// Sets the last applied step, and recycles the vector of the previous one.
    pub(super) fn replace_last_step(&mut self, last_step: Option<Arc<AppliedStep>>) {
        if let Some(previous) = std::mem::replace(&mut self.last_step, last_step)
            && let Ok(previous) = Arc::try_unwrap(previous)
            && let ReducedVector::Host(vector) = previous.vector
        {
            self.pool.recycle_shared(vector);
        }
    }

    /// Queues a step for the standby processes that replicate this rank.
    pub(crate) fn feed_step(&self, last_step: &Arc<AppliedStep>) {
        let slow_followers = self
            .process
            .feed(|feed| feed.push_step(last_step.step, last_step));
        if !slow_followers.is_empty() {
            log_warning!(
                Speed,
                step = last_step.step,
                "dropped a follower that is too slow"
            );
        }
    }
}
