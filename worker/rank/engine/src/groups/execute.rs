//! Carries out a rank's part in an action.

use std::time::Duration;

use muster_cluster::state::FileRef;
use muster_cluster::tree::{self, IndexRange};
use muster_proto::v1;
use muster_trainer::checkpoint::FileKind;
use muster_trainer::group::{Command, Contact, ExpectedReduction};

use super::action::{Action, Failure, Occasion, Source, Transfer};
use super::copies::Copies;
use super::pacing::Urgency;
use super::rank::{GroupRank, World};
use super::status::{CopySet, LaunchId, Membership, ProgramState, Summary};
use super::survey::{Group, Phase, Survey, results};
use crate::control::{ActivityKind, Control};
use crate::error::{RankError, rank_error};
use crate::machine::{Cause, RankMachine};
use crate::process::task::{CheckpointWrite, Contents, Purpose};
use crate::process::{Process, Task, wait_for};

/// The time after which a rank whose program is busy takes part in the next round anyway.
pub(super) const ROUND_TIMEOUT: Duration = Duration::from_millis(250);

impl<P: Process> GroupRank<P> {
    /// Carries out the part of an action that no rank may miss, above all the commands that run the
    /// user's code. The next world does that for a rank that has missed it, and so has no `survey`.
    pub(super) fn begin_action(&mut self, action: &Action, survey: Option<&Survey<'_>>) {
        let (groups, activity) = match action {
            Action::Compute { shards, .. } => {
                self.member.set_first_group(shards[0].0);
                let expected = survey.and_then(|survey| self.expect_reduction(shards, survey));
                return self.send_share(shards, |shards| Command::Compute { shards, expected });
            }
            Action::Recompute(shards) => {
                return self.send_share(shards, |shards| Command::Recompute { shards });
            }
            Action::Update {
                groups,
                step,
                has_mixed_orders,
            } => {
                self.num_mixed_updates += u64::from(*has_mixed_orders);
                self.step = self.step.max(step + 1);
                self.publish_holdings();
                if let Some(survey) = survey {
                    self.schedule_checkpoint(survey);
                }
                let stop = survey.is_some_and(|survey| ends_at(survey, self.step));
                let is_expected =
                    self.machine(|machine| machine.expects_checkpoint(self.step, stop));
                self.member.program.set_precedes_checkpoint(is_expected);
                (groups, ActivityKind::Updating)
            }
            Action::Evaluate(groups) | Action::Evaluated(groups, _) => {
                (groups, ActivityKind::Evaluating)
            }
            Action::Finish(groups, summary) => {
                self.summary = Some(summary.clone());
                (groups, ActivityKind::Idle)
            }
            Action::Load(_, source) => return self.member.copies.drop_after(*source),
            _ => return,
        };
        self.member.set_first_group(groups[0]);
        self.member.send_in(groups, |index| match action {
            &Action::Update {
                has_mixed_orders, ..
            } => Command::Update { has_mixed_orders },
            Action::Evaluate(_) => Command::Evaluate {
                index: index as u32,
                count: groups.len() as u32,
            },
            Action::Evaluated(_, results) => Command::Evaluated {
                results: results.clone(),
            },
            _ => Command::Finish,
        });
        self.begin(match self.member.state {
            ProgramState::Busy => activity,
            _ => ActivityKind::Idle,
        });
    }

    /// Sends the program a command with its group's shards, if it has any.
    fn send_share(
        &mut self,
        shares: &[(LaunchId, Vec<u32>)],
        command: impl FnOnce(Vec<u32>) -> Command,
    ) {
        let mut shares = shares.iter();
        if let Some((_, shards)) = shares.find(|(id, _)| self.member.idle_in(*id).is_some()) {
            self.begin(ActivityKind::Computing(shards[0]));
            self.member.send(&command(shards.clone()));
        }
    }

