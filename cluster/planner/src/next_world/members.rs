//! Chooses the ranks of the next world from the survivors of the closed one and the standbys.
//!
//! A survivor is dropped if other ranks cannot reach it, if the job must leave its worker, or if
//! the world would be too large. State is never dropped with it: a rank that has the only copy
//! stays for one more world, in which it hands that state over.

use std::collections::BTreeSet;

use muster_cluster::ids::{ProcessId, RankId};
use muster_cluster::segment_assignment;
use muster_cluster::state::Phase;

use super::{NextWorld, Survivor};
use crate::connectivity;
use crate::interrupted_step::usable_segments;
use crate::observed_world::CloseReport;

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
        let (min, mut max) = self.bounds();
        let num_shards = self.running.job.spec.num_shards as usize;
        let mut survivors = self.survivors.clone();
        let mut joining = self.choose_joining(min);
        let min_survivors = min.saturating_sub(joining.len());
        let mut disconnected = if num_without_progress > 0 {
            self.remove_disconnected(&mut survivors, min_survivors)
        } else {
            Vec::new()
        };
        // The job leaves a worker only if it keeps its minimum size.
        if self.num_staying(&survivors) >= min_survivors {
            let sender = self.state_sender(&survivors);
            survivors
                .retain(|survivor| !self.must_leave(survivor) || Some(survivor.rank) == sender);
            if sender.is_some() {
                // The sender needs a receiver, even if `workers.max` is 1. But a world cannot have
                // more ranks than shards.
                max = max.max(num_shards.min(2));
            }
        } else if self.has_found_bad_link()
            && self.expects_standbys(self.running.timeouts.gather_ms)
        {
            return Err(format!("{}; waiting for a replacement", self.reason));
        }
        // Up-to-date ranks are the last to be dropped. The remaining ranks keep their order here,
        // so that rank 0 stays the same if it survives.
        survivors.sort_by_key(|survivor| {
            let is_preempted = self.running.is_preempted(survivor.placement.process);
            (
                !self.is_at_step(survivor),
                self.must_leave(survivor),
                is_preempted,
            )
        });
        survivors.truncate(max);
        let leaving = self.hand_over(&mut survivors, joining.len());
        survivors.sort_by_key(|survivor| (survivor.report.step.is_none(), survivor.rank));
        let capacity = (max + leaving.len()).min(num_shards);
        joining.truncate(capacity.saturating_sub(survivors.len()));
        let size = survivors.len() + joining.len();
        if size < min {
            let message = if size < self.running.required_ranks() {
                "; the model does not fit in memory on fewer ranks"
            } else {
                ""
            };
            return Err(format!(
                "{}; waiting for workers: {size} of {min} required ranks are available and \
                 keep their state{message}",
                self.reason
            ));
        }
        for survivor in &self.survivors {
            let is_same = |other: &Survivor<'_>| other.rank == survivor.rank;
            if self
                .running
                .is_isolated(&survivor.placement.location.worker)
                && !survivors.iter().chain(&disconnected).any(is_same)
            {
                disconnected.push(*survivor);
            }
        }
        Ok(Members {
            survivors,
            joining,
            disconnected,
            leaving,
        })
    }

    /// Returns whether standbys are starting, or have not yet had the time to be placed.
    /// `gather_ms` is the time allowed for a device to become available.
    pub(super) fn expects_standbys(&self, gather_ms: u64) -> bool {
        let running = self.running;
        let limit_ms = if running.ready_standbys().len() < running.job.standbys.len() {
            running.timeouts.fallback_after_ms
        } else {
            gather_ms + running.timeouts.report_timeout_ms(0)
        };
        self.waited_ms() < limit_ms
    }

    /// Adds dropped survivors back to `selected` if they have the only copy of a segment of the
    /// optimizer state. Returns all ranks that stay only to hand over segments.
    fn hand_over(&self, selected: &mut Vec<Survivor<'a>>, num_joining: usize) -> Vec<RankId> {
        let redundancy = self.running.job.spec.workers.redundancy;
        if !redundancy.shards_optimizer_state() {
            return Vec::new();
        }
        let mut leaving: Vec<RankId> = Vec::new();
        // Selected ranks on workers that the job must leave give up their segments too, if the
        // other ranks can continue without them.
        let num_staying = self.num_staying(selected) + num_joining;
        if self.keeps_up_to_date_rank(selected) && num_staying >= self.running.required_ranks() {
            let ranks = selected.iter().filter(|survivor| self.must_leave(survivor));
            leaving.extend(ranks.map(|survivor| survivor.rank));
        }
        let num_lost = |ranks: &[Survivor<'_>]| {
            let reports: Vec<&CloseReport> = ranks.iter().map(|survivor| survivor.report).collect();
            segment_assignment::missing_segments(usable_segments(&reports, self.step).into_iter())
                .len()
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
        let staying = staying.filter(|survivor| !self.must_leave(survivor));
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
    pub(super) fn has_lost_a_rank(&self) -> bool {
        !self.is_planned() && self.survivors.len() < self.closed_world.ranks.len()
    }

    /// Returns whether transferring the state is cheap compared with the cost of a failure. Before
    /// the first checkpoint the size is unknown, but a wrong guess costs little.
    fn has_small_state(&self) -> bool {
        let newest = self.running.job.latest_manifest();
        newest.is_none_or(|manifest| manifest.bytes() <= SMALL_STATE_BYTES)
    }

    /// Returns whether the job must leave a survivor's worker.
    fn must_leave(&self, survivor: &Survivor<'_>) -> bool {
        self.running.must_leave(&survivor.placement.location.worker)
    }

    /// Counts the survivors that need not leave their workers.
    fn num_staying(&self, survivors: &[Survivor<'_>]) -> usize {
        let staying = survivors
            .iter()
            .filter(|survivor| !self.must_leave(survivor));
        staying.count()
    }

    /// Returns whether an up-to-date survivor can stay on its worker.
    fn keeps_up_to_date_rank(&self, survivors: &[Survivor<'_>]) -> bool {
        survivors
            .iter()
            .any(|survivor| !self.must_leave(survivor) && self.is_at_step(survivor))
    }

    /// If every up-to-date survivor must leave, returns the one that stays for another world to
    /// send its state to the other ranks.
    fn state_sender(&self, survivors: &[Survivor<'_>]) -> Option<RankId> {
        if self.keeps_up_to_date_rank(survivors) {
            return None;
        }
        let sender = survivors.iter().find(|survivor| self.is_at_step(survivor));
        sender.map(|survivor| survivor.rank)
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
    pub(super) fn remove_disconnected(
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
