//! The follower task, which keeps a standby process up to date by replicating the training state
//! and steps of the running ranks. It carries out the decisions of [`crate::follower`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use muster_trainer::Progress;
use v1::rank_report::Report;

use crate::applied_step::{AppliedStep, StepContext};
use crate::control::{Control, Event, ReceivedPart, StandbyMessage};
use crate::error::{RankError, fatal, rank_error};
use crate::follower::{Follower, Input, Output};
use crate::machine::RankMachine;
use crate::process::{ExpectedLengths, LifecyclePoint, Process, wait_for};
use crate::training_loop::TrainingLoop;
use crate::world::StepTimes;

/// The follower task's state machine and the data that it has received.
struct FollowerTask<'a, P: Process> {
    training: &'a mut TrainingLoop<P>,
    machine: Follower,
    addresses: BTreeMap<ProcessId, String>,
    connections: BTreeSet<ProcessId>,
    progress_by_sender: BTreeMap<ProcessId, (u64, Progress)>,
    parts: BTreeMap<ProcessId, (u64, ReceivedPart)>,
}

/// Follows the job until this process is assigned to a world. Returns `None` if the process is
/// ordered to exit.
pub(crate) async fn follow<P: Process>(
    training: &mut TrainingLoop<P>,
    process_id: ProcessId,
) -> Result<Option<v1::Assignment>, RankError> {
    let process = training.process.clone();
    let mut following = FollowerTask {
        training,
        machine: Follower::new(process_id),
        addresses: BTreeMap::new(),
        connections: BTreeSet::new(),
        progress_by_sender: BTreeMap::new(),
        parts: BTreeMap::new(),
    };
    let result = following.run_until_assigned().await;
    process.update(Control::close_mailbox);
    for peer in &following.connections {
        process.unfollow_peer(*peer);
    }
    match result {
        // The assigned world is already closed. The state has been reported to the coordinator, so
        // leave it unchanged and wait for the next world.
        Err(RankError::Closed) => wait_for(&process, |control| control.next_world().map(Ok)).await,
        result => result,
    }
}

