//! The life of a rank as a state machine: which world it is part of, what it does at each step
//! boundary, what it holds of the step it is at, and which of its reports may go out. The machine
//! computes nothing, and knows neither sockets nor files nor models.
//!
//! ```text
//!            enter              begin_apply
//! Waiting -----------> Open <---------------> Applying
//!    ^                  |        applied         |
//!    |  enter           | close                  | applied, when close came meanwhile
//!    +---- Closed <-----+------------------------+
//! ```
//!
//! While a process waits it may follow the steps of its job, each by [`RankMachine::begin_follow`] and
//! [`RankMachine::followed`]: a close that comes between the two is done behind the step, as one that
//! comes while a rank applies.
//!
//! A rank that has closed a generation applies nothing of it afterwards, whatever completes: the
//! holdings that it reported stay true until it enters a newer one.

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

/// The next thing that a rank does at a step boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Run one more step.
    Step,
    /// Evaluate the held-out samples, together with the other ranks.
    Evaluate,
    /// Take a snapshot, and write this rank's files of it beside training.
    Checkpoint {
        /// Whether the work ends behind it: this checkpoint may not be missing.
        is_last: bool,
    },
    /// Skip the checkpoint that is due, since too many earlier ones wait for the coordinator.
    LeaveOut,
    /// Run no more steps.
    End {
        /// Whether the work ends before the job's last step: by a stop, or because the world
        /// [`rests`](RankMachine::rests).
        stopped: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The process is in no world. `generation` is the world that it is to enter; 0 while that is
    /// not known.
    Waiting { generation: u64 },
    /// The process is in no world, and applies a step that it follows, or takes over a state.
    /// `close` is why the world is to be closed behind that, if it is.
    Following {
        generation: u64,
        close: Option<Cause>,
    },
    /// The rank works in its world.
    Open,
    /// The rank applies a step. `close` is why the world is to be closed behind it, if it is.
    Applying { close: Option<Cause> },
    /// The rank has closed its world, and waits for a newer one.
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
    /// What becomes of the world when ranks leave it.
    leaving: Leaving,
    /// How far this process is with saving its state alone, where it leaves and is in no world.
    saving: Saving,
    /// The step of the checkpoint that the state came from: its evaluation was done before.
    restored: Option<u64>,
    snapshots: Snapshots,
    /// The means of the last evaluation.
    metrics: BTreeMap<String, f64>,
    records: Records,
    /// Durable checkpoint files that are not reported yet.
    parts: VecDeque<v1::CheckpointPart>,
    /// The end of the work, until it may be reported.
    done: Option<v1::Done>,
    /// Why the job cannot go on, until it may be reported.
    failed: Option<v1::Failed>,
    /// Whether this rank did the last step of its work in this world.
    has_ended: bool,
    /// The close of the world, until it is reported.
    closed: Option<v1::Closed>,
}

