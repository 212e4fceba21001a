//! Decides whether a running world continues, closes, is recovered by a new world, or falls back to
//! the last checkpoint. Closing means that its ranks stop training and report their state.
//! `next_world` chooses the ranks of the new world.
//!
//! ```text
//!          a rank failed or closed the world, or the set of ranks must change
//! Healthy ---------------------------------------------------------------------> Close
//!            every rank has failed, is unreachable, or has reported its state
//! Close -----------------------------------------------------------------------> Recover
//!                            no surviving rank has a state, and all others have failed
//!                                  ------------------------------------------> FallBack
//! ```

use muster_cluster::ids::{RankId, Step};
use muster_cluster::segment_assignment;
use muster_cluster::state::{Phase, World};
use muster_cluster::text::format_count;

use super::groups::capacity::Sizes;
use super::groups::resize;
use super::next_world::{self, NextWorld, Survivor, survivors};
use super::rank_status::{RankStatus, RunningJob};
use super::verdict::{CloseDirective, Verdict, closing};
use super::{balance, interrupted_step, suspect_shards};

/// Decides what happens to the world of `running`.
pub(super) fn decide(running: &RunningJob<'_>) -> Verdict {
    let Some(world) = &running.job.world else {
        return Verdict::Healthy;
    };
    if let Some(reason) = running
        .observed_world
        .and_then(|observations| observations.unrecoverable_reason.as_ref())
    {
        return Verdict::FallBack(reason.clone(), running.job.suspect_shards.clone());
    }
    let statuses = running.statuses(world);
    let groups = running.job.spec.groups();
    let group_sizes = groups.map(|groups| Sizes::new(running, world, groups));
    let Some(reason) = failure_reason(running, world, &statuses) else {
        if let Some(sizes) = group_sizes {
            return resize::decide(running, world, &statuses, sizes);
        }
        // The script there has its signal already. Its peers need theirs at once, to save with it.
        let mut workers = world.ranks.iter().map(|rank| &rank.location.worker);
        if running.job.phase == Phase::Running
            && let Some(worker) = workers.find(|it| running.is_script_leaving(it))
        {
            let reason = format!("{worker} is shutting down");
            return Verdict::Close(CloseDirective::Now(reason), None);
        }
        return match reconfiguration_reason(running, world, &statuses) {
            Some(reason) => Verdict::Close(CloseDirective::AfterStep(reason), None),
            None => Verdict::Healthy,
        };
    };
    let close =
        |wait_reason: String| Verdict::Close(closing(&statuses, reason.clone()), Some(wait_reason));
    let owes_report =
        |status: &RankStatus<'_>| matches!(status, RankStatus::Alive | RankStatus::Silent);
    if let Some(rank) = statuses.iter().position(owes_report) {
        let worker = &world.ranks[rank].location.worker;
        let message = format!("{reason}; waiting for rank {rank} on {worker} to report its state");
        return close(message);
    }
    if let Some(sizes) = group_sizes {
        return next_world::groups::decide(running, world, statuses, reason, sizes);
    }
    let survivors = survivors(world, &statuses);
    let Some(step) = survivors
        .iter()
        .filter_map(|survivor| survivor.report.step)
        .max()
    else {
        // A missed heartbeat does not prove a failure: an unreachable rank may return with the only
        // copy of the state. The ranks of a script have none.
        let is_unreachable = |status: &RankStatus<'_>| matches!(status, RankStatus::Unreachable(_));
        if !running.job.spec.is_script()
            && let Some(rank) = statuses.iter().position(is_unreachable)
        {
            let worker = &world.ranks[rank].location.worker;
            return close(format!(
                "{reason}; waiting for rank {rank} on {worker} because no reachable rank \
                 has the training state"
            ));
        }
        let is_abandoned = running.job.abandoned == Some(world.generation);
        let reason = if is_abandoned {
            format!("{reason}; an operator abandoned the unreachable ranks")
        } else {
            reason
        };
        let suspect_shards = match last_step(running, world) {
            Some(step) => suspect_shards::next(running, world, &statuses, step, &[]),
            None => running.job.suspect_shards.clone(),
        };
        return Verdict::FallBack(reason, suspect_shards);
    };
    if let Some(segment) = lost_segment(running, &survivors, step) {
        let is_unreachable = |status: &RankStatus<'_>| matches!(status, RankStatus::Unreachable(_));
        if let Some(rank) = statuses.iter().position(is_unreachable) {
            let worker = &world.ranks[rank].location.worker;
            return close(format!(
                "{reason}; waiting for rank {rank} on {worker} because no reachable rank \
                 has segment {segment} of the optimizer state"
            ));
        }
        let suspect_shards = suspect_shards::next(running, world, &statuses, step, &[]);
        let reason = format!("{reason}; segment {segment} of the optimizer state was lost");
        return Verdict::FallBack(reason, suspect_shards);
    }
    let next_world = NextWorld {
        running,
        closed_world: world,
        statuses,
        survivors,
        step,
        reason,
    };
    next_world.decide()
}

