//! Finds the state of a job with replica groups in the reports of a closed world.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::Step;
use muster_cluster::state::World;

use super::capacity::Sizes;
use crate::rank_status::{RankStatus, RunningJob};

/// The complete copies of the state that have survived. There is at least one.
pub(crate) struct SurvivingState {
    /// The highest step that any rank has reported.
    pub(crate) step: Step,
    /// The groups whose members are all active.
    pub(crate) active_groups: Vec<usize>,
    /// For each position, the ranks that have a shadow copy; empty unless all positions have one.
    pub(crate) shadow_holders: Vec<BTreeSet<usize>>,
}

impl SurvivingState {
    /// Returns `None` if the ranks that have reported lack a part of the state.
    pub(crate) fn find(statuses: &[RankStatus<'_>], sizes: Sizes) -> Option<Self> {
        let step = highest_step(statuses)?;
        let groups = statuses.chunks_exact(sizes.group).enumerate();
        let active = groups.filter(|(_, members)| members.iter().all(is_active));
        let active_groups: Vec<usize> = active.map(|(group, _)| group).collect();
        let shadow_holders = shadow_holders(statuses, step);
        let is_complete = !active_groups.is_empty() || !shadow_holders.is_empty();
        is_complete.then_some(Self {
            step,
            active_groups,
            shadow_holders,
        })
    }
}

/// Returns an unreachable rank whose return could save the job from repeating steps.
pub(crate) fn awaited_rank(
    running: &RunningJob<'_>,
    world: &World,
    statuses: &[RankStatus<'_>],
    sizes: Sizes,
) -> Option<usize> {
    let has_reports = statuses
        .iter()
        .any(|status| matches!(status, RankStatus::Closed(_)));
    let has_progressed = running
        .observed_world
        .is_some_and(|observed| observed.progressed);
    let is_at_checkpoint = match highest_step(statuses) {
        Some(step) => step <= running.job.committed_step(),
        None => has_reports && world.recovery.is_none() && !has_progressed,
    };
    let is_unreachable = |status: &RankStatus<'_>| matches!(status, RankStatus::Unreachable(_));
    let may_be_active = |status: &RankStatus<'_>| is_active(status) || is_unreachable(status);
    let mut groups = statuses.chunks_exact(sizes.group);
    let may_survive =
        sizes.groups.has_shadows || groups.any(|group| group.iter().all(may_be_active));
    statuses
        .iter()
        .position(is_unreachable)
        .filter(|_| may_survive && !is_at_checkpoint)
}

/// Returns the highest step that any rank has reported.
pub(crate) fn highest_step(statuses: &[RankStatus<'_>]) -> Option<Step> {
    let steps = statuses.iter().filter_map(|status| match status {
        RankStatus::Closed(report) => report.step,
        _ => None,
    });
    steps.max()
}

fn is_active(status: &RankStatus<'_>) -> bool {
    matches!(status, RankStatus::Closed(report) if report.group.is_active)
}

fn shadow_holders(statuses: &[RankStatus<'_>], step: Step) -> Vec<BTreeSet<usize>> {
    let mut by_size: BTreeMap<u32, BTreeMap<u32, BTreeSet<usize>>> = BTreeMap::new();
    for (rank, status) in statuses.iter().enumerate() {
        let RankStatus::Closed(report) = status else {
            continue;
        };
        for copy in &report.group.shadows {
            if copy.step == step && copy.position < copy.group_size {
                let positions = by_size.entry(copy.group_size).or_default();
                positions.entry(copy.position).or_default().insert(rank);
            }
        }
    }
    let complete = by_size
        .into_iter()
        .find(|(size, positions)| positions.len() == *size as usize);
    complete.map_or_else(Vec::new, |(_, positions)| positions.into_values().collect())
}