impl RankMachine {
    /// The machine of a process that is not prepared yet. `generation` is the world that it was
    /// assigned to, or 0 for none.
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
                is_divided: false,
            },
            plan: RankPlan::default(),
            phase: Phase::Waiting { generation },
            holdings: Holdings::default(),
            stopping: false,
            leaving: Leaving::Nobody,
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

    /// The process has read its job. `state` is how many steps its state has seen: those of a
    /// committed checkpoint, 0 for initial values, `None` where it has no state.
    pub fn prepared(&mut self, rules: Rules, state: Option<u64>) {
        self.rules = rules;
        if let Some(step) = state {
            self.restored = Some(step);
            self.snapshots.restored(step);
            self.holdings.restart(step);
        }
    }

    /// The evaluation behind the checkpoint that the state came from is made once more: the state may lack it.
    pub fn evaluates_again(&mut self) {
        self.restored = None;
    }

    /// The process was prepared with a checkpoint that another cluster's log has committed, and
    /// that this other cluster may remove: the job writes one of its own behind the first step.
    pub fn rests_on_another_log(&mut self) {
        self.snapshots.taken_over();
    }

    /// The process has taken over the state of another rank, after `step` steps; without the
    /// segments of the optimizer's state, where ranks share that. A close that came since
    /// [`Self::begin_apply`] or [`Self::begin_follow`] is reported now, with the new state.
    pub fn received(&mut self, step: u64) {
        self.holdings.restart(step);
        self.holdings.partial = self.rules.is_partial();
        self.settle();
    }

    /// The rank has these segments of the optimizer's state, at its step.
    pub fn keeps(&mut self, segments: Vec<Run>) {
        self.holdings.kept = segments;
    }

    /// The rank is about to free all segments but these: `false` where the world is closed, and the
    /// rank has to keep every segment that it reported.
    pub fn gives_up_all_but(&mut self, segments: Vec<Run>) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.holdings.kept = segments;
        }
        is_open
    }

    /// The rank has all parameters of its step.
    pub fn gathered(&mut self) {
        self.holdings.partial = false;
    }

    /// Whether a process that waits may apply a step that it follows, or take over a state. Where
    /// it may, [`Self::followed`] or [`Self::received`] comes next. It may not once it has closed
    /// the world that it was to enter, since its holdings are reported.
    pub fn begin_follow(&mut self) -> bool {
        let Phase::Waiting { generation } = self.phase else {
            return false;
        };
        let close = None;
        self.phase = Phase::Following { generation, close };
        true
    }

    /// The waiting process has applied the next step.
    pub fn followed(&mut self) {
        self.holdings.advance(false);
        self.settle();
    }

    /// How many steps the state has seen; `None` without a state.
    #[must_use]
    pub fn state(&self) -> Option<u64> {
        self.holdings.step
    }

    /// Takes over the records that came with another rank's state: those of its steps that are not
    /// known to be durable. Should all ranks die that made them, this one sends them.
    pub fn inherited(&mut self, records: Vec<v1::StepRecord>) {
        for record in records {
            self.records.push(record);
        }
    }

    /// The process was assigned to this world; its earlier one is over.
    pub fn assigned(&mut self, generation: u64) {
        if generation <= self.generation() {
            return;
        }
        let cause = || Cause {
            reason: "a newer world begins".to_owned(),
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

    /// Enters a world; `false` where that world is closed already, or is not newer than the last.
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
            // The former rank 0 may have died with records that no other rank has sent.
            self.records.send_all_again();
        }
        self.snapshots.enter(&plan, &self.rules);
        if let Some(evaluated) = plan.healed {
            self.restored = None;
            self.holdings.evaluated = evaluated;
        }
        // A rank that was told to stop says so again in this world: all ranks end behind the same step.
        self.stopping = false;
        self.leaving = Leaving::Nobody;
        self.saving = Saving::No;
        self.plan = plan;
        self.phase = Phase::Open;
        self.closed = None;
        true
    }

    /// The number of the world that the process is to enter, is part of, or was part of last.
    #[must_use]
    pub fn generation(&self) -> u64 {
        match self.phase {
            Phase::Waiting { generation } | Phase::Following { generation, .. } => generation,
            _ => self.plan.generation,
        }
    }

    /// The rank's place in that world.
    #[must_use]
    pub fn plan(&self) -> RankPlan {
        self.plan
    }

    /// The segments of the optimizer's state that its reports name.
    #[must_use]
    pub fn segments(&self) -> &[Run] {
        &self.holdings.kept
    }

    /// Whether the rank works in its world, which is not closed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Applying { .. })
    }

    /// The next thing to do at this step boundary; the same until the caller reports that it is done.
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
        let ends = is_last || self.stopping || self.leaving == Leaving::Rests;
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

    /// How many steps are applied; 0 while there is no state.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.holdings.step.unwrap_or_default()
    }

    /// The shards whose contributions to the present step this rank has computed, or is computing.
    pub fn holds(&self) -> &[Run] {
        self.holdings.shards()
    }

    /// Begins the contribution of a shard, which counts as held from now on: `false` where the
    /// world is closed, and no shard may be begun.
    pub fn begin_shard(&mut self, shard: u32) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.holdings.add(shard);
        }
        is_open
    }

    /// Forgets this rank's contributions to the present step, which are not to be summed.
    pub fn drop_contributions(&mut self) {
        self.holdings.clear();
    }

    /// Whether the step may be applied, or another rank's state be taken over. Where it may be,
    /// [`Self::applied`] or [`Self::received`] follows.
    pub fn begin_apply(&mut self) -> bool {
        let is_open = self.phase == Phase::Open;
        if is_open {
            self.phase = Phase::Applying { close: None };
        }
        is_open
    }

    /// The step was applied. `stop`: the note of some rank says that it was told to stop, so that
    /// all ranks end behind this step. `pause`: a note says, with a reason, that all are to close
    /// the world behind this step.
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

    /// The evaluation behind this step is done.
    pub fn evaluated(&mut self, metrics: BTreeMap<String, f64>) {
        self.holdings.evaluated = true;
        self.metrics = metrics;
    }

    /// That evaluation makes this step the job's last one, in any world.
    pub fn ends_early(&mut self) {
        self.rules.total_steps = self.step();
    }

    /// The means of the last evaluation.
    #[must_use]
    pub fn metrics(&self) -> &BTreeMap<String, f64> {
        &self.metrics
    }

    /// The snapshot of this step is taken; its files follow.
    pub fn snapped(&mut self) {
        self.snapshots.taken(self.holdings.step);
    }

    /// The checkpoint of this step is left out.
    pub fn left_out(&mut self) {
        self.snapshots.left_out(self.holdings.step);
    }

    /// A step, or its evaluation, is done. Every rank keeps the record until it is acknowledged;
    /// rank 0 sends it.
    pub fn record(&mut self, record: v1::StepRecord) {
        self.records.push(record);
    }

    fn sends_records(&self) -> bool {
        self.is_saving() || self.failed.is_some() || self.plan.rank == 0 && self.plan.size > 0
    }

    /// The records to be sent now, each once.
    pub fn take_records(&mut self) -> Vec<v1::StepRecord> {
        if self.sends_records() {
            self.records.take_unsent()
        } else {
            Vec::new()
        }
    }

    /// Sends all records again that are not acknowledged, since they may have been lost on the way.
    pub fn send_records_again(&mut self) {
        self.records.send_all_again();
    }

    /// The record of this place, and all before it, are durable at the coordinator.
    pub fn acked(&mut self, place: Place) {
        self.records.acked(place);
    }

    /// As [`Self::acked`], where all ranks learn it with this step. Only such acknowledgements may
    /// decide what ranks do at a boundary: a checkpoint that one of them leaves out is worthless.
    pub fn all_acked(&mut self, place: Place) {
        self.acked(place);
        self.snapshots.recorded(place.0);
    }

    /// The place of the newest record that is known to be durable.
    #[must_use]
    pub fn last_acked(&self) -> Place {
        self.records.last_acked()
    }

    /// The records that are not acknowledged, for a rank that takes over this one's state.
    pub fn unacked(&self) -> impl Iterator<Item = &v1::StepRecord> {
        self.records.kept()
    }

    /// How many records are not acknowledged.
    #[must_use]
    pub fn num_unacked(&self) -> usize {
        self.records.len()
    }

    /// The checkpoint of a step is committed, and with it all before it.
    pub fn committed(&mut self, step: u64) {
        self.snapshots.committed(step);
    }
}

#[cfg(test)]
mod tests;
