//! The leader's observations of one world and its standbys.
//!
//! They are not replicated, so a new leader rebuilds them. This file only records them; other
//! modules decide how to act. Before a world is replaced, its ranks close it: they stop training
//! and report their state.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::Timeouts;
use muster_cluster::holdings::GroupHoldings;
use muster_cluster::ids::{Generation, Incarnation, ProcessId, RankId, Step, WorkerName};
use muster_cluster::state::{CatchUp, DeviceLocation, Placement, ProgramFailure, World};
use muster_cluster::tree::IndexRange;

use super::full_disks::FullDisks;
use super::isolation::{self, Isolations};
use super::straggler::WorldTimings;

/// The leader's observations of one world.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedWorld {
    /// The number of the world within its job.
    pub generation: Generation,
    /// The ranks that are known to have exited, each with the cause. Only exits that a worker
    /// observed count.
    pub exits: BTreeMap<RankId, String>,
    /// The ranks that have closed this world, with their reports.
    pub close_reports: BTreeMap<RankId, CloseReport>,
    /// The latest notice of each rank that is too busy to report.
    pub closing_notices: BTreeMap<RankId, ClosingNotice>,
    /// The time at which the leader began to wait for the ranks' reports: when the ranks were
    /// instructed to close immediately, or when the first report arrived. A directive to close
    /// after the step does not start the wait, because a step may take a long time.
    pub closing_since_ms: Option<u64>,
    /// The reason why the world can neither continue nor be recovered; usually `None`.
    pub unrecoverable_reason: Option<String>,
    /// Whether the world applied a step.
    pub progressed: bool,
    /// The highest number of applied steps in the step records, which may arrive late or never.
    pub applied_steps: Option<Step>,
    /// The job's total number of steps according to those records; 0 if unknown.
    pub total_steps: u64,
    /// The time at which the job had enough workers for its next world and began to wait for more.
    pub waiting_for_ranks_since_ms: Option<u64>,
    /// The time at which a standby last ended while the queue was shrinking the job.
    pub standby_preempted_ms: Option<u64>,
    /// The progress of each standby.
    pub standbys: BTreeMap<ProcessId, Standby>,
    /// The workers on which the job's processes exit before they take part in a step.
    pub failures: BTreeMap<WorkerName, Failures>,
    /// The hosts that cannot run the job until the user fixes something, each with the problem.
    pub unusable_hosts: BTreeMap<String, String>,
    /// The workers that had no room for the job's files.
    pub full_disks: FullDisks,
    /// The workers whose machines had a bad link in an earlier world.
    pub isolations: Isolations,
    /// The measured speed of the ranks.
    pub speed: WorldTimings,
    /// The last output lines of the process that exited most recently.
    pub log_tail: String,
    /// The first program failure in this world. Failures that follow the loss of a rank are its
    /// consequences, and do not count.
    pub program_failure: Option<ProgramFailure>,
    /// The samples of the logical shards suspected of crashing ranks, once a rank has reported
    /// them.
    pub suspect_samples: Option<SuspectSamples>,
    /// For a partitioned model, the shards that each rank computes, once the ranks have reported
    /// them.
    pub shards: Vec<IndexRange>,
    /// For a partitioned model, the minimum number of ranks on which it fits in memory; 0 if
    /// unknown.
    pub required_ranks: u32,
    /// The replica groups that have the state, as last reported.
    pub active_groups: BTreeSet<u32>,
    /// The replica groups that may not train, because they sum in another order than the job.
    pub excluded_groups: BTreeSet<u32>,
    /// The time at which those two sets were reported.
    pub groups_reported_ms: u64,
}

/// The first samples of suspected shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SuspectSamples {
    /// The step that the shards belong to.
    pub step: Step,
    /// The first data rows of each shard, counted from 0.
    pub rows: BTreeMap<u32, Vec<u64>>,
}

/// The report that a rank sends when it closes its world (stops training in it).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CloseReport {
    /// The reason for closing the world, in one sentence.
    pub reason: String,
    /// Whether the rank closed after a step as instructed, in which case the other ranks do so too.
    pub paused: bool,
    /// Whether the rank's script has failed so early that a restart would probably fail again.
    pub failed_at_start: bool,
    /// The peers that the rank cannot reach.
    pub lost: Vec<RankId>,
    /// The ranks with incorrect results, possibly including the reporting rank.
    pub suspects: Vec<RankId>,
    /// The ranks of a machine with a bad link. The programs' process group works only without them.
    /// They are also `lost` if the ranks have tested the link themselves.
    pub isolated: Vec<RankId>,
    /// The number of steps that the rank has applied; `None` if it has no training state.
    pub step: Option<Step>,
    /// The shards of that step that the rank has computed or is about to finish.
    pub shards: Vec<IndexRange>,
    /// Whether the rank still has the previous step's reduced gradient.
    pub has_reduced: bool,
    /// Whether the rank has the evaluation results for the steps applied so far.
    pub evaluated: bool,
    /// The segments (fixed slices) of the optimizer state that the rank has; empty if the state is
    /// fully replicated.
    pub segments: Vec<IndexRange>,
    /// Whether all of the rank's parameters are up to date with `step`.
    pub has_current_parameters: bool,
    /// The rank's part of the state, if the job has replica groups.
    pub group: GroupHoldings,
}

