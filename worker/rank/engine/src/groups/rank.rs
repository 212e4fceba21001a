//! The state that a rank keeps from one world to the next, and the status that it derives from it.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_cluster::job::spec::CheckpointInterval;
use muster_cluster::job::{GroupSpec, JobSpec};
use muster_proto::{RankStart, v1};
use muster_trainer::checkpoint::FileKind;
use muster_trainer::group::GroupProgram;
use muster_trainer::log_warning;

use super::action::Action;
use super::member::Member;
use super::records::Recorder;
use super::status::{CheckpointStatus, Notice, ProgramState, Status, Summary};
use crate::checkpoints::COMMIT_TIMEOUT;
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::lifecycle::schedule_first_checkpoint;
use crate::machine::{Cause, JobSettings, NextAction, RankMachine};
use crate::missing_replicas::MissingReplicas;
use crate::process::Process;

pub(super) struct GroupRank<P> {
    pub(super) process: P,
    pub(super) spec: GroupSpec,
    pub(super) num_shards: u32,
    pub(super) member: Member,
    /// The number of the last round whose action this rank knows, and that action.
    pub(super) round: u64,
    pub(super) last_action: Action,
    /// The number of committed steps.
    pub(super) step: u64,
    /// As in [`Status::start_step`], with the checkpoint if there is one.
    start_step: Option<u64>,
    pub(super) source: Option<v1::Manifest>,
    pub(super) summary: Option<Summary>,
    pub(super) checkpoint_folder: String,
    pub(super) checkpoint_period: Option<Duration>,
    pub(super) recorder: Recorder,
    notices: BTreeSet<Notice>,
    pub(super) num_mixed_updates: u64,
    pub(super) missing_replicas: MissingReplicas,
    /// The job's `workers.max`.
    pub(super) max_ranks: u32,
}

/// A rank's state in one world.
pub(super) struct World<L> {
    pub(super) links: L,
    pub(super) generation: u64,
    pub(super) rank: usize,
    pub(super) collective_timeout: Duration,
    /// Whether the death of this rank's program would be news to the other ranks.
    pub(super) is_group_whole: bool,
    /// The last time at which that was so, or at which the world began.
    pub(super) last_whole: Duration,
    /// The time at which the world began.
    pub(super) started_at: Duration,
    /// Whether the program has been sent a reduction in this world.
    pub(super) has_reduced: bool,
    /// As in [`CheckpointStatus::last`], with the last time at which a rank was writing it.
    pub(super) last_checkpoint: Option<(u64, Duration)>,
    /// The groups that were last reported to the coordinator.
    pub(super) reported_groups: Option<v1::ActiveGroups>,
}

impl<P: Process> GroupRank<P> {
    pub(super) fn new(
        process: P,
        spec: &JobSpec,
        program: Box<dyn GroupProgram>,
        assignment: &v1::Assignment,
    ) -> Result<Self, RankError> {
        let groups = spec.groups();
        let groups = groups.ok_or_else(|| RankError::Failed("the job has no groups".to_owned()))?;
        assignment.source.iter().try_for_each(check_source)?;
        let (checkpoint_every, checkpoint_period) = match spec.checkpoint.interval() {
            CheckpointInterval::Steps(steps) => (steps, None),
            CheckpointInterval::Milliseconds(ms) => (u64::MAX, Some(Duration::from_millis(ms))),
        };
        // The programs decide when to evaluate and when to end.
        let settings = JobSettings {
            total_steps: u64::MAX,
            checkpoint_every,
            checkpoint_keep: spec.checkpoint.keep,
            checkpoint_keep_every: spec.checkpoint.keep_interval(),
            evaluate_every: None,
            num_files: groups.size,
            is_optimizer_sharded: false,
            is_partitioned: false,
        };
        let start_step =
            (assignment.start() == RankStart::FirstWorld).then_some(assignment.first_step);
        let rank = Self {
            process,
            spec: groups,
            num_shards: spec.num_shards,
            member: Member::new(program)?,
            round: 0,
            last_action: Action::Idle,
            step: assignment.first_step,
            start_step,
            source: assignment.source.clone(),
            summary: None,
            checkpoint_folder: assignment.checkpoint_folder.clone(),
            checkpoint_period,
            recorder: Recorder::default(),
            notices: BTreeSet::new(),
            num_mixed_updates: 0,
            missing_replicas: MissingReplicas::default(),
            max_ranks: spec.workers.max,
        };
        rank.machine(|machine| {
            machine.on_prepared(settings, start_step);
            schedule_first_checkpoint(machine, assignment);
            machine.set_group_holdings(start_step, rank.holdings());
        });
        Ok(rank)
    }

    pub(super) fn machine<T>(&self, change: impl FnOnce(&mut RankMachine) -> T) -> T {
        self.process.update(|control| change(control.machine()))
    }