impl<P: Process> FollowerTask<'_, P> {
    async fn run_until_assigned(&mut self) -> Result<Option<v1::Assignment>, RankError> {
        loop {
            match wait_for(&self.training.process, |control| {
                control.next_standby_message().map(Ok)
            })
            .await?
            {
                StandbyMessage::World(assignment) => return Ok(Some(assignment)),
                StandbyMessage::ExitOrdered => return Ok(None),
                StandbyMessage::Follow(follow) => self.set_peers(follow).await?,
                StandbyMessage::Event(event) => self.handle_event(event).await?,
            }
        }
    }

    async fn set_peers(&mut self, follow: v1::Follow) -> Result<(), RankError> {
        let mut register = |feeds: Vec<v1::ReplicationEndpoint>| -> BTreeSet<ProcessId> {
            // A process without a replication address cannot be followed.
            let feeds = feeds.into_iter().filter(|feed| !feed.address.is_empty());
            let feeds = feeds.map(|feed| {
                let process = ProcessId(feed.process);
                self.addresses.insert(process, feed.address);
                process
            });
            feeds.collect()
        };
        let ranks = register(follow.ranks);
        let others = register(follow.others);
        self.handle(Input::Peers { ranks, others }, None).await
    }

    async fn handle_event(&mut self, event: Event) -> Result<(), RankError> {
        let mut step = None;
        let input = match event {
            Event::Reached(process) => Input::Reached(process),
            Event::Lost(process, reason) => Input::Lost { process, reason },
            Event::Part {
                from,
                attempt,
                progress,
                bytes,
            } => {
                self.progress_by_sender.insert(from, (attempt, progress));
                self.parts.remove(&from);
                // An empty part is complete as soon as its header arrives.
                let step = progress.step.0;
                Input::Part {
                    from,
                    attempt,
                    step,
                    bytes,
                }
            }
            Event::Arrived {
                from,
                attempt,
                bytes,
            } => Input::Arrived {
                from,
                attempt,
                bytes,
            },
            Event::PartComplete {
                from,
                attempt,
                part,
            } => {
                let slices = part.values.iter();
                let bytes = slices.map(|slice| size_of_val(&slice[..]) as u64).sum();
                self.parts.insert(from, (attempt, part));
                Input::Arrived {
                    from,
                    attempt,
                    bytes,
                }
            }
            Event::Step { from, applied_step } => {
                let number = applied_step.step;
                step = Some(applied_step);
                Input::Step { from, step: number }
            }
            Event::CaughtUp { from, step } => Input::CaughtUp { from, step },
            Event::Refused { from, request } => Input::Refused { from, request },
        };
        self.handle(input, step).await
    }

    async fn handle(
        &mut self,
        input: Input,
        mut step: Option<AppliedStep>,
    ) -> Result<(), RankError> {
        let mut outputs = Vec::new();
        self.machine.handle(input, &mut outputs);
        let mut outputs = outputs.into_iter();
        while let Some(output) = outputs.next() {
            match output {
                Output::Connect(process) => self.connect(process)?,
                Output::Disconnect(process) => {
                    if self.connections.remove(&process) {
                        self.training.process.unfollow_peer(process);
                    }
                }
                Output::Request(process, request) => {
                    self.training.process.send_request(process, request);
                }
                Output::AdoptState(senders, attempt) => {
                    if !self.adopt_state(&senders, attempt).await? {
                        // Discard the remaining outputs, which assumed that the state was adopted.
                        let mut retry = Vec::new();
                        self.machine.handle(Input::PartsMismatch, &mut retry);
                        outputs = retry.into_iter();
                    }
                }
                Output::Apply => {
                    if let Some(applied_step) = step.take() {
                        self.apply(applied_step).await?;
                    }
                }
                Output::Report(following) => {
                    let report = Report::Following(following);
                    self.training
                        .process
                        .update(|control| control.report(report));
                }
            }
        }
        Ok(())
    }

    fn connect(&mut self, process: ProcessId) -> Result<(), RankError> {
        let Some(address) = self.addresses.get(&process) else {
            return Ok(());
        };
        let lengths = ExpectedLengths {
            num_elements: self.training.trainer.num_elements(),
            num_state_values: self.training.trainer.num_state_values(),
        };
        self.training
            .process
            .follow_peer(process, address, lengths)?;
        self.connections.insert(process);
        Ok(())
    }

    /// Adopts the state assembled from these senders' parts. Returns `false` if the parts do not
    /// match.
    async fn adopt_state(
        &mut self,
        senders: &[ProcessId],
        attempt: u64,
    ) -> Result<bool, RankError> {
        let mut slices = Vec::new();
        let mut reported = Vec::new();
        let mut acked = (0, false);
        let mut records = Vec::new();
        for sender in senders {
            let progress = self
                .progress_by_sender
                .get(sender)
                .filter(|(part_attempt, _)| *part_attempt == attempt);
            let part = self
                .parts
                .remove(sender)
                .filter(|(part_attempt, _)| *part_attempt == attempt);
            let (Some((_, progress)), Some((_, part))) = (progress, part) else {
                return Ok(false);
            };
            reported.push(*progress);
            slices.extend(part.values);
            // The senders' lists differ only in records that were acknowledged in the meantime.
            acked = acked.max(part.acked);
            if part.records.len() > records.len() {
                records = part.records;
            }
        }
        let Some(progress) = reported.first().copied() else {
            return Ok(false);
        };
        if reported.iter().any(|other| *other != progress) {
            return Ok(false);
        }
        self.begin_change(LifecyclePoint::AdoptState).await?;
        let training = &mut *self.training;
        training
            .trainer
            .load_state(progress, slices)
            .map_err(|error| fatal(&error))?;
        training.last_step = None;
        training.process.feed(|feed| feed.reset_to(progress.step.0));
        training.machine(|machine| {
            machine.inherit_records(records);
            machine.on_acked(acked);
            machine.on_state_received(progress.step.0);
        });
        tracing::info!(
            step = progress.step.0,
            "received the state; following the job's steps"
        );
        Ok(true)
    }

    /// Starts a change to this process's state, unless that state has already been reported to the
    /// coordinator.
    async fn begin_change(&self, point: LifecyclePoint) -> Result<(), RankError> {
        if !self.training.machine(RankMachine::begin_follow) {
            return Err(RankError::Closed);
        }
        self.training.process.reach(point).await;
        Ok(())
    }

    async fn apply(&mut self, applied_step: AppliedStep) -> Result<(), RankError> {
        self.begin_change(LifecyclePoint::Follow).await?;
        let training = &mut *self.training;
        applied_step
            .context
            .apply_evaluation(&mut *training.trainer)?;
        let report = training
            .trainer
            .apply(applied_step.vector.view(), &applied_step.metadata);
        let report = report.map_err(|error| rank_error(&error))?;
        let StepContext {
            generation,
            acked,
            evaluation,
        } = applied_step.context.clone();
        let key = training
            .process
            .update(|control| control.key_with_generation(generation));
        let times = StepTimes::empty(training.process.now());
        let record = training.build_step_record(report, &times, key);
        let applied_step = Arc::new(applied_step);
        training.feed_step(&applied_step);
        training.last_step = Some(applied_step);
        training.machine(|machine| {
            machine.inherit_records(evaluation.into_iter().chain([record]).collect());
            machine.on_acked(acked);
            machine.finish_follow();
        });
        self.training.process.reach(LifecyclePoint::Followed).await;
        Ok(())
    }
}