/// A rank's notice that it is alive, and will close its world when its program allows that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosingNotice {
    /// The time of its arrival, on the leader's clock.
    pub received_ms: u64,
    /// Whether the program has failed to leave an aborted collective.
    pub is_stuck: bool,
}

/// The progress of a process that waits to join a world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standby {
    /// The process is initialized and needs only the state.
    Ready,
    /// The process also has the state, and lags the ranks by at most one step.
    Following {
        /// The processes with which it has exchanged a message.
        reached: BTreeSet<ProcessId>,
    },
    /// The process has exited, with this cause.
    Gone(String),
}

/// Consecutive processes on one worker that exited before they took part in a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failures {
    /// The run of the worker daemon that the count applies to. The count is reset when the daemon
    /// restarts.
    pub incarnation: Incarnation,
    /// The newest of these processes.
    pub process: ProcessId,
    /// The number of these processes.
    pub count: u32,
    /// The time of the latest exit, on the leader's clock.
    pub last_ms: u64,
}

/// The longest backoff between two attempts on a worker is the failure detection timeout
/// (`detect_ms`), doubled this many times.
const MAX_DOUBLINGS: u32 = 6;

impl Failures {
    /// Returns whether it is too early for another attempt on the worker. The first retry is
    /// immediate, and each later one waits twice as long as the previous one.
    pub(super) fn is_backing_off(&self, timeouts: Timeouts, now_ms: u64) -> bool {
        let Some(doublings) = self.count.checked_sub(2) else {
            return false;
        };
        let factor = 1u64 << doublings.min(MAX_DOUBLINGS);
        let pause_ms = timeouts.detect_ms.saturating_mul(factor);
        now_ms.saturating_sub(self.last_ms) < pause_ms
    }
}

impl ObservedWorld {
    /// Whether the loss of this world counts toward the job's limit of attempts.
    pub(super) fn is_failed_attempt(&self) -> bool {
        !self.progressed && !self.has_found_disk_full()
    }

    /// Whether a full disk has kept one of this world's ranks from starting.
    pub(super) fn has_found_disk_full(&self) -> bool {
        self.full_disks.has_stopped(self.generation)
    }

    /// Returns the time that the job's remaining steps take at its current speed, if known.
    pub(super) fn remaining_ms(&self) -> Option<u64> {
        let num_steps = self.total_steps.checked_sub(self.applied_steps?.0)?;
        let step_us = Some(self.speed.step_us).filter(|step_us| *step_us > 0)?;
        Some(num_steps.saturating_mul(step_us.into()) / 1000)
    }

    /// Records the exit code of a rank's program; 0 means that the program did not fail.
    pub fn record_program_exit(&mut self, rank: RankId, exit_code: u32) {
        if self.program_failure.is_none() && self.exits.is_empty() {
            self.program_failure = ProgramFailure::new(rank, exit_code);
        }
    }

    /// Records that a standby has exited. A duplicate report counts only once.
    pub fn record_standby_exit(
        &mut self,
        process: ProcessId,
        location: &DeviceLocation,
        cause: String,
        now_ms: u64,
    ) {
        let last = self.standbys.insert(process, Standby::Gone(cause));
        if !matches!(last, Some(Standby::Gone(_))) {
            self.record_failure(process, location, now_ms);
        }
    }

    /// Returns the initial observations for `new`, the world that succeeds `old`. Observations of
    /// processes carry over if they still apply.
    #[must_use]
    pub fn for_next_world(&self, old: Option<&World>, new: &World, now_ms: u64) -> ObservedWorld {
        let mut next = ObservedWorld {
            generation: new.generation,
            failures: self.failures.clone(),
            unusable_hosts: self.unusable_hosts.clone(),
            full_disks: self.full_disks.clone(),
            suspect_samples: self.suspect_samples.clone(),
            ..ObservedWorld::default()
        };
        // A full restart terminates all standbys.
        if new.recovery.is_some() {
            next.required_ranks = self.required_ranks;
            let waiting = self
                .standbys
                .iter()
                .filter(|(process, _)| !new.has(**process));
            next.standbys = waiting
                .map(|(process, standby)| (*process, standby.clone()))
                .collect();
        }
        let timings = self
            .speed
            .timings
            .iter()
            .filter(|(process, _)| new.has(**process));
        next.speed.timings = timings
            .map(|(process, timing)| (*process, *timing))
            .collect();
        next.speed.step_us = self.speed.step_us;
        let Some(old) = old else { return next };
        let old_processes = old.ranks.iter().map(|rank| rank.process);
        if old_processes.eq(new.ranks.iter().map(|rank| rank.process)) {
            next.speed.reduction_waits_us = self.speed.reduction_waits_us.clone();
        }
        next.exits = self.exits_in(old, new);
        next.isolations = isolation::for_next_world(self, old, new, now_ms);
        if self.progressed || new.first_step > old.first_step {
            next.failures.retain(|worker, failures| {
                let is_newer = |rank: &Placement| rank.process > failures.process;
                let mut ranks = old
                    .ranks
                    .iter()
                    .filter(|rank| rank.location.worker == *worker);
                !ranks.any(is_newer)
            });
        } else {
            next.failures = self.failures_after(old, now_ms);
            let newcomers = newcomers(old).filter(|rank| !new.has(rank.process));
            for rank in newcomers {
                next.record_failure(rank.process, &rank.location, now_ms);
            }
        }
        next
    }