    pub(super) fn begin(&self, kind: ActivityKind) {
        let now = self.process.now();
        self.process
            .update(|control| control.begin(kind, self.step, now));
    }

    pub(super) fn close(&self, world: &World<P::Links>, cause: Cause) -> RankError {
        self.machine(|machine| machine.close(world.generation, cause));
        RankError::Closed
    }

    /// Closes the world with a text for the ledger. If it is closed already, a later round decides
    /// on the notice again.
    pub(super) fn close_with_notice(
        &mut self,
        world: &World<P::Links>,
        notice: Notice,
        text: &str,
    ) -> RankError {
        let holdings = v1::GroupHoldings {
            notice: text.to_owned(),
            ..self.holdings()
        };
        let cause = Cause {
            reason: text.to_owned(),
            paused: true,
            ..Cause::default()
        };
        let was_open = self.machine(|machine| {
            let was_open = machine.is_open();
            machine.set_group_holdings(Some(self.step), holdings);
            machine.close(world.generation, cause);
            was_open
        });
        self.publish_holdings();
        if was_open {
            self.notices.insert(notice);
        }
        RankError::Closed
    }

    fn holdings(&self) -> v1::GroupHoldings {
        v1::GroupHoldings {
            is_active: self.member.step.is_some() || self.start_step == Some(self.step),
            shadows: self.member.copies.restorable(),
            notice: String::new(),
        }
    }

    /// Updates the holdings that the rank reports if its world closes.
    pub(super) fn publish_holdings(&self) {
        self.machine(|machine| machine.set_group_holdings(Some(self.step), self.holdings()));
    }

    /// Handles the program's events, waiting up to `timeout` for the first.
    ///
    /// # Errors
    /// Returns an error if the world is closed.
    pub(super) async fn poll_program(&mut self, timeout: Duration) -> Result<(), RankError> {
        let program = &mut self.member.program;
        let mut event = program.poll();
        if event.is_none() && !timeout.is_zero() {
            let wait = self
                .process
                .wait_until(self.process.now() + timeout, |control| {
                    event = program.poll();
                    (event.is_some() || control.check().is_err()).then_some(())
                });
            wait.await;
        }
        while let Some(next) = event {
            self.member
                .handle(next.map_err(|error| rank_error(&error))?)?;
            event = self.member.program.poll();
        }
        self.publish_holdings();
        self.process.update(|control| control.check())
    }

    pub(super) fn status(&self, world: &World<P::Links>) -> Status {
        let member = &self.member;
        let now = self.process.now();
        let lacks_state = matches!(member.state, ProgramState::Idle(_)) && member.step.is_none();
        let memory = lacks_state.then(|| self.process.resources().host);
        self.process.update(|control| {
            let is_writing = control.is_writing();
            let machine = control.machine();
            if machine.next() == NextAction::SkipCheckpoint {
                log_warning!(
                    Service,
                    step = self.step,
                    "skipped a checkpoint: too many are waiting for the coordinator to commit them"
                );
                machine.on_checkpoint_skipped();
            }
            let checkpoints = CheckpointStatus {
                committed: machine.snapshots().committed_step(),
                last: world.last_checkpoint.map(|(step, _)| step),
                is_due: matches!(machine.next(), NextAction::Checkpoint { .. }),
                due_in_ms: (self.checkpoint_period)
                    .map(|period| machine.snapshots().checkpoint_in_ms(now, period)),
                is_writing,
                is_commit_late: (world.last_checkpoint)
                    .is_some_and(|(_, time)| now > time + COMMIT_TIMEOUT),
            };
            Status {
                contact: member.contact.clone(),
                membership: member.membership,
                program: member.state.clone(),
                has_state: member.step.is_some(),
                copies: member.copies.list(),
                saving: member.saving(),
                changes_state_early: member.changes_state_early,
                needs_inner_loop: member.needs_inner_loop,
                num_mixed_updates: self.num_mixed_updates,
                notices: self.notices.clone(),
                step: self.step,
                start_step: self.start_step,
                memory: memory.map(|memory| (memory.pool, memory.free_bytes)),
                summary: self.summary.clone(),
                checkpoints,
                acked: machine.last_acked(),
                is_stopped: control.is_stopped(),
                is_leaving: control.is_leaving(),
                pause: control.pause_reason(),
            }
        })
    }
}

/// Rejects a checkpoint that no replica group has written.
fn check_source(source: &v1::Manifest) -> Result<(), RankError> {
    let mut kinds = source
        .files
        .iter()
        .map(|file| FileKind::from_file_name(&file.name));
    if kinds.all(|kind| matches!(kind, Some(FileKind::Position(_)))) {
        return Ok(());
    }
    Err(RankError::Failed(format!(
        "the checkpoint of step {} was written without --group-size; resume without that option, \
         or export its weights and start a new job from them",
        source.step
    )))
}
