//! A rank's main loop in one world.

use std::time::Duration;

use muster_proto::{convert, v1};
use muster_trainer::group::ExitKind;
use muster_trainer::log_warning;
use serde::Serialize;
use serde::de::DeserializeOwned;
use v1::rank_report::Report;
use v1::step_record::Record;

use super::action::Action;
use super::decide::decide;
use super::execute::ROUND_TIMEOUT;
use super::grid::Grid;
use super::order::Orders;
use super::rank::{GroupRank, World};
use super::records;
use super::status::{ProgramState, Status};
use super::survey::{Group, Phase, Survey};
use crate::control::{ActivityKind, Revoker};
use crate::error::{RankError, fatal};
use crate::machine::{Cause, RankMachine, RankPlan, WorldStart};
use crate::missing_replicas::Replicas;
use crate::process::{Connector as _, FaultSite, LifecyclePoint, Links as _, Process, wait_for};
use crate::wire::{decode_records, encode_records};

/// The interval between rounds while no program is training.
const IDLE_INTERVAL: Duration = Duration::from_millis(40);

/// The interval between rounds while a copy is written beside a computation. A round must follow
/// soon after the last member's copy, to start the transfers.
const COPY_INTERVAL: Duration = Duration::from_millis(25);

/// The time that a failing job waits for the copy of a broken group, whose GPUs may be stuck.
const BROKEN_COPY_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which a program must leave an aborted reduction, if the job can do without its state.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

impl<P: Process> GroupRank<P> {
    /// Runs a world until the job ends or the world is closed.
    pub(super) async fn run_world(&mut self, assignment: &v1::Assignment) -> Result<(), RankError> {
        let mut world = self.connect(assignment).await?;
        let result = self.run_rounds(&mut world).await;
        self.begin(ActivityKind::Idle);
        world.links.close_in_background();
        if self.member.state == ProgramState::Absent {
            // If this rank has missed a launch, the other members have left keys in its store.
            self.member.reset()?;
        }
        result
    }

    async fn connect(&mut self, assignment: &v1::Assignment) -> Result<World<P::Links>, RankError> {
        let generation = assignment.generation;
        let start = if assignment.recovery.is_some() {
            WorldStart::Recovery {
                is_evaluated: false,
            }
        } else {
            WorldStart::Cold
        };
        let plan = RankPlan {
            generation,
            rank: assignment.rank,
            size: assignment.num_ranks(),
            first_step: assignment.first_step,
            start,
            committed: assignment.committed_step,
        };
        let connector = self.process.connector(assignment, None)?;
        let Revoker(revoke) = connector.revoker();
        let abort = self.member.program.abort_handle(generation);
        let revoker = Revoker(Box::new(move || {
            revoke();
            abort();
        }));
        self.step = self.step.max(assignment.first_step);
        self.publish_holdings();
        if !self.process.update(|control| control.enter(plan, revoker)) {
            return Err(RankError::Closed);
        }
        self.process.reach(LifecyclePoint::Enter).await;
        self.begin(ActivityKind::Connecting);
        let peers = wait_for(&self.process, |control| control.peers(generation)).await?;
        let addresses = convert::addresses(&peers).map_err(|error| fatal(&error))?;
        self.process.reach(LifecyclePoint::Rendezvous).await;
        let has_state = self.round > 0 || assignment.recovery.is_none();
        let rank = assignment.rank as usize;
        let direct_peers = Grid::new(self.spec, assignment.num_ranks() as usize).peers(rank);
        Ok(World {
            links: connector
                .connect(addresses, direct_peers, has_state)
                .await?,
            generation,
            rank,
            collective_timeout: Duration::from_millis(assignment.collective_timeout_ms),
            is_group_whole: false,
            last_whole: self.process.now(),
            started_at: self.process.now(),
            has_reduced: false,
            last_checkpoint: None,
            reported_groups: None,
        })
    }

