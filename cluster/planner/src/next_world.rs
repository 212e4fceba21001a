//! Plans the world that replaces a closed one, whose ranks have stopped training and reported their
//! state. Chooses the new ranks from the survivors and the standbys, or explains why the job must
//! wait. `interrupted_step` plans which logical shards each rank computes in the first step.

pub(super) mod groups;
mod members;

use muster_cluster::command::Command;
use muster_cluster::ids::{ProcessId, RankId, Step};
use muster_cluster::job::spec::Redundancy;
use muster_cluster::segment_assignment::{self, RankSegments};
use muster_cluster::state::{DeviceLocation, Phase, Placement, SuspectShards, World};
use muster_cluster::tree::IndexRange;

use super::interrupted_step::{computed_shards, plan_recovery_step, usable_segments};
use super::observed_world::CloseReport;
use super::rank_status::{RankStatus, RunningJob};
use super::verdict::{Verdict, closing};
use super::world_reason::WorldReason;
use super::{balance, rank_order, suspect_shards};
use members::Members;

/// The longest delay between two worlds whose ranks cannot reach each other.
const MAX_OUTAGE_PAUSE_MS: u64 = 32_000;

/// The inputs for planning a job's next world, taken from the reports of the closed world's ranks.
pub(super) struct NextWorld<'a> {
    pub(super) running: &'a RunningJob<'a>,
    /// The world to recover.
    pub(super) closed_world: &'a World,
    /// The status of each rank of the closed world.
    pub(super) statuses: Vec<RankStatus<'a>>,
    /// The ranks that can continue, in rank order. At least one has training state.
    pub(super) survivors: Vec<Survivor<'a>>,
    /// The highest step that any survivor has reached. A survivor at this step is "up to date".
    pub(super) step: Step,
    /// The reason why the world was closed.
    pub(super) reason: String,
}

/// A rank that can continue in the next world.
#[derive(Clone, Copy)]
pub(super) struct Survivor<'a> {
    rank: RankId,
    placement: &'a Placement,
    pub(super) report: &'a CloseReport,
}