    /// Returns the startup failure counts after `world` has ended. If its processes were all new
    /// and applied no step, each rank that exited by itself counts as a failure. Ranks that were
    /// terminated as a consequence do not count.
    pub(super) fn failures_after(
        &self,
        world: &World,
        now_ms: u64,
    ) -> BTreeMap<WorkerName, Failures> {
        let mut after = ObservedWorld {
            failures: self.failures.clone(),
            ..ObservedWorld::default()
        };
        if world.recovery.is_none() && !self.progressed {
            let exited = self
                .exits
                .keys()
                .filter_map(|rank| world.ranks.get(rank.0 as usize));
            for rank in exited {
                after.record_failure(rank.process, &rank.location, now_ms);
            }
        }
        after.failures
    }

    /// Returns the ranks of `new` that exited while `new` was being planned. Workers do not report
    /// those exits again.
    fn exits_in(&self, old: &World, new: &World) -> BTreeMap<RankId, String> {
        let ranks = self.exits.iter().filter_map(|(rank, cause)| {
            let placement = old.ranks.get(rank.0 as usize)?;
            Some((placement.process, cause))
        });
        let standbys = self
            .standbys
            .iter()
            .filter_map(|(process, standby)| match standby {
                Standby::Gone(cause) => Some((*process, cause)),
                Standby::Ready | Standby::Following { .. } => None,
            });
        let exits: BTreeMap<ProcessId, &String> = ranks.chain(standbys).collect();
        let ranks = (0u32..).map(RankId).zip(&new.ranks);
        let exited = ranks.filter_map(|(rank, placement)| {
            let cause = exits.get(&placement.process)?;
            Some((rank, (*cause).clone()))
        });
        exited.collect()
    }

    fn record_failure(&mut self, process: ProcessId, location: &DeviceLocation, now_ms: u64) {
        let previous = self.failures.get(&location.worker);
        let previous = previous.filter(|previous| previous.incarnation == location.incarnation);
        let failures = Failures {
            incarnation: location.incarnation,
            process: previous.map_or(process, |previous| previous.process.max(process)),
            count: previous.map_or(1, |previous| previous.count.saturating_add(1)),
            last_ms: now_ms,
        };
        self.failures.insert(location.worker.clone(), failures);
    }
}

/// Iterates over the ranks that joined `world` without training state.
fn newcomers(world: &World) -> impl Iterator<Item = &Placement> {
    let parts = world.recovery.iter().flat_map(|recovery| &recovery.parts);
    let pairs = world.ranks.iter().zip(parts);
    let new = pairs.filter(|(_, part)| matches!(part.catch_up, Some(CatchUp::State { .. })));
    new.map(|(rank, _)| rank)
}

#[cfg(test)]
mod tests {
    use muster_cluster::ids::History;

    use super::*;
    use crate::testing::placement;

    fn world(generation: u64, processes: &[u64]) -> World {
        let size = u32::try_from(processes.len()).unwrap();
        let ranges = muster_cluster::tree::split_evenly(8, size).unwrap();
        let ranks = processes.iter().zip(ranges);
        let ranks = ranks.map(|(process, shards)| placement(ProcessId(*process), "a", shards));
        World {
            history: History(1),
            generation: Generation(generation),
            first_step: Step(3),
            ranks: ranks.collect(),
            recovery: Some(muster_cluster::state::RecoveryPlan {
                evaluated: false,
                parts: Vec::new(),
                moves: Vec::new(),
                gather: false,
            }),
            segments: Vec::new(),
        }
    }

    #[test]
    fn process_that_exits_during_planning_is_gone_in_the_new_world() {
        let mut observed_world = ObservedWorld::default();
        // Process 1 caused the new world. Process 3 and the joining process 4 exit after the
        // decision.
        for (rank, cause) in [(0, "signal 9"), (2, "signal 11")] {
            observed_world.exits.insert(RankId(rank), cause.to_owned());
        }
        let gone = Standby::Gone("exit code 1".to_owned());
        observed_world.standbys.insert(ProcessId(4), gone);
        observed_world.standbys.insert(ProcessId(5), Standby::Ready);
        let next =
            observed_world.for_next_world(Some(&world(1, &[1, 2, 3])), &world(2, &[2, 3, 4, 5]), 0);
        let expected = [(1, "signal 11"), (2, "exit code 1")];
        let expected = expected.map(|(rank, cause)| (RankId(rank), cause.to_owned()));
        assert_eq!(next.exits, BTreeMap::from(expected));
    }
}
