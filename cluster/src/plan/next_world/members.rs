//! Chooses the ranks of the next world from the survivors of the closed one and the standbys.

use std::collections::BTreeSet;

use super::{NextWorld, Survivor};
use crate::ids::{ProcessId, RankId};
use crate::plan::interrupted_step::usable_segments;
use crate::plan::observed_world::CloseReport;
use crate::plan::{connectivity, segments};
use crate::state::Phase;

/// A state of this size transfers between machines in a few tenths of a second.
const SMALL_STATE_BYTES: u64 = 256 << 20;

/// The members of the next world.
pub(super) struct Members<'a> {
    /// The ranks that continue. Those without training state come last.
    pub(super) survivors: Vec<Survivor<'a>>,
    /// The standbys that join the world.
    pub(super) joining: Vec<ProcessId>,
    /// The survivors that are excluded because some other ranks cannot reach them.
    pub(super) disconnected: Vec<Survivor<'a>>,
    /// The survivors that stay for only one more world, to hand over state that no other rank has.
    pub(super) leaving: Vec<RankId>,
}

impl<'a> NextWorld<'a> {
    /// Chooses the members of the next world, or returns the reason for waiting.
    pub(super) fn choose_members(&self, num_without_progress: u32) -> Result<Members<'a>, String> {
        let (min, max) = self.bounds();
        let mut survivors = self.survivors.clone();
        let mut joining = self.choose_joining(min);
        let disconnected = if num_without_progress > 0 {
            self.remove_disconnected(&mut survivors, min.saturating_sub(joining.len()))
        } else {
            Vec::new()
        };
        let max = max.max(self.remove_draining(&mut survivors, min.saturating_sub(joining.len())));
        // Up-to-date ranks are the last to be dropped. The remaining ranks keep their order,
        // because the lowest-numbered rank holds step records that the coordinator has not
        // acknowledged yet.
        let must_leave =
            |survivor: &Survivor<'_>| self.running.must_leave(&survivor.placement.location.worker);
        survivors.sort_by_key(|survivor| {
            let is_preempted = self.running.is_preempted(survivor.placement.process);
            (
                !self.is_at_step(survivor),
                must_leave(survivor),
                is_preempted,
            )
        });
        survivors.truncate(max);
        let leaving = self.hand_over(&mut survivors, joining.len());
        survivors.sort_by_key(|survivor| (survivor.report.step.is_none(), survivor.rank));
        let num_shards = self.running.job.spec.num_shards as usize;
        let capacity = (max + leaving.len()).min(num_shards);
        joining.truncate(capacity.saturating_sub(survivors.len()));
        let size = survivors.len() + joining.len();
        if size < min {
            let message = match size < self.running.required_ranks() {
                true => "; the model does not fit in memory on fewer ranks",
                false => "",
            };
            return Err(format!(
                "{}; waiting for workers: {size} of {min} required ranks are available and \
                 keep their state{message}",
                self.reason
            ));
        }
        Ok(Members {
            survivors,
            joining,
            disconnected,
            leaving,
        })
    }

    /// Keeps, for one more world, the survivors that have the only copy of a segment (a fixed slice
    /// of the optimizer state). Returns all ranks that stay only to hand over segments.
    fn hand_over(&self, selected: &mut Vec<Survivor<'a>>, num_joining: usize) -> Vec<RankId> {
        let redundancy = self.running.job.spec.workers.redundancy;
        if !redundancy.shards_optimizer_state() {
            return Vec::new();
        }
        let must_leave =
            |survivor: &Survivor<'_>| self.running.must_leave(&survivor.placement.location.worker);
        let stays = |survivor: &Survivor<'_>| !must_leave(survivor) && self.is_at_step(survivor);
        let mut leaving: Vec<RankId> = Vec::new();
        let num_staying = selected
            .iter()
            .filter(|survivor| !must_leave(survivor))
            .count()
            + num_joining;
        if selected.iter().any(stays) && num_staying >= self.running.required_ranks() {
            leaving.extend(
                selected
                    .iter()
                    .filter(|survivor| must_leave(survivor))
                    .map(|survivor| survivor.rank),
            );
        }
        let num_lost = |ranks: &[Survivor<'_>]| {
            let reports: Vec<&CloseReport> = ranks.iter().map(|survivor| survivor.report).collect();
            segments::missing_segments(usable_segments(&reports, self.step).into_iter()).len()
        };
        let mut lost = num_lost(selected);
        let others = self.survivors.iter();
        let mut others: Vec<Survivor<'a>> = others
            .filter(|survivor| selected.iter().all(|other| other.rank != survivor.rank))
            .copied()
            .collect();
        // Up-to-date ranks come first, because they may have the reduced gradient that others need
        // to catch up.
        others.sort_by_key(|survivor| (!self.is_at_step(survivor), survivor.rank));
        for survivor in others {
            selected.push(survivor);
            let still_lost = num_lost(selected);
            if still_lost < lost || (lost > 0 && self.is_at_step(&survivor)) {
                lost = still_lost;
                leaving.push(survivor.rank);
            } else {
                selected.pop();
            }
        }
        leaving
    }

    /// Returns the standbys that may join, normally those that have already replicated the state.
    /// Other standbys stall the ranks during the transfer, so they join only if the world is too
    /// small, or if a rank failed and the state is small. The second case keeps a world from
    /// shrinking when ranks fail faster than standbys catch up.
    fn choose_joining(&self, min: usize) -> Vec<ProcessId> {
        if !matches!(self.running.job.phase, Phase::Running) {
            return Vec::new();
        }
        let staying = self.survivors.iter();
        let staying = staying
            .filter(|survivor| !self.running.must_leave(&survivor.placement.location.worker));
        let staying: BTreeSet<ProcessId> =
            staying.map(|survivor| survivor.placement.process).collect();
        let mut joining = self.running.joinable_standbys(&staying);
        if self.has_lost_a_rank() && self.has_small_state() {
            let mut others = self.running.not_following();
            others.retain(|process| !joining.contains(process));
            joining.extend(others);
        }
        // Standbys that cannot reach all other ranks are the last resort.
        let num_missing = min.saturating_sub(staying.len() + joining.len());
        let mut others = self.running.ready_standbys();
        others.retain(|process| !joining.contains(process));
        joining.extend(others.into_iter().take(num_missing));
        joining
    }

    /// Returns whether the world closed because it lost a rank, and not for a planned change.
    fn has_lost_a_rank(&self) -> bool {
        !self.is_planned() && self.survivors.len() < self.closed_world.ranks.len()
    }

    /// Returns whether transferring the state is cheap compared with the cost of a failure. Before
    /// the first checkpoint the size is unknown, but a wrong guess costs little.
    fn has_small_state(&self) -> bool {
        let newest = self.running.job.latest_manifest();
        newest.is_none_or(|manifest| manifest.bytes() <= SMALL_STATE_BYTES)
    }

    /// Removes the survivors on workers that the job must leave, provided that at least `min`
    /// others stay. Returns the world size needed to hand over the state, which overrides
    /// `workers.max`, or 0 if no handover is needed.
    fn remove_draining(&self, survivors: &mut Vec<Survivor<'a>>, min: usize) -> usize {
        let stays =
            |survivor: &Survivor<'_>| !self.running.must_leave(&survivor.placement.location.worker);
        if survivors.iter().filter(|survivor| stays(survivor)).count() < min {
            return 0;
        }
        if survivors
            .iter()
            .any(|survivor| stays(survivor) && self.is_at_step(survivor))
        {
            survivors.retain(stays);
            return 0;
        }
        // Every up-to-date rank must leave. One stays for another world to hand over its state.
        let last = survivors.iter().find(|survivor| self.is_at_step(survivor));
        let last = last.map(|survivor| survivor.rank);
        survivors.retain(|survivor| stays(survivor) || Some(survivor.rank) == last);
        2.min(self.running.job.spec.num_shards as usize)
    }

    /// Returns the minimum and maximum size of the next world. A stopping job needs only one rank.
    fn bounds(&self) -> (usize, usize) {
        let job = self.running.job;
        let min = match job.phase {
            // The user may raise `workers.min` above the size of a running world. That does not
            // stop the job.
            Phase::Running => {
                let requested = (job.spec.workers.min as usize).min(self.closed_world.ranks.len());
                requested.max(self.running.required_ranks())
            }
            _ => 1,
        };
        (min, self.running.bounds().1)
    }

    /// Removes the survivors with the most broken links, until the rest are fully connected or only
    /// `min` remain. Returns the removed survivors.
    fn remove_disconnected(
        &self,
        survivors: &mut Vec<Survivor<'a>>,
        min: usize,
    ) -> Vec<Survivor<'a>> {
        let mut disconnected = Vec::new();
        while survivors.len() > min
            && let Some(worst) = self.worst_connected(survivors)
        {
            disconnected.push(survivors.remove(worst));
        }
        disconnected
    }

    /// Returns the index of the survivor with the most broken links. Never picks the only
    /// up-to-date survivor.
    fn worst_connected(&self, survivors: &[Survivor<'_>]) -> Option<usize> {
        let reports = survivors
            .iter()
            .map(|survivor| (survivor.rank, survivor.report));
        let num_broken_links = connectivity::count_broken_links(self.closed_world, reports);
        let num_at_step = survivors
            .iter()
            .filter(|survivor| self.is_at_step(survivor))
            .count();
        let is_protected = |survivor: &Survivor<'_>| num_at_step == 1 && self.is_at_step(survivor);
        let candidates = survivors.iter().enumerate();
        let candidates = candidates.filter(|(_, survivor)| {
            num_broken_links[&survivor.rank] > 0 && !is_protected(survivor)
        });
        let worst = candidates.max_by_key(|(_, survivor)| {
            (
                num_broken_links[&survivor.rank],
                survivor.report.step.is_none(),
                survivor.rank,
            )
        });
        worst.map(|(index, _)| index)
    }
}