/// Returns the ranks that have reported their state.
pub(super) fn survivors<'a>(world: &'a World, statuses: &[RankStatus<'a>]) -> Vec<Survivor<'a>> {
    let ranks = (0u32..).map(RankId).zip(&world.ranks).zip(statuses);
    let survivors = ranks.filter_map(|((rank, placement), status)| match status {
        RankStatus::Closed(report) => Some(Survivor {
            rank,
            placement,
            report,
        }),
        _ => None,
    });
    survivors.collect()
}

impl<'a> NextWorld<'a> {
    /// Decides whether to start a world from the survivors' state, to fail the job, or to wait.
    pub(super) fn decide(self) -> Verdict {
        let running = self.running;
        let job = running.job;
        // The scripts have exited, and another world would only renumber the ranks and their files.
        if let Phase::Stopping(stop) = job.phase
            && job.spec.is_script()
            && job.outputs.is_enabled
        {
            return Verdict::Recover(Command::Finish {
                job: running.name.clone(),
                generation: job.generation,
                outcome: job.outcome_at_checkpoint(stop.into(), self.reason),
            });
        }
        let num_without_progress = self.num_without_progress();
        let restarts = running.job.spec.restarts;
        let is_hopeless = num_without_progress > 0 && self.has_failed_at_start();
        if is_hopeless || restarts.is_some_and(|max| num_without_progress > max) {
            return self.fail(num_without_progress);
        }
        if !running.job.spec.is_script()
            && let Some(wait) = self.back_off(num_without_progress, 1)
        {
            return wait;
        }
        let members = match self.choose_members(num_without_progress) {
            Ok(members) => members,
            Err(wait) => return self.wait(wait),
        };
        let num_shards = running.job.spec.num_shards;
        let computed = self.survivors.iter();
        let computed =
            computed.flat_map(|survivor| computed_shards(survivor.report, self.step, num_shards));
        let computed: Vec<IndexRange> = computed.collect();
        let suspect_shards = suspect_shards::next(
            running,
            self.closed_world,
            &self.statuses,
            self.step,
            &computed,
        );
        let world = self.world(&members.survivors, &members.joining, &members.leaving);
        self.start(world, &members, suspect_shards)
    }

    /// Starts `world`, unless the same shards have crashed ranks too often.
    fn start(
        &self,
        world: World,
        members: &Members<'a>,
        suspect_shards: Option<SuspectShards>,
    ) -> Verdict {
        let running = self.running;
        if let Some(outcome) = suspect_shards::failure_outcome(
            running.job,
            running.observed_world,
            suspect_shards.as_ref(),
            &self.reason,
        ) {
            return Verdict::Recover(Command::Finish {
                job: running.name.clone(),
                generation: running.job.generation,
                outcome,
            });
        }
        Verdict::Recover(Command::StartWorld {
            job: running.name.clone(),
            world,
            reason: self.describe(members),
            predecessor_progressed: self.progressed()
                || self.is_planned()
                || running.has_script_lost_machine(),
            suspect_shards,
            digests_variables: false,
        })
    }

    /// Describes why the new world starts, and which ranks join or leave.
    fn describe(&self, members: &Members<'a>) -> String {
        let running = self.running;
        let ranks = &self.closed_world.ranks;
        let staying = || {
            members
                .survivors
                .iter()
                .map(|survivor| &survivor.placement.location.worker)
        };
        let workers = ranks.iter().map(|rank| &rank.location.worker);
        let (draining, drained) = workers
            .filter(|worker| running.must_leave(worker))
            .partition(|worker| staying().any(|other| other == *worker));
        let disconnected = members.disconnected.iter();
        let joined = members.joining.iter();
        // Ranks also pause when they run out of memory; only their report gives that cause.
        let is_healthy =
            self.survivors.len() == ranks.len() && ranks.len() >= running.required_ranks();
        // A notice must reach the ledger even if the world has also closed for another reason.
        let mut reports = self.survivors.iter().map(|survivor| survivor.report);
        let notice = reports.find_map(|report| report.group.notice.as_ref());
        let cause = match notice {
            Some(notice) if *notice != self.reason => format!("{}; {notice}", self.reason),
            _ => self.reason.clone(),
        };
        let reason = WorldReason {
            cause: &cause,
            is_planned: self.is_planned() && is_healthy && notice.is_none(),
            drained,
            draining,
            disconnected: disconnected
                .map(|survivor| (survivor.rank, &survivor.placement.location.worker))
                .collect(),
            joined: joined
                .map(|process| &running.job.standbys[process].worker)
                .collect(),
            step: (!running.job.spec.is_script()).then_some(self.step),
        };
        reason.to_string()
    }

    /// Fails a job that has reached its restart limit.
    fn fail(&self, num_worlds: u32) -> Verdict {
        let reason = last_failure(&self.reason, num_worlds);
        let program_failure = self.running.program_failure();
        Verdict::Recover(Command::Finish {
            job: self.running.name.clone(),
            generation: self.running.job.generation,
            outcome: self.running.job.failed(reason, program_failure),
        })
    }

    fn world(
        &self,
        survivors: &[Survivor<'_>],
        joining: &[ProcessId],
        leaving: &[RankId],
    ) -> World {
        let job = self.running.job;
        let staying = survivors.iter().map(|survivor| survivor.placement);
        let staying = staying.map(|placement| (placement.process, &placement.location));
        let standbys = joining.iter();
        let standbys = standbys.map(|process| (*process, &job.standbys[process]));
        let locations = staying.chain(standbys).map(|rank| (&rank.1.worker, rank));
        let mut locations: Vec<(_, (ProcessId, &DeviceLocation))> = locations.collect();
        // `recovery` lists the survivors first, but a torchrun script ignores it.
        rank_order::group_by_machine(&mut locations, job, self.running.state);
        let ranks = locations.into_iter();
        let ranks = ranks.map(|(_, (process, location))| Placement {
            process,
            location: location.clone(),
            shards: IndexRange::default(),
        });
        let reports: Vec<&CloseReport> = survivors.iter().map(|survivor| survivor.report).collect();
        let mut recovery = plan_recovery_step(&reports, joining.len(), self.step, &job.spec);
        // A world with too few ranks to fit the model exists only to stop the job. Its ranks need
        // their memory for the checkpoint, not for replicas.
        let redundancy = if recovery.parts.len() < self.running.required_ranks() {
            Redundancy::None
        } else {
            job.spec.workers.redundancy
        };
        let mut holders = Vec::new();
        if redundancy.shards_optimizer_state() {
            let by_survivor = usable_segments(&reports, self.step)
                .into_iter()
                .zip(survivors);
            let mut by_rank: Vec<RankSegments> = by_survivor
                .map(|(segments, survivor)| RankSegments {
                    present: segments.to_vec(),
                    is_leaving: leaving.contains(&survivor.rank),
                })
                .collect();
            by_rank.resize(recovery.parts.len(), RankSegments::default());
            let assignment =
                segment_assignment::assign(redundancy, job.spec.workers.partition, &by_rank);
            holders = assignment.holders;
            recovery.moves = assignment.moves;
        }
        let mut world = World {
            history: self.closed_world.history,
            generation: self.closed_world.generation.next(),
            first_step: self.step,
            ranks: ranks.collect(),
            recovery: Some(recovery),
            segments: holders,
        };
        rank_order::regroup(&mut world, job, self.running.state);
        let speed = self.running.observed_world.map(|observed| &observed.speed);
        balance::assign(&mut world.ranks, job, self.running.state, speed);
        world
    }

    fn is_at_step(&self, survivor: &Survivor<'_>) -> bool {
        survivor.report.step == Some(self.step)
    }

    fn progressed(&self) -> bool {
        self.running
            .observed_world
            .is_some_and(|observations| observations.progressed)
            || self.step > self.closed_world.first_step
    }

    fn is_planned(&self) -> bool {
        self.survivors.iter().all(|survivor| survivor.report.paused)
    }

    /// Returns whether the world's first failure is that of a script which has hardly started.
    fn has_failed_at_start(&self) -> bool {
        let failure = self.running.program_failure();
        let status = failure.and_then(|failure| self.statuses.get(failure.rank.0 as usize));
        matches!(status, Some(RankStatus::Closed(report)) if report.failed_at_start)
    }

    fn has_found_bad_link(&self) -> bool {
        let mut reports = self.survivors.iter().map(|survivor| survivor.report);
        reports.any(|report| !report.isolated.is_empty())
    }

    /// Returns the time since the world began to close.
    fn waited_ms(&self) -> u64 {
        let observed_world = self.running.observed_world;
        let since = observed_world.and_then(|observations| observations.closing_since_ms);
        since.map_or(0, |since| self.running.now_ms.saturating_sub(since))
    }

    /// Returns the number of consecutive worlds, including this one, that completed no step even
    /// though no rank was lost and no bad link was found.
    fn num_without_progress(&self) -> u32 {
        let all_survived = self.survivors.len() == self.closed_world.ranks.len()
            && !self.running.has_script_lost_machine();
        if self.progressed() || self.is_planned() || !all_survived || self.has_found_bad_link() {
            0
        } else {
            self.running.job.num_worlds_without_progress + 1
        }
    }

    /// Delays the next world after several consecutive worlds without progress, because its ranks
    /// would probably close again. The delay doubles each time, until the job falls back or fails.
    /// Ranks with unsaved steps that cannot reach each other keep trying, because outages end.
    fn back_off(&self, num_without_progress: u32, num_immediate: u32) -> Option<Verdict> {
        let running = self.running;
        let doublings = num_without_progress.checked_sub(num_immediate + 1)?;
        let mut pause_ms = running
            .timeouts
            .detect_ms
            .saturating_mul(1u64.checked_shl(doublings).unwrap_or(u64::MAX));
        let mut reports = self.survivors.iter().map(|survivor| survivor.report);
        let is_outage = reports.any(|report| !report.lost.is_empty());
        if is_outage && self.step > running.job.committed_step() {
            pause_ms = pause_ms.min(MAX_OUTAGE_PAUSE_MS);
        } else if pause_ms > running.timeouts.fallback_after_ms {
            let suspect_shards = running.job.suspect_shards.clone();
            return Some(Verdict::FallBack(self.reason.clone(), suspect_shards));
        }
        (self.waited_ms() < pause_ms).then(|| {
            self.wait(format!(
                "{}; retrying in {pause_ms} ms after {num_without_progress} consecutive attempts \
                 completed no step",
                self.reason
            ))
        })
    }

    fn wait(&self, message: String) -> Verdict {
        // A connected worker can kill the process of an unresponsive rank, which frees its device.
        let ranks = self.closed_world.ranks.iter().zip(&self.statuses);
        let unresponsive = ranks.filter(|(placement, status)| {
            matches!(status, RankStatus::Unreachable(_))
                && self.running.is_worker_connected(placement)
        });
        Verdict::Wait {
            closing: closing(&self.statuses, self.reason.clone()),
            message,
            unresponsive: unresponsive
                .map(|(placement, _)| placement.process)
                .collect(),
        }
    }
}

/// Returns a job's final error message: the last failure, with the number of consecutive attempts.
pub(super) fn last_failure(message: &str, num_worlds: u32) -> String {
    match num_worlds {
        1 => message.to_owned(),
        num => format!("{message} (after {num} attempts)"),
    }
}
