//! The state machine of a rank: its world membership, its action at each step boundary, its
//! holdings for the current step, and the reports that it may send. It computes nothing and has no
//! access to sockets, files or models.
//!
//! ```text
//!            enter              begin_apply
//! Waiting -----------> Open <---------------> Applying
//!    ^                  |        applied         |
//!    |  enter           | close                  | applied, after a deferred close
//!    +---- Closed <-----+------------------------+
//! ```
//!
//! A standby process may follow the job's steps, bracketing each with [`RankMachine::begin_follow`]
//! and [`RankMachine::followed`]. A close that arrives between the two is deferred until after the
//! step, just as when a rank is applying a step.
//!
//! After closing a generation, a rank applies nothing from it, even if an operation completes. The
//! holdings that it reported therefore stay valid until it enters a newer generation.

mod closing;
mod holdings;
mod leaving;
mod plan;
mod records;
mod reports;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};

use muster_cluster::tree::Run;
use muster_proto::v1;

pub use closing::Cause;
use holdings::Holdings;
pub use leaving::Leaving;
use leaving::Saving;
pub use plan::{RankPlan, Rules};
pub use records::Place;
use records::Records;
use snapshots::Snapshots;

/// The next action of a rank at a step boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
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
    LeaveOut,
    /// Run no more steps.
    End {
        /// Whether the work ends before the job's last step, because of a stop or because the world
        /// is [suspended](RankMachine::is_suspended).
        stopped: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The process is in no world. `generation` is the world that it will enter, or 0 if unknown.
    Waiting { generation: u64 },
    /// The process is in no world, and is applying a followed step or adopting a state. `close` is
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
    rules: Rules,
    plan: RankPlan,
    phase: Phase,
    holdings: Holdings,
    stopping: bool,
    /// The effect of leaving ranks on the world.
    leaving: Leaving,
    /// The progress of saving the state alone, for a process that is leaving and is in no world.
    saving: Saving,
    /// The step of the restored checkpoint, whose evaluation has already run.
    restored: Option<u64>,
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
    has_ended: bool,
    /// The pending report that the world is closed.
    closed: Option<v1::Closed>,
}

impl RankMachine {
    /// Creates the state machine of an unprepared process. `generation` is its assigned world, or 0
    /// if it has none.
    #[must_use]
    pub fn new(generation: u64) -> Self {
        Self {
            rules: Rules {
                total_steps: 0,
                checkpoint_every: 1,
                checkpoint_keep: 1,
                evaluate_every: None,
                num_files: 0,
                is_shared: false,
                is_partitioned: false,
            },
            plan: RankPlan::default(),
            phase: Phase::Waiting { generation },
            holdings: Holdings::default(),
            stopping: false,
            leaving: Leaving::NoRank,
            saving: Saving::No,
            restored: None,
            snapshots: Snapshots::default(),
            metrics: BTreeMap::new(),
            records: Records::default(),
            parts: VecDeque::new(),
            done: None,
            failed: None,
            has_ended: false,
            closed: None,
        }
    }

    /// Records that the process has loaded its job. `state` is the step of its state: that of a
    /// committed checkpoint, 0 for initial values, or `None` if it has no state.
    pub fn prepared(&mut self, rules: Rules, state: Option<u64>) {
        self.rules = rules;
        if let Some(step) = state {
            self.restored = Some(step);
            self.snapshots.restored(step);
            self.holdings.restart(step);
        }
    }

    /// Repeats the evaluation at the restored checkpoint's step, since the state may not include
    /// its result.
    pub fn evaluates_again(&mut self) {
        self.restored = None;
    }

    /// Records that the restored checkpoint was committed by another cluster's log. That cluster
    /// may delete it, so the job writes its own checkpoint after the first step.
    pub fn has_foreign_checkpoint(&mut self) {
        self.snapshots.taken_over();
    }

    /// Records that the process has adopted another rank's state at `step`. If the optimizer state
    /// is sharded, its segments are not included. A close deferred since [`Self::begin_apply`] or
    /// [`Self::begin_follow`] is reported with the new state.
    pub fn received(&mut self, step: u64) {
        self.holdings.restart(step);
        self.holdings.partial = self.rules.is_partial();
        self.settle();
    }

    /// Records the segments of the optimizer state that the rank holds at its step.
    pub fn keeps(&mut self, segments: Vec<Run>) {
        self.holdings.kept = segments;
    }