/// Returns a segment (fixed slice) of the optimizer state that no survivor has at `step`, if there
/// is one.
fn lost_segment(running: &RunningJob<'_>, survivors: &[Survivor<'_>], step: Step) -> Option<u32> {
    if !running.job.spec.workers.redundancy.shards_optimizer_state() {
        return None;
    }
    let reports: Vec<_> = survivors.iter().map(|survivor| survivor.report).collect();
    let usable = interrupted_step::usable_segments(&reports, step);
    segment_assignment::missing_segments(usable.into_iter())
        .first()
        .copied()
}

/// Returns the reason why a world cannot continue, if any. A lost rank is a better explanation than
/// the reports of the ranks that noticed the loss.
fn failure_reason(
    running: &RunningJob<'_>,
    world: &World,
    statuses: &[RankStatus<'_>],
) -> Option<String> {
    let failure = running.program_failure();
    let stopped_ranks = running.observed.stopped_ranks.get(running.name);
    let has_stopped =
        |rank: usize| stopped_ranks.is_some_and(|it| it.contains(&RankId(rank as u32)));
    let ranks = || statuses.iter().enumerate();
    let name = |rank: usize| format!("rank {rank} on {}", world.ranks[rank].location.worker);
    let gone = ranks().find_map(|(rank, status)| match status {
        RankStatus::Gone(cause) if !has_stopped(rank) => {
            Some(format!("{} failed ({cause})", name(rank)))
        }
        _ => None,
    });
    let stopped = || {
        let (rank, _) = ranks().find(|(_, status)| matches!(status, RankStatus::Gone(_)))?;
        Some(format!(
            "{} was shut down",
            world.ranks[rank].location.worker
        ))
    };
    let unreachable = || {
        ranks().find_map(|(rank, status)| match status {
            RankStatus::Unreachable(cause) => {
                Some(format!("lost contact with {} ({cause})", name(rank)))
            }
            _ => None,
        })
    };
    let failed = || match statuses.get(failure?.rank.0 as usize)? {
        RankStatus::Closed(report) => Some(report.reason.clone()),
        _ => None,
    };
    let first_report = || {
        let reports = ranks().filter_map(|(_, status)| match status {
            RankStatus::Closed(report) => Some(report),
            _ => None,
        });
        // Prefer the report of a rank that found a bad link or lost a peer. Break ties by the
        // shortest reason, because a rank that was ordered to close repeats the original reason
        // with a prefix.
        let first = reports.min_by_key(|report| {
            (
                report.isolated.is_empty(),
                report.lost.is_empty(),
                report.reason.len(),
            )
        });
        first.map(|report| report.reason.clone())
    };
    gone.or_else(unreachable)
        .or_else(stopped)
        .or_else(failed)
        .or_else(first_report)
}

/// Returns the reason why a healthy world should be replaced by one with different ranks or a
/// different split of the batch, if any.
fn reconfiguration_reason(
    running: &RunningJob<'_>,
    world: &World,
    statuses: &[RankStatus<'_>],
) -> Option<String> {
    // A rank on a disconnected worker cannot report its state, so reconfiguring now would drop that
    // rank.
    let is_silent = |status: &RankStatus<'_>| matches!(status, RankStatus::Silent);
    if !matches!(running.job.phase, Phase::Running) || statuses.iter().any(is_silent) {
        return None;
    }
    let (min, max) = running.bounds();
    let size = world.ranks.len();
    let (leaving, staying): (Vec<_>, Vec<_>) = world
        .ranks
        .iter()
        .partition(|rank| running.must_leave(&rank.location.worker));
    let ready = running.joinable_standbys(&staying.iter().map(|rank| rank.process).collect());
    // Every rank needs a logical shard (slice of the global batch). With only one shard, a world
    // cannot contain both the leaving rank and its replacement; see `relocation`.
    let can_hand_over = !staying.is_empty() || running.job.spec.num_shards > 1;
    if let Some(first) = leaving.first()
        && staying.len() + ready.len() >= min
        && can_hand_over
    {
        return Some(running.leave_reason(&first.location.worker));
    }
    if size > max {
        let ranks = format_count(max as u64, "rank");
        let cause = running.limit.map_or("", |limit| limit.cause);
        return Some(
            format!("scaling down to {ranks} {cause}")
                .trim_end()
                .to_owned(),
        );
    }
    if let Some(joining) = ready.first().filter(|_| size < max) {
        let worker = &running.job.standbys[joining].worker;
        return Some(format!("{worker} is ready to join"));
    }
    let imbalance = balance::find_imbalance(running).filter(|imbalance| imbalance.is_persistent);
    imbalance.map(|imbalance| imbalance.reason)
}

/// Returns the step at which a world failed. Used when no rank is left to report the step.
fn last_step(running: &RunningJob<'_>, world: &World) -> Option<Step> {
    let observed_world = running.observed_world?;
    let applied = observed_world
        .applied_steps
        .filter(|step| *step >= world.first_step);
    applied.or_else(|| (!observed_world.progressed).then_some(world.first_step))
}