    /// Returns the reduction that follows once the active groups have computed their `shares`.
    fn expect_reduction(
        &self,
        shares: &[(LaunchId, Vec<u32>)],
        survey: &Survey<'_>,
    ) -> Option<ExpectedReduction> {
        let active = survey.in_phase(Phase::Active);
        let mut groups = active.iter();
        let own = groups.find_map(|group| self.member.idle_in(group.launch))?;
        let nodes = |group: &&Group<'_>| {
            let share = shares.iter().filter(|(launch, _)| *launch == group.launch);
            let new = share.flat_map(|(_, shards)| shards);
            cover(self.num_shards, group.first().shards.iter().chain(new))
        };
        let generation = self.machine(|machine| machine.plan().generation);
        (active.len() > 1).then(|| ExpectedReduction {
            generation,
            column: column_name(generation, active.len(), own.position),
            holdings: active.iter().map(nodes).collect(),
        })
    }

    /// Carries out the rest of an action. If that is interrupted, a later round decides on it again.
    pub(super) async fn execute(
        &mut self,
        world: &mut World<P::Links>,
        survey: &Survey<'_>,
        action: &Action,
    ) -> Result<(), RankError> {
        match action {
            Action::WaitForCopies
            | Action::Recompute(_)
            | Action::Update { .. }
            | Action::Evaluate(_)
            | Action::Evaluated(..)
            | Action::Finish(..) => {}
            // The code before and after a user's loop may take arbitrarily long.
            Action::Idle => self.begin(ActivityKind::Idle),
            Action::Kill(ranks) if ranks.contains(&world.rank) => self.member.kill()?,
            Action::Kill(_) => {}
            Action::Launch(groups) => self.launch(world, survey, groups)?,
            Action::Begin(launch) => self.begin_run(*launch).await?,
            Action::Load(groups, source) => {
                let active = survey.in_phase(Phase::Active);
                let first = active.first().map_or(groups[0], |group| group.launch);
                self.member.set_first_group(first);
                self.load_copies(groups, *source).await?;
            }
            Action::Save {
                group,
                set,
                in_background,
            } => self.member.save(*group, *set, *in_background)?,
            Action::Copy(transfers) => {
                self.transfer(world, transfers, Urgency::TrainingWaits)
                    .await?;
            }
            Action::WaitForPrograms(transfers)
            | Action::Compute {
                shadows: Some(transfers),
                ..
            } => {
                self.transfer(world, transfers, Urgency::BesideTraining)
                    .await?;
            }
            Action::Compute { shadows: None, .. } => self.member.copies = Copies::default(),
            Action::Hash(groups) => self.member.send_in(groups, |_| Command::Hash),
            Action::Reduce => self.reduce(world, &survey.in_phase(Phase::Active)),
            Action::Discard(groups) => self.member.send_in(groups, |_| Command::Discard),
            Action::End(groups) => self.member.send_in(groups, |_| Command::End),
            Action::Checkpoint {
                state,
                writers,
                summary,
                occasion,
            } => {
                self.checkpoint(world, *state, writers, summary, *occasion)
                    .await?;
            }
            Action::Done(summary) => self.report_done(summary)?,
            Action::Pause(reason) => {
                let cause = Cause {
                    reason: reason.clone(),
                    paused: true,
                    ..Cause::default()
                };
                return Err(self.close(world, cause));
            }
            Action::Record(notice, text) => {
                return Err(self.close_with_notice(world, *notice, text));
            }
            Action::AcceptOrder(groups, order) => self
                .member
                .send_in(groups, |_| Command::AcceptOrder { order: *order }),
            Action::FallBack => {
                self.machine(|machine| {
                    machine.set_group_holdings(None, v1::GroupHoldings::default());
                });
                let cause = Cause {
                    reason: "no replica group or copy in host memory has the training state"
                        .to_owned(),
                    ..Cause::default()
                };
                return Err(self.close(world, cause));
            }
            Action::Fail(failure) => return self.fail(world, failure).await,
        }
        Ok(())
    }

    fn launch(
        &mut self,
        world: &World<P::Links>,
        survey: &Survey<'_>,
        groups: &[usize],
    ) -> Result<(), RankError> {
        let own = survey.group_of(world.rank);
        let Some(group) = own.filter(|group| groups.contains(&group.index)) else {
            return Ok(());
        };
        let membership = Membership {
            launch: LaunchId {
                round: self.round,
                group: group.index,
            },
            position: (world.rank - group.ranks.start) as u32,
            group_size: group.size(),
        };
        let contacts: Vec<Contact> = group
            .members
            .iter()
            .map(|member| member.contact.clone())
            .collect();
        let is_down = |group: &Group<'_>| matches!(group.phase, Phase::Absent | Phase::Broken);
        let is_first = groups[0] == group.index && survey.groups.iter().all(is_down);
        self.member.launch(membership, &contacts, is_first)
    }

    /// Starts from the initial values, or offers the checkpoint's files one at a time. With an
    /// unchanged layout, the program needs only the first.
    async fn begin_run(&mut self, launch: LaunchId) -> Result<(), RankError> {
        let Some(own) = self.member.idle_in(launch) else {
            return Ok(());
        };
        self.member.set_first_group(launch);
        let Some(source) = self.source.clone() else {
            self.member.send(&Command::Begin);
            return Ok(());
        };
        let mut files: Vec<FileRef> = source.files.iter().cloned().map(FileRef::from).collect();
        let num_files = files.len();
        files.rotate_left(own.position as usize * num_files / own.group_size as usize);
        for (index, file) in files.iter().enumerate() {
            let bytes = self.process.read(&source, file).await?;
            let mut buffer = self
                .member
                .program
                .new_buffer()
                .map_err(|error| rank_error(&error))?;
            buffer
                .write(0, &bytes)
                .map_err(|error| rank_error(&error))?;
            drop(bytes);
            let load = Command::Load {
                state: self.member.loading.insert(buffer).path(),
                mean: None,
                is_checkpoint: true,
                is_first: index == 0,
                is_last: index + 1 == num_files,
            };
            if !self.needs_more_after(&load).await? {
                break;
            }
        }
        Ok(())
    }

    async fn load_copies(&mut self, groups: &[LaunchId], source: Source) -> Result<(), RankError> {
        let Some(own) = groups
            .iter()
            .find_map(|launch| self.member.idle_in(*launch))
        else {
            return Ok(());
        };
        let positions = source.positions(own.position, own.group_size);
        for position in positions.clone() {
            let path = |set| self.member.copies.path(set, position);
            let load = Command::Load {
                state: path(source.state).expect("the rank has listed this copy"),
                mean: path(source.state.mean()).filter(|_| source.has_mean),
                is_checkpoint: false,
                is_first: position == positions.start,
                is_last: position + 1 == positions.end,
            };
            if !self.needs_more_after(&load).await? {
                break;
            }
        }
        Ok(())
    }

    /// Has the program load a file, and returns whether it still lacks a part of its state.
    async fn needs_more_after(&mut self, load: &Command) -> Result<bool, RankError> {
        self.member.send(load);
        while self.member.state == ProgramState::Busy {
            self.poll_program(ROUND_TIMEOUT).await?;
        }
        Ok(matches!(self.member.state, ProgramState::Idle(_)) && self.member.step.is_none())
    }

    async fn transfer(
        &mut self,
        world: &mut World<P::Links>,
        transfers: &[Transfer],
        urgency: Urgency,
    ) -> Result<(), RankError> {
        let process = &self.process;
        let generation = world.generation;
        let on_error =
            |error| process.update(|control| control.on_collective_error(generation, &error));
        let copies = &mut self.member.copies;
        let program = &mut *self.member.program;
        copies
            .exchange(
                (transfers, urgency),
                world.rank,
                &mut world.links,
                program,
                || process.now(),
                on_error,
            )
            .await
    }

    fn reduce(&mut self, world: &mut World<P::Links>, active: &[&Group<'_>]) {
        // The shadow copies of this step's state are complete.
        self.member.copies.drop_before(active[0].state().step);
        let mut groups = active.iter().zip(0..);
        let own =
            groups.find_map(|(group, index)| Some((self.member.idle_in(group.launch)?, index)));
        let Some((own, index)) = own else {
            return;
        };
        let nodes = |group: &&Group<'_>| cover(self.num_shards, group.first().shards.iter());
        let reduce = Command::Reduce {
            generation: world.generation,
            column: column_name(world.generation, active.len(), own.position),
            store: active[0].members[own.position as usize]
                .contact
                .store
                .clone(),
            index,
            holdings: active.iter().map(nodes).collect(),
            results: results(active),
        };
        self.member.send(&reduce);
        self.member.reduce_deadline = Some(self.process.now() + world.collective_timeout);
        world.has_reduced = true;
    }

    /// Decides whether a timed checkpoint follows the step that has just been committed.
    fn schedule_checkpoint(&self, survey: &Survey<'_>) {
        let may_postpone = self.checkpoint_period.is_some() || self.process.uploads_checkpoints();
        let is_writing = survey.any(|status| status.checkpoints.is_writing);
        let timers = survey
            .statuses
            .iter()
            .filter_map(|status| status.checkpoints.due_in_ms);
        let now = self.process.now();
        self.machine(|machine| {
            machine.set_uploading(is_writing && may_postpone);
            if let Some(ms) = timers.min() {
                machine.snapshots().set_checkpoint_timer(now, ms);
            }
        });
    }

    /// Starts writing this rank's files concurrently with the following steps.
    async fn checkpoint(
        &self,
        world: &mut World<P::Links>,
        state: CopySet,
        writers: &[usize],
        summary: &Summary,
        occasion: Occasion,
    ) -> Result<(), RankError> {
        let mut files = Vec::new();
        for (position, _) in (0..)
            .zip(writers)
            .filter(|(_, writer)| **writer == world.rank)
        {
            files.push((
                FileKind::Position(position),
                self.member.copies.read(state, position)?,
            ));
        }
        if !files.is_empty() {
            self.begin(ActivityKind::Checkpointing);
            wait_for(&self.process, Control::begin_writing).await?;
            let mut part =
                summary.checkpoint_part(self.checkpoint_folder.clone(), state.group_size);
            part.is_before_exit = occasion == Occasion::Failing;
            self.process.start(Task::Write(CheckpointWrite {
                contents: Contents::Encoded { part, files },
                purpose: match occasion {
                    Occasion::Ending => Purpose::Final,
                    Occasion::Periodic | Occasion::Failing => Purpose::Periodic,
                },
            }))?;
        }
        self.machine(RankMachine::on_snapshot_taken);
        if occasion != Occasion::Periodic {
            world.last_checkpoint = Some((state.step, self.process.now()));
        }
        Ok(())
    }

    fn report_done(&mut self, summary: &Summary) -> Result<(), RankError> {
        if !matches!(self.member.state, ProgramState::Finished { .. }) {
            self.member.kill()?;
        }
        let mut done = summary.final_report();
        done.peak_memory_bytes = self.process.peak_memory_bytes();
        self.machine(|machine| {
            done.metrics = machine.metrics().clone();
            // Step 0 needs no checkpoint. For any other, this rank waits for its own notice, on which
            // rank 0 writes the manifest's file.
            machine.on_committed(0);
            machine.on_done(done);
        });
        Ok(())
    }

    async fn fail(&mut self, world: &World<P::Links>, failure: &Failure) -> Result<(), RankError> {
        self.member.kill()?;
        if failure.rank != world.rank {
            return wait_for(&self.process, |control| control.poll_closed()).await;
        }
        Err(RankError::Program {
            message: failure.message.clone(),
            exit_code: failure.exit_code,
            was_killed: false,
        })
    }
}

/// Returns the nodes of the reduction tree whose sums a group forms from `shards`.
fn cover<'a>(num_shards: u32, shards: impl Iterator<Item = &'a u32>) -> Vec<(u32, u32)> {
    let leaves = shards.map(|shard| IndexRange::new(*shard, shard + 1));
    let leaves: Vec<_> = leaves.collect();
    let nodes = tree::cover(num_shards, &tree::union(&leaves)).into_iter();
    nodes.map(|node| (node.start, node.end)).collect()
}

/// Names the members at one position of all groups. Within one world, groups only join.
fn column_name(generation: u64, num_groups: usize, position: u32) -> String {
    format!("muster/{generation}/{num_groups}/{position}")
}

/// Whether training is known to end or be suspended once `step` steps are applied.
fn ends_at(survey: &Survey<'_>, step: u64) -> bool {
    let is_last = survey.any(|status| match &status.program {
        ProgramState::Idle(program) => {
            let update = program.update.as_ref();
            update.is_some_and(|update| update.total_steps == step)
        }
        _ => false,
    });
    is_last || survey.is_stopping()
}