    async fn run_rounds(&mut self, world: &mut World<P::Links>) -> Result<(), RankError> {
        self.catch_up(world).await?;
        self.leave_dead_link(world).await?;
        self.recorder.resume(self.process.now());
        let mut timeout = Duration::ZERO;
        loop {
            let was_busy = self.member.state == ProgramState::Busy;
            self.poll_program(timeout).await?;
            if was_busy && self.member.state != ProgramState::Busy {
                self.begin(ActivityKind::Reducing);
            }
            self.check_program(world)?;
            let status = self.status(world);
            let statuses: Vec<Status> = self.all_gather(world, &status).await?;
            let survey = Survey::new(&statuses, self.spec);
            self.observe(world, &survey);
            self.check_abort(world, &survey)?;
            let action = decide(&survey, self.spec, self.num_shards);
            self.prepare_for(&action).await?;
            self.round += 1;
            self.last_action = action.clone();
            self.recorder.begin(&action, self.process.now());
            self.begin_action(&action, Some(&survey));
            self.execute(world, &survey, &action).await?;
            timeout = match (&action, &self.member.state) {
                (Action::Done(_), _) => return Ok(()),
                (Action::Kill(_), _) => Duration::ZERO,
                (Action::WaitForCopies, _) if self.member.saving().is_some() => ROUND_TIMEOUT,
                (_, ProgramState::Busy) if survey.is_saving() => COPY_INTERVAL,
                (_, ProgramState::Busy) => ROUND_TIMEOUT,
                (Action::Idle, _) => IDLE_INTERVAL,
                _ => Duration::ZERO,
            };
        }
    }

    /// Repeats the previous world's last action on the ranks that missed it. Otherwise the other
    /// members of their groups would wait in a collective forever. No rank has missed two actions,
    /// because every rank takes part in each round.
    async fn catch_up(&mut self, world: &mut World<P::Links>) -> Result<(), RankError> {
        let rounds: Vec<u64> = self.all_gather(world, &self.round).await?;
        let newest = rounds.iter().copied().max().unwrap_or_default();
        let sender = rounds
            .iter()
            .position(|round| *round == newest)
            .unwrap_or_default();
        let mut action = None;
        let mut records = Vec::new();
        if world.rank == sender {
            action = Some(self.last_action.clone());
            records = self.machine(|machine| machine.unacked().cloned().collect());
        }
        let action = self.all_gather(world, &action).await?.swap_remove(sender);
        let records = self
            .all_gather_bytes(world, encode_records(&records))
            .await?;
        let (Some(action), Some(records)) = (action, decode_records(&records[sender])) else {
            return Err(RankError::Failed(format!(
                "rank {sender} sent an invalid round"
            )));
        };
        self.machine(|machine| machine.inherit_records(records));
        let mut is_behind = self.round < newest;
        self.process
            .inject_fault(FaultSite::CatchUp(&mut is_behind));
        if is_behind {
            self.begin_action(&action, None);
        }
        self.round = newest;
        self.last_action = action;
        self.process.reach(LifecyclePoint::Recovered).await;
        Ok(())
    }

