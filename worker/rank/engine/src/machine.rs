//! The state machine of a rank. It tracks the rank's membership in a world and decides what to do
//! at each step boundary and which reports may be sent. It computes nothing and has no access to
//! sockets, files or models.
//!
//! A rank's holdings are the training state and the partial results that it has for the current
//! step.
//!
//! ```text
//!            enter              begin_apply
//! Waiting -----------> Open <---------------> Applying
//!    ^                  |      finish_apply      |
//!    |  enter           | close                  | finish_apply, after a deferred close
//!    +---- Closed <-----+------------------------+
//! ```
//!
//! A standby process may follow the job by applying the ranks' steps to its own copy of the state.
//! It calls [`RankMachine::begin_follow`] before each step and [`RankMachine::finish_follow`] after
//! it. A close that arrives in between is deferred until after the step, just as for a rank.
//!
//! After closing a generation, a rank applies nothing from it, even if an operation completes. The
//! holdings that it reported therefore stay valid until it enters a newer generation.

mod checkpoints;
mod closing;
mod holdings;
mod leaving;
mod plan;
mod records;
mod reports;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};

use muster_cluster::tree::IndexRange;
use muster_proto::v1;

pub use closing::Cause;
use holdings::Holdings;
pub use leaving::LeaveOutcome;
use leaving::SaveState;
pub use plan::{JobSettings, RankPlan, WorldStart};
pub use records::RecordPosition;
use records::Records;
use snapshots::Snapshots;

/// The next action of a rank at a step boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// Run one more step.
    Step,
    /// Evaluate the validation set together with the other ranks.
    Evaluate,
    /// Take a snapshot, and write this rank's files concurrently with training.
    Checkpoint {
        /// Whether this is the final checkpoint, which must not be skipped.
        is_last: bool,
    },
    /// Skip the checkpoint that is due, because too many earlier ones are waiting for the
    /// coordinator.
    SkipCheckpoint,
    /// Run no more steps.
    End {
        /// Whether the work ends before the job's last step, because of a stop or because the world
        /// is [suspended](RankMachine::is_suspended).
        stopped: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The process is not in a world. `generation` is the world that it will enter, or 0 if
    /// unknown.
    Waiting { generation: u64 },
    /// The process is on standby, and is applying a replicated step or adopting a state. `close` is
    /// the cause of a deferred close.
    Following {
        generation: u64,
        close: Option<Cause>,
    },
    /// The rank is working in its world.
    Open,
    /// The rank is applying a step. `close` is the cause of a deferred close.
    Applying { close: Option<Cause> },
    /// The rank has closed its world and is waiting for a newer one.
    Closed,
}

/// The state machine of one rank.
#[derive(Debug)]
pub struct RankMachine {
    settings: JobSettings,
    plan: RankPlan,
    phase: Phase,
    holdings: Holdings,
    is_stopping: bool,
    /// The effect of leaving ranks on the world.
    leave_outcome: LeaveOutcome,
    /// The progress of the checkpoint that a leaving process writes by itself, outside any world.
    save_state: SaveState,
    /// The step of the restored checkpoint, whose evaluation has already run.
    restored_step: Option<u64>,
    /// The step after which an unscheduled evaluation runs, as agreed by the ranks.
    requested_evaluation: Option<u64>,
    snapshots: Snapshots,
    /// The mean metrics of the last evaluation.
    metrics: BTreeMap<String, f64>,
    records: Records,
    /// Durable checkpoint files that have not been reported yet.
    parts: VecDeque<v1::CheckpointPart>,
    /// The pending report that the work is done.
    done: Option<v1::Done>,
    /// The pending report that the job has failed.
    failed: Option<v1::Failed>,
    /// Whether this rank finished its work in this world.
    is_finished: bool,
    /// The pending report that the world is closed.
    closed: Option<v1::Closed>,
}