    /// Records that the rank is about to free all other segments. Returns `false` if the world is
    /// closed, in which case the rank must keep every segment that it reported.
    pub fn releases_all_but(&mut self, segments: Vec<Run>) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.holdings.kept = segments;
        }
        is_open
    }

    /// Records that the rank has all parameters of its step.
    pub fn gathered(&mut self) {
        self.holdings.partial = false;
    }

    /// Returns whether a standby may apply a followed step or adopt a state. If so, the caller must
    /// then call [`Self::followed`] or [`Self::received`]. Returns `false` once the assigned world
    /// is closed, because the holdings have been reported.
    pub fn begin_follow(&mut self) -> bool {
        let Phase::Waiting { generation } = self.phase else {
            return false;
        };
        let close = None;
        self.phase = Phase::Following { generation, close };
        true
    }

    /// Records that the standby has applied the next step.
    pub fn followed(&mut self) {
        self.holdings.advance(false);
        self.settle();
    }

    /// Returns the step of the state, or `None` if there is no state.
    #[must_use]
    pub fn state(&self) -> Option<u64> {
        self.holdings.step
    }

    /// Adopts the records that came with another rank's state and are not known to be durable. This
    /// rank sends them if all ranks that created them fail.
    pub fn inherited(&mut self, records: Vec<v1::StepRecord>) {
        for record in records {
            self.records.push(record);
        }
    }

    /// Records an assignment to a new world, which ends the previous one.
    pub fn assigned(&mut self, generation: u64) {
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
                self.has_ended = false;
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
        let was_first = self.plan.rank == 0 && self.plan.size > 0;
        if plan.rank == 0 && !was_first {
            // The previous rank 0 may have failed before sending some records.
            self.records.send_all_again();
        }
        self.snapshots.enter(&plan, &self.rules);
        if let Some(evaluated) = plan.healed {
            self.restored = None;
            self.holdings.evaluated = evaluated;
        }
        // A rank that was ordered to stop announces it again in this world, so that all ranks stop
        // after the same step.
        self.stopping = false;
        self.leaving = Leaving::NoRank;
        self.saving = Saving::No;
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

    /// Returns the rank's plan for that world.
    #[must_use]
    pub fn plan(&self) -> RankPlan {
        self.plan
    }

    /// Returns the segments of the optimizer state that the rank reports holding.
    #[must_use]
    pub fn segments(&self) -> &[Run] {
        &self.holdings.kept
    }

    /// Whether the rank is working in a world that is not closed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Applying { .. })
    }

    /// Returns the next action at this step boundary. The result stays the same until the caller
    /// records the action as done.
    #[must_use]
    pub fn next(&self) -> Next {
        let step = self.step();
        let is_last = step >= self.rules.total_steps;
        let is_due = |every: u64| step > 0 && step.is_multiple_of(every.max(1));
        let wants_evaluation = is_last
            || (self.restored != Some(step) && self.rules.evaluate_every.is_some_and(is_due));
        if wants_evaluation && !self.holdings.evaluated {
            return Next::Evaluate;
        }
        let ends = is_last || self.stopping || self.leaving == Leaving::Suspended;
        if self.snapshots.wants(step, ends, &self.rules) {
            return match self.snapshots.is_full(&self.rules) && !ends {
                true => Next::LeaveOut,
                false => Next::Checkpoint { is_last: ends },
            };
        }
        if ends {
            Next::End { stopped: !is_last }
        } else {
            Next::Step
        }
    }

    /// Returns the number of applied steps, or 0 if there is no state.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.holdings.step.unwrap_or_default()
    }

    /// Returns the shards of the current step that this rank has computed or is computing.
    pub fn holds(&self) -> &[Run] {
        self.holdings.shards()
    }

    /// Starts a shard's contribution, which immediately counts as held. Returns `false` if the
    /// world is closed and no shard may be started.
    pub fn begin_shard(&mut self, shard: u32) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.holdings.add(shard);
        }
        is_open
    }

    /// Discards this rank's contributions to the current step.
    pub fn drop_contributions(&mut self) {
        self.holdings.clear();
    }

    /// Returns whether the rank may apply the step or adopt another rank's state. If so, the caller
    /// must then call [`Self::applied`] or [`Self::received`].
    pub fn begin_apply(&mut self) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.phase = Phase::Applying { close: None };
        }
        is_open
    }

    /// Records that the step was applied. `stop` is set if a rank's note asked all ranks to stop
    /// after this step. `pause` is the reason if a note asked them to close the world after it.
    pub fn applied(&mut self, stop: bool, pause: Option<String>) {
        self.holdings.advance(self.rules.is_partial());
        self.stopping |= stop;
        if let (Phase::Applying { close }, Some(reason)) = (&mut self.phase, pause) {
            close.get_or_insert(Cause {
                reason,
                paused: true,
                ..Cause::default()
            });
        }
        self.settle();
    }

    /// Records the evaluation after this step.
    pub fn evaluated(&mut self, metrics: BTreeMap<String, f64>) {
        self.holdings.evaluated = true;
        self.metrics = metrics;
    }

    /// Makes this step the job's last in all later worlds, because of early stopping.
    pub fn ends_early(&mut self) {
        self.rules.total_steps = self.step();
    }

    /// Returns the mean metrics of the last evaluation.
    #[must_use]
    pub fn metrics(&self) -> &BTreeMap<String, f64> {
        &self.metrics
    }

    /// Records that this step's snapshot was taken. Its files are reported later.
    pub fn snapped(&mut self) {
        self.snapshots.taken(self.holdings.step);
    }

    /// Records that this step's checkpoint was skipped.
    pub fn left_out(&mut self) {
        self.snapshots.left_out(self.holdings.step);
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
        if self.sends_records() {
            self.records.take_unsent()
        } else {
            Vec::new()
        }
    }

    /// Marks all unacknowledged records for resending, since they may have been lost in transit.
    pub fn send_records_again(&mut self) {
        self.records.send_all_again();
    }

    /// Notes that all records up to this position are durable at the coordinator.
    pub fn acked(&mut self, place: Place) {
        self.records.acked(place);
    }

    /// Like [`Self::acked`], for an acknowledgement that all ranks learn in this step. Only these
    /// may affect decisions at a step boundary, because a checkpoint is useless if one rank skips
    /// it.
    pub fn all_acked(&mut self, place: Place) {
        self.acked(place);
        self.snapshots.recorded(place.0);
    }

    /// Returns the position of the newest record that is known to be durable.
    #[must_use]
    pub fn last_acked(&self) -> Place {
        self.records.last_acked()
    }

    /// Returns the unacknowledged records, for a rank that adopts this rank's state.
    pub fn unacked(&self) -> impl Iterator<Item = &v1::StepRecord> {
        self.records.kept()
    }

    /// Returns the number of unacknowledged records.
    #[must_use]
    pub fn num_unacked(&self) -> usize {
        self.records.len()
    }

    /// Records that the checkpoint of `step` is committed, which covers all earlier ones.
    pub fn committed(&mut self, step: u64) {
        self.snapshots.committed(step);
    }
}

#[cfg(test)]
mod tests;