    /// Stops the groups that have a member on a machine with a dead link, and closes the world so
    /// that the planner can replace that machine. Groups with the only state wait for the link.
    async fn leave_dead_link(&mut self, world: &mut World<P::Links>) -> Result<(), RankError> {
        let size = self.machine(|machine| machine.plan().size);
        let dead_link = world.links.find_dead_link(self.spec.num_members(size));
        let dead_link = dead_link.map_err(|error| {
            self.process
                .update(|control| control.on_collective_error(world.generation, &error))
        })?;
        let Some(cause) = dead_link else {
            return Ok(());
        };
        self.poll_program(Duration::ZERO).await?;
        let status = self.status(world);
        let statuses: Vec<Status> = self.all_gather(world, &status).await?;
        let survey = Survey::new(&statuses, self.spec);
        let is_affected = |group: &Group<'_>| {
            let mut ranks = cause.isolated.iter();
            ranks.any(|rank| group.ranks.contains(&(*rank as usize)))
        };
        if !survey.has_state_without(is_affected) {
            if world.rank == 0 {
                log_warning!(
                    Speed,
                    "{}; waiting, because the job needs its state",
                    cause.reason
                );
            }
            return Ok(());
        }
        if survey.group_of(world.rank).is_some_and(is_affected) {
            self.member.kill()?;
            self.publish_holdings();
        }
        if survey.is_stopping() {
            return Ok(());
        }
        // No rank may close the world before all have updated their holdings.
        self.all_gather(world, &()).await?;
        Err(self.close(world, cause))
    }

    /// Kills a program that is stuck in the reduction of an earlier world, unless that may lose the
    /// state. The other busy groups may be stuck too.
    fn check_abort(
        &mut self,
        world: &World<P::Links>,
        survey: &Survey<'_>,
    ) -> Result<(), RankError> {
        let is_stuck = self.member.reduce_deadline.is_some()
            && !world.has_reduced
            && self.process.now() > world.started_at + ABORT_TIMEOUT;
        if is_stuck && survey.has_state_without(|group| group.phase == Phase::Busy) {
            let cause = Cause {
                reason: self.kill_stuck_program()?,
                ..Cause::default()
            };
            return Err(self.close(world, cause));
        }
        Ok(())
    }

    /// Returns the reason for closing the world.
    fn kill_stuck_program(&mut self) -> Result<String, RankError> {
        self.member.kill()?;
        self.publish_holdings();
        Ok("the program did not abort its reduction, so it was killed".to_owned())
    }

    /// Closes the world if the program has died or its reduction has failed. That aborts the
    /// reductions of the other groups, and tells the coordinator why.
    fn check_program(&mut self, world: &World<P::Links>) -> Result<(), RankError> {
        let now = self.process.now();
        let is_late = self
            .member
            .reduce_deadline
            .is_some_and(|deadline| deadline <= now)
            && !self.process.is_wait_excused(world.collective_timeout)
            && !world.links.was_transferring(world.collective_timeout);
        let error = self
            .member
            .reduce_error
            .take()
            .filter(|_| world.has_reduced);
        let mut cause = Cause::default();
        cause.reason = match (&self.member.state, error) {
            (ProgramState::Exited(exit), _) if world.is_group_whole => {
                if exit.kind != ExitKind::LostPeer {
                    cause.program_exit_code = exit.code;
                }
                exit.message.clone()
            }
            (_, Some(error)) => format!("the reduction between replica groups failed: {error}"),
            _ if is_late && world.has_reduced => {
                "the reduction between replica groups timed out".to_owned()
            }
            _ if is_late && now > world.started_at + ABORT_TIMEOUT => self.kill_stuck_program()?,
            _ => return Ok(()),
        };
        Err(self.close(world, cause))
    }

    /// Adopts what the other ranks know, and reports what the programs have done.
    fn observe(&mut self, world: &mut World<P::Links>, survey: &Survey<'_>) {
        let now = self.process.now();
        self.step = survey.step;
        let own = survey.group_of(world.rank);
        world.is_group_whole = own.is_some_and(|group| group.phase != Phase::Broken);
        if world.is_group_whole {
            world.last_whole = now;
        } else if now > world.last_whole + BROKEN_COPY_TIMEOUT {
            self.member.abandon_saving();
        }
        if let Some((_, time)) = &mut world.last_checkpoint
            && survey.any(|status| status.checkpoints.is_writing)
        {
            *time = now;
        }
        if survey.any(|status| status.is_stopped) {
            // This rank's own directive may come late, and must not abandon the final checkpoint.
            self.machine(RankMachine::stop);
        }
        let acked = survey.statuses.iter().map(|status| status.acked).max();
        self.machine(|machine| machine.on_acked_by_all(acked.unwrap_or_default()));
        let active = survey.in_phase(Phase::Active);
        if let Some(first) = active.first() {
            if let Some(record) = self.recorder.step(first, now) {
                self.process.on_step_computed(&self.record(record));
                self.note_missing_groups(world, &active);
            }
            if let Some(metrics) = first.first().evaluation.as_ref().map(records::parse) {
                self.machine(|machine| machine.on_evaluated(metrics.clone()));
                let step = first.state().step;
                self.record(Record::Evaluated(v1::Evaluated { step, metrics }));
            }
        }
        if world.rank == 0 && !survey.has_phase(Phase::Busy) && self.summary.is_none() {
            self.report_groups(world, survey);
        }
    }

    fn note_missing_groups(&mut self, world: &World<P::Links>, active: &[&Group<'_>]) {
        let replicas = Replicas {
            noun: "replica group",
            shards_setting: "--shards",
            current: active.len() as u32,
            max: self.max_ranks / active[0].size(),
            num_shards: self.num_shards,
        };
        let warning = self.missing_replicas.on_step(replicas, self.process.now());
        if let Some(warning) = warning.filter(|_| world.rank == 0) {
            log_warning!(Speed, "{warning}");
        }
    }

    /// Tells the coordinator which groups train, if that has changed.
    fn report_groups(&self, world: &mut World<P::Links>, survey: &Survey<'_>) {
        let indexes = |groups: Vec<&Group<'_>>| -> Vec<u32> {
            groups.iter().map(|group| group.index as u32).collect()
        };
        let excluded = indexes(Orders::new(survey, self.spec).excluded());
        let mut groups = indexes(survey.in_phase(Phase::Active));
        groups.retain(|index| !excluded.contains(index));
        let report = v1::ActiveGroups { groups, excluded };
        if world.reported_groups.replace(report.clone()).as_ref() == Some(&report) {
            return;
        }
        if report.groups.is_empty() && !report.excluded.is_empty() {
            log_warning!(
                Accepted,
                "waiting for suitable devices, because these sum in another order than the job; \
                 restore the original topology, group size and mesh, or resume without \
                 --strict-reduction-order"
            );
        }
        self.process
            .update(|control| control.report(Report::ActiveGroups(report)));
    }

    fn record(&self, record: Record) -> v1::StepRecord {
        let time = self.process.time();
        self.process.update(|control| {
            let record = v1::StepRecord {
                key: Some(control.key().clone()),
                time,
                record: Some(record),
            };
            control.machine().record(record.clone());
            record
        })
    }

    /// Waits until the action may begin. No action of a closed world begins.
    async fn prepare_for(&self, action: &Action) -> Result<(), RankError> {
        let point = match action {
            Action::Compute { shards, .. } => {
                if self.machine(|machine| machine.plan().rank == 0) {
                    wait_for(&self.process, |control| control.poll_record_capacity()).await?;
                }
                Some(LifecyclePoint::Compute(shards[0].1[0]))
            }
            Action::Reduce => Some(LifecyclePoint::Reduce),
            Action::Update { .. } => Some(LifecyclePoint::Update),
            Action::Evaluate(_) => Some(LifecyclePoint::Evaluate(0)),
            Action::Save { .. } => Some(LifecyclePoint::Copy),
            Action::Copy(_) => Some(LifecyclePoint::Send),
            Action::Load(..) => Some(LifecyclePoint::Receive),
            Action::Checkpoint { .. } => Some(LifecyclePoint::Snapshot),
            _ => None,
        };
        if let Some(point) = point {
            self.process.reach(point).await;
        }
        self.process.update(|control| control.check())
    }

    async fn all_gather<T: Serialize + DeserializeOwned>(
        &self,
        world: &mut World<P::Links>,
        own: &T,
    ) -> Result<Vec<T>, RankError> {
        // Every rank decodes every status in each round, so the format omits the field names.
        let own = rmp_serde::to_vec(own).map_err(|error| fatal(&error))?;
        let all = self.all_gather_bytes(world, own).await?;
        let decode = |bytes: Vec<u8>| rmp_serde::from_slice(&bytes).map_err(|error| fatal(&error));
        all.into_iter().map(decode).collect()
    }

    async fn all_gather_bytes(
        &self,
        world: &mut World<P::Links>,
        own: Vec<u8>,
    ) -> Result<Vec<Vec<u8>>, RankError> {
        world.links.all_gather(own).await.map_err(|error| {
            self.process
                .update(|control| control.on_collective_error(world.generation, &error))
        })
    }
}