impl RankMachine {
    /// Creates the state machine of an unprepared process. `generation` is its assigned world, or 0
    /// if it has none.
    #[must_use]
    pub fn new(generation: u64) -> Self {
        Self {
            settings: JobSettings {
                total_steps: 0,
                checkpoint_every: 1,
                checkpoint_keep: 1,
                checkpoint_keep_every: u64::MAX,
                evaluate_every: None,
                num_files: 0,
                is_optimizer_sharded: false,
                is_partitioned: false,
            },
            plan: RankPlan::default(),
            phase: Phase::Waiting { generation },
            holdings: Holdings::default(),
            is_stopping: false,
            leave_outcome: LeaveOutcome::NoneLeaving,
            save_state: SaveState::Idle,
            restored_step: None,
            requested_evaluation: None,
            snapshots: Snapshots::default(),
            metrics: BTreeMap::new(),
            records: Records::default(),
            parts: VecDeque::new(),
            done: None,
            failed: None,
            is_finished: false,
            closed: None,
        }
    }

    /// Records that the process has loaded its job. `state` is the step of the restored checkpoint,
    /// 0 for initial values, or `None` if the process has no state.
    pub fn on_prepared(&mut self, settings: JobSettings, state: Option<u64>) {
        self.settings = settings;
        if let Some(step) = state {
            self.restored_step = Some(step);
            self.snapshots.on_restored(step);
            self.holdings.reset(step);
        }
    }

    /// Repeats the evaluation at the restored checkpoint's step, since the state may not include
    /// its result.
    pub fn repeat_evaluation(&mut self) {
        self.restored_step = None;
    }

    /// Records that the restored checkpoint was committed by another cluster. That cluster may
    /// delete it, so the job writes its own checkpoint after the first step.
    pub fn mark_foreign_checkpoint(&mut self) {
        self.snapshots.mark_overdue();
    }

    pub(crate) fn snapshots(&mut self) -> &mut Snapshots {
        &mut self.snapshots
    }

    /// Records that the process has adopted another rank's state at `step`. Sharded optimizer state
    /// is not included, as it is transferred separately. If a close arrived since
    /// [`Self::begin_apply`] or [`Self::begin_follow`], it is reported with the new state.
    pub fn on_state_received(&mut self, step: u64) {
        self.holdings.reset(step);
        self.holdings.lacks_parameters = self.settings.needs_gather();
        self.resolve_deferred_close();
    }

    /// Records which segments (slices) of the optimizer state the rank holds for its current step.
    pub fn set_segments(&mut self, segments: Vec<IndexRange>) {
        self.holdings.segments = segments;
    }

