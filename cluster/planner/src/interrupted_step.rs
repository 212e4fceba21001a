//! Plans how a world finishes the step that the previous world started: which gradients each rank
//! contributes, and which state it receives first. `next_world` chooses the ranks.
//!
//! Work is assigned in logical shards. Each surviving rank has sent a [`CloseReport`] that lists
//! the shards and the state that it has.

use muster_cluster::ids::{RankId, Step};
use muster_cluster::job::JobSpec;
use muster_cluster::state::{CatchUp, RankRecovery, RecoveryPlan};
use muster_cluster::tree::{self, IndexRange};

use super::observed_world::CloseReport;

/// The maximum number of ranks from which the training state is fetched concurrently.
const MAX_SOURCES: usize = 4;

/// Plans the step for a world of `survivors` followed by `num_joining` ranks that have no training
/// state yet. Gradients that were already computed are reused, and the missing shards are spread
/// evenly.
pub(super) fn plan_recovery_step(
    survivors: &[&CloseReport],
    num_joining: usize,
    step: Step,
    spec: &JobSpec,
) -> RecoveryPlan {
    let num_shards = spec.num_shards;
    let is_sharded = spec.workers.redundancy.shards_optimizer_state();
    let size = survivors.len() + num_joining;
    let mut parts = reuse_computed(survivors, step, num_shards);
    parts.resize(size, RankRecovery::default());
    assign_missing(&mut parts, num_shards);
    // With a sharded optimizer state, the transfer holds little more than the step number, so one
    // source suffices. A state for a device is loaded as it arrives, and the parts of further
    // sources would pile up in host memory meanwhile.
    let has_one_source = is_sharded || spec.has_resident_state();
    let max_sources = if has_one_source { 1 } else { MAX_SOURCES };
    plan_catch_up(&mut parts, survivors, step, max_sources);
    let is_evaluated = |report: &&CloseReport| report.step == Some(step) && report.evaluated;
    RecoveryPlan {
        evaluated: num_joining == 0 && survivors.iter().all(is_evaluated),
        gather: is_sharded
            && (parts.iter().any(|part| part.catch_up.is_some())
                || survivors
                    .iter()
                    .any(|report| !report.has_current_parameters)),
        moves: Vec::new(),
        parts,
    }
}

/// Returns the segments (fixed slices) of the optimizer state that each survivor has at `step`. A
/// rank that lags by one step counts if another rank can send it the reduced gradient to catch up.
pub(super) fn usable_segments<'a>(
    survivors: &[&'a CloseReport],
    step: Step,
) -> Vec<&'a [IndexRange]> {
    let has_reduced = |report: &&CloseReport| report.step == Some(step) && report.has_reduced;
    let can_catch_up = survivors.iter().any(has_reduced);
    let segments = |report: &&'a CloseReport| {
        let lag = report
            .step
            .and_then(|rank_step| step.0.checked_sub(rank_step.0));
        match lag {
            Some(0) => report.segments.as_slice(),
            Some(1) if can_catch_up => report.segments.as_slice(),
            _ => &[],
        }
    };
    survivors.iter().map(segments).collect()
}

/// Assigns each already computed shard of `step` to the lowest-numbered surviving rank that has its
/// gradient.
fn reuse_computed(survivors: &[&CloseReport], step: Step, num_shards: u32) -> Vec<RankRecovery> {
    let mut assigned: Vec<IndexRange> = Vec::new();
    let parts = survivors.iter().map(|report| {
        let shards = tree::difference(&computed_shards(report, step, num_shards), &assigned);
        assigned.extend(&shards);
        RankRecovery {
            shards,
            catch_up: None,
        }
    });
    parts.collect()
}

/// Returns the shards of `step` that a rank has computed, ignoring shard numbers out of range.
pub(super) fn computed_shards(
    report: &CloseReport,
    step: Step,
    num_shards: u32,
) -> Vec<IndexRange> {
    if report.step == Some(step) {
        tree::intersection(&report.shards, &[IndexRange::new(0, num_shards)])
    } else {
        Vec::new()
    }
}

/// Distributes the shards that no rank has computed over all ranks.
fn assign_missing(parts: &mut [RankRecovery], num_shards: u32) {
    let assigned: Vec<IndexRange> = parts.iter().flat_map(|part| part.shards.clone()).collect();
    let missing: Vec<u32> = tree::difference(&[IndexRange::new(0, num_shards)], &assigned)
        .into_iter()
        .flat_map(IndexRange::shards)
        .collect();
    let base = missing.len() / parts.len();
    let num_longer = missing.len() % parts.len();
    let count = |part: &RankRecovery| {
        part.shards
            .iter()
            .map(|range| range.num_shards())
            .sum::<u32>()
    };
    // Ranks with the fewest shards come first, so they get the longer ranges.
    let mut order: Vec<usize> = (0..parts.len()).collect();
    order.sort_by_key(|rank| (count(&parts[*rank]), *rank));
    let mut rest = missing.as_slice();
    for (position, rank) in order.into_iter().enumerate() {
        let (share, others) = rest.split_at(base + usize::from(position < num_longer));
        rest = others;
        let shards = &mut parts[rank].shards;
        shards.extend(share.iter().map(|shard| IndexRange::new(*shard, shard + 1)));
        *shards = tree::union(shards);
    }
}

/// Assigns a catch-up transfer to each rank that has not reached `step`. A rank that lags by one
/// step gets the previous step's reduced gradient, if another rank still has it. Any other rank
/// gets the entire state.
fn plan_catch_up(
    parts: &mut [RankRecovery],
    survivors: &[&CloseReport],
    step: Step,
    max_sources: usize,
) {
    let at_step = || {
        let ranks = (0u32..).map(RankId).zip(survivors);
        ranks.filter(|(_, report)| report.step == Some(step))
    };
    let states: Vec<RankId> = at_step().map(|(rank, _)| rank).collect();
    let reduced = at_step().filter(|(_, report)| report.has_reduced);
    let reduced: Vec<RankId> = reduced.map(|(rank, _)| rank).collect();
    // Receivers are spread over the senders round-robin.
    let mut next_reduced = reduced.iter().cycle();
    let mut num_receivers = 0;
    for (rank, part) in parts.iter_mut().enumerate() {
        let rank_step = survivors.get(rank).and_then(|report| report.step);
        let lag = rank_step.and_then(|rank_step| step.0.checked_sub(rank_step.0));
        let from = if lag == Some(1) {
            next_reduced.next()
        } else {
            None
        };
        part.catch_up = match (lag, from) {
            (Some(0), _) => None,
            (_, Some(from)) => Some(CatchUp::Reduced { from: *from }),
            (_, None) => {
                let first = num_receivers * max_sources % states.len().max(1);
                num_receivers += 1;
                let from = states.iter().cycle().skip(first);
                let from = from.take(states.len().min(max_sources));
                Some(CatchUp::State {
                    from: from.copied().collect(),
                })
            }
        };
    }
}