    /// Records that the rank is about to free every segment not in `segments`. Returns `false` if
    /// the world is closed, in which case the rank must keep every segment that it reported.
    pub fn try_retain_segments(&mut self, segments: Vec<IndexRange>) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.holdings.segments = segments;
        }
        is_open
    }

    /// Records that the rank has all parameters of its current step.
    pub fn on_parameters_gathered(&mut self) {
        self.holdings.lacks_parameters = false;
    }

    /// Returns whether a standby may apply a replicated step or adopt a state. If so, the caller
    /// must then call [`Self::finish_follow`] or [`Self::on_state_received`]. Returns `false` once
    /// the assigned world is closed, because the holdings have been reported.
    pub fn begin_follow(&mut self) -> bool {
        let Phase::Waiting { generation } = self.phase else {
            return false;
        };
        let close = None;
        self.phase = Phase::Following { generation, close };
        true
    }

    /// Records that the standby has applied the next step.
    pub fn finish_follow(&mut self) {
        self.holdings.advance(false);
        self.resolve_deferred_close();
    }

    /// Returns the step of the state, or `None` if there is no state.
    #[must_use]
    pub fn state(&self) -> Option<u64> {
        self.holdings.step
    }

    /// Adopts the unacknowledged records that came with another rank's state. This rank sends them
    /// if all ranks that created them fail.
    pub fn inherit_records(&mut self, records: Vec<v1::StepRecord>) {
        for record in records {
            self.records.push(record);
        }
    }

    /// Records an assignment to a new world, which ends the previous one.
    pub fn on_assigned(&mut self, generation: u64) {
        if generation <= self.generation() {
            return;
        }
        let cause = || Cause {
            reason: "a newer world is starting".to_owned(),
            ..Cause::default()
        };
        match &mut self.phase {
            Phase::Applying { close } => {
                close.get_or_insert_with(cause);
            }
            Phase::Following { .. } => {
                let close = None;
                self.phase = Phase::Following { generation, close };
            }
            Phase::Open | Phase::Closed | Phase::Waiting { .. } => {
                self.closed = None;
                self.done = None;
                self.is_finished = false;
                self.phase = Phase::Waiting { generation };
            }
        }
    }

    /// Enters a world. Returns `false` if it is already closed or is not newer than the last one.
    pub fn enter(&mut self, plan: RankPlan) -> bool {
        let is_newer = match self.phase {
            Phase::Waiting { generation } => plan.generation >= generation,
            Phase::Closed => plan.generation > self.plan.generation,
            Phase::Open | Phase::Applying { .. } | Phase::Following { .. } => false,
        };
        if !is_newer {
            return false;
        }
        let was_rank_zero = self.plan.rank == 0 && self.plan.size > 0;
        if plan.rank == 0 && !was_rank_zero {
            // The previous rank 0 may have failed before sending some records.
            self.records.mark_all_unsent();
        }
        self.snapshots.enter(&plan, &self.settings);
        if let WorldStart::Recovery { is_evaluated } = plan.start {
            self.restored_step = None;
            self.holdings.is_evaluated = is_evaluated;
        }
        // A rank that was ordered to stop announces the stop again in this world, so that all ranks
        // stop after the same step.
        self.is_stopping = false;
        self.leave_outcome = LeaveOutcome::NoneLeaving;
        self.save_state = SaveState::Idle;
        self.plan = plan;
        self.phase = Phase::Open;
        self.closed = None;
        true
    }

    /// Returns the generation of the assigned, current or most recent world.
    #[must_use]
    pub fn generation(&self) -> u64 {
        match self.phase {
            Phase::Waiting { generation } | Phase::Following { generation, .. } => generation,
            _ => self.plan.generation,
        }
    }

    /// Returns the rank's plan for its current or most recent world.
    #[must_use]
    pub fn plan(&self) -> RankPlan {
        self.plan
    }

    /// Returns the segments of the optimizer state that the rank reports holding.
    #[must_use]
    pub fn segments(&self) -> &[IndexRange] {
        &self.holdings.segments
    }

    /// Whether the rank is working in a world that is not closed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Applying { .. })
    }

    /// Returns the next action at this step boundary. The result stays the same until the caller
    /// records the action as done.
    #[must_use]
    pub fn next(&self) -> NextAction {
        let step = self.step();
        let is_last = step >= self.settings.total_steps;
        let is_due = |every: u64| step > 0 && step.is_multiple_of(every.max(1));
        let wants_evaluation = is_last
            || self.requested_evaluation == Some(step)
            || (self.restored_step != Some(step)
                && self.settings.evaluate_every.is_some_and(is_due));
        if wants_evaluation && !self.holdings.is_evaluated {
            return NextAction::Evaluate;
        }
        let is_ending = self.ends_at(step);
        if self.snapshots.is_due(step, is_ending, &self.settings) {
            return if self.snapshots.is_surplus(step, &self.settings) && !is_ending {
                NextAction::SkipCheckpoint
            } else {
                NextAction::Checkpoint { is_last: is_ending }
            };
        }
        if is_ending {
            NextAction::End { stopped: !is_last }
        } else {
            NextAction::Step
        }
    }

    /// Returns the number of applied steps, or 0 if there is no state.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.holdings.step.unwrap_or_default()
    }

    /// Returns the shards of the current step that this rank has computed or is computing.
    pub fn held_shards(&self) -> &[IndexRange] {
        self.holdings.shards()
    }

    /// Starts computing a shard, which immediately counts as held. Returns `false` if the world is
    /// closed and no shard may be started.
    pub fn begin_shard(&mut self, shard: u32) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.holdings.add_shard(shard);
        }
        is_open
    }

    /// Discards this rank's gradients for the current step.
    pub fn drop_contributions(&mut self) {
        self.holdings.clear_shards();
    }

    /// Returns whether the rank may apply the step or adopt another rank's state. If so, the caller
    /// must then call [`Self::finish_apply`] or [`Self::on_state_received`].
    pub fn begin_apply(&mut self) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.phase = Phase::Applying { close: None };
        }
        is_open
    }

    /// Records that the step was applied. `stop` is true if any rank requested a stop after this
    /// step. `pause` holds the reason if any rank requested that the world close after this step.
    pub fn finish_apply(&mut self, stop: bool, pause: Option<String>) {
        self.holdings.advance(self.settings.needs_gather());
        self.is_stopping |= stop;
        if let (Phase::Applying { close }, Some(reason)) = (&mut self.phase, pause) {
            close.get_or_insert(Cause {
                reason,
                paused: true,
                ..Cause::default()
            });
        }
        self.resolve_deferred_close();
    }

    /// Records whether any rank has requested an evaluation after this step.
    pub fn set_evaluation_requested(&mut self, is_requested: bool) {
        self.requested_evaluation = is_requested.then(|| self.step());
    }

    /// Records the evaluation after this step.
    pub fn on_evaluated(&mut self, metrics: BTreeMap<String, f64>) {
        self.holdings.is_evaluated = true;
        self.metrics = metrics;
    }

    /// Records that early stopping ended training at this step. This also applies to later worlds.
    pub fn stop_early(&mut self) {
        self.settings.total_steps = self.step();
    }

    /// Returns the mean metrics of the last evaluation.
    #[must_use]
    pub fn metrics(&self) -> &BTreeMap<String, f64> {
        &self.metrics
    }

    /// Whether this world runs no more steps once `step` steps are applied.
    fn ends_at(&self, step: u64) -> bool {
        step >= self.settings.total_steps
            || self.is_stopping
            || self.leave_outcome == LeaveOutcome::Suspended
    }

    /// Adds the record of a step or an evaluation. Every rank keeps it until it is acknowledged,
    /// and rank 0 sends it.
    pub fn record(&mut self, record: v1::StepRecord) {
        self.records.push(record);
    }

    fn sends_records(&self) -> bool {
        self.is_saving() || self.failed.is_some() || self.plan.rank == 0 && self.plan.size > 0
    }

    /// Takes the records to send. Each is returned once.
    pub fn take_records(&mut self) -> Vec<v1::StepRecord> {
        // Rank 0's worker may be down. The last rank is the most likely to have another one.
        let is_last_rank = self.plan.rank + 1 == self.plan.size;
        if self.sends_records() || is_last_rank && self.records.is_overdue() {
            self.records.take_unsent()
        } else {
            Vec::new()
        }
    }

    /// Marks all unacknowledged records for resending, since they may have been lost in transit.
    pub fn resend_records(&mut self) {
        self.records.mark_all_unsent();
    }

    /// Marks all records up to this position as durable at the coordinator.
    pub fn on_acked(&mut self, position: RecordPosition) {
        self.records.remove_acked(position);
    }

    /// Records an acknowledgement that was shared with all ranks in this step. Only such
    /// acknowledgements may affect checkpoint decisions, because a checkpoint is useless if one
    /// rank skips it.
    pub fn on_acked_by_all(&mut self, position: RecordPosition) {
        self.on_acked(position);
        self.snapshots.on_records_durable(position.0);
    }

    /// Returns the position of the newest record that is known to be durable.
    #[must_use]
    pub fn last_acked(&self) -> RecordPosition {
        self.records.last_acked()
    }

    /// Returns the unacknowledged records, for a rank that adopts this rank's state.
    pub fn unacked(&self) -> impl Iterator<Item = &v1::StepRecord> {
        self.records.iter()
    }

    /// Returns the number of unacknowledged records.
    #[must_use]
    pub fn num_unacked(&self) -> usize {
        self.records.len()
    }

    /// Records that the checkpoint of `step` is committed, which covers all earlier ones.
    pub fn on_committed(&mut self, step: u64) {
        self.snapshots.on_committed(step);
    }
}

#[cfg(test)]
mod tests;
