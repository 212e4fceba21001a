//! Decides whether a running world lives, closes, is healed by another one, or falls back to the
//! last checkpoint. Which ranks are in the next world is decided elsewhere.
//!
//! ```text
//!          a rank is gone, or closed the world; or it is to have other ranks
//! Lives -----------------------------------------------------------------------> Close
//!                       every rank is gone or missed, or has said what it holds
//! Close -----------------------------------------------------------------------> Heal
//!                            no rank that is left holds a state, and all others are gone
//!                                  ------------------------------------------> FallBack
//! ```

use super::next_world::{NextWorld, Survivor, survivors};
use super::rank_status::{RankStatus, RunningJob};
use super::verdict::{Closing, Verdict, closing};
use super::{balance, finish, poison, segments};
use crate::ids::Step;
use crate::state::{Phase, ProgramFailure, World};

/// Decides what becomes of the world of `running`.
pub(super) fn judge(running: &RunningJob<'_>) -> Verdict {
    let Some(world) = &running.job.world else {
        return Verdict::Lives;
    };
    if let Some(reason) = running.observed_world.and_then(|seen| seen.broken.as_ref()) {
        return Verdict::FallBack(reason.clone(), running.job.poison.clone());
    }
    let statuses = running.statuses(world);
    let Some(reason) = why_broken(&statuses, running.program_failure()) else {
        return match why_reconfigured(running, world, &statuses) {
            Some(reason) => Verdict::Close(Closing::BehindStep(reason), None),
            None => Verdict::Lives,
        };
    };
    let close = |why: String| Verdict::Close(closing(&statuses, reason.clone()), Some(why));
    let owes = |status: &RankStatus<'_>| matches!(status, RankStatus::Alive | RankStatus::Silent);
    if let Some(rank) = statuses.iter().position(owes) {
        let worker = &world.ranks[rank].seat.worker;
        let what = format!("{reason}; waits for what rank {rank} on {worker} holds");
        return close(what);
    }
    let survivors = survivors(world, &statuses);
    let Some(step) = survivors.iter().filter_map(|one| one.closed.step).max() else {
        // Silence proves no death: a rank that is only missed may come back with the last state.
        let is_missed = |status: &RankStatus<'_>| matches!(status, RankStatus::Missed(_));
        if let Some(rank) = statuses.iter().position(is_missed) {
            let worker = &world.ranks[rank].seat.worker;
            return close(format!(
                "{reason}; waits for rank {rank} on {worker}, since nobody who is there has a state"
            ));
        }
        let is_given_up = running.job.abandoned == Some(world.generation);
        let reason = match is_given_up {
            true => format!(
                "{reason}; an operator said that the ranks which are missed will not come back"
            ),
            false => reason,
        };
        let poison = match last_step(running, world) {
            Some(step) => poison::next(running, world, &statuses, step, &[]),
            None => running.job.poison.clone(),
        };
        return Verdict::FallBack(reason, poison);
    };
    if let Some(segment) = lost_segment(running, &survivors, step) {
        let is_missed = |status: &RankStatus<'_>| matches!(status, RankStatus::Missed(_));
        if let Some(rank) = statuses.iter().position(is_missed) {
            let worker = &world.ranks[rank].seat.worker;
            return close(format!(
                "{reason}; waits for rank {rank} on {worker}, since nobody who is there has segment \
                 {segment} of the optimizer's state"
            ));
        }
        let poison = poison::next(running, world, &statuses, step, &[]);
        let reason = format!("{reason}; with it went segment {segment} of the optimizer's state");
        return Verdict::FallBack(reason, poison);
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

/// A segment of the optimizer's state that none of the ranks has which go on from `step`.
fn lost_segment(running: &RunningJob<'_>, survivors: &[Survivor<'_>], step: Step) -> Option<u32> {
    if !running.job.spec.workers.redundancy.is_shared() {
        return None;
    }
    let closed: Vec<_> = survivors.iter().map(|one| one.closed).collect();
    let kept = finish::kept(&closed, step);
    segments::lost(kept.into_iter()).first().copied()
}

/// Why a world cannot go on, if so. A lost rank explains more than the ranks that noticed the loss.
fn why_broken(statuses: &[RankStatus<'_>], failure: Option<ProgramFailure>) -> Option<String> {
    let ranks = || statuses.iter().enumerate();
    let gone = ranks().find_map(|(rank, status)| match status {
        RankStatus::Gone(how) => Some(format!("rank {rank} is gone: {how}")),
        _ => None,
    });
    let missed = || {
        ranks().find_map(|(rank, status)| match status {
            RankStatus::Missed(how) => Some(format!("rank {rank} is lost: {how}")),
            _ => None,
        })
    };
    let failed = || match statuses.get(failure?.rank.0 as usize)? {
        RankStatus::Closed(closed) => Some(closed.why.clone()),
        _ => None,
    };
    let closed = || {
        let closed = ranks().filter_map(|(_, status)| match status {
            RankStatus::Closed(closed) => Some(closed),
            _ => None,
        });
        // A rank that misses a peer knows more than one that was told to close, and who was told says it again at
        // greater length.
        let first = closed.min_by_key(|closed| (closed.lost.is_empty(), closed.why.len()));
        first.map(|closed| closed.why.clone())
    };
    gone.or_else(missed).or_else(failed).or_else(closed)
}

/// Why a world that lives is to be followed by one with other ranks or another division of shards,
/// if so.
fn why_reconfigured(
    running: &RunningJob<'_>,
    world: &World,
    statuses: &[RankStatus<'_>],
) -> Option<String> {
    // A silent rank cannot be asked what it holds, and would be lost by the change.
    let is_silent = |status: &RankStatus<'_>| matches!(status, RankStatus::Silent);
    if !matches!(running.job.phase, Phase::Running) || statuses.iter().any(is_silent) {
        return None;
    }
    let (min, max) = running.bounds();
    let size = world.ranks.len();
    let (leaving, staying): (Vec<_>, Vec<_>) = world
        .ranks
        .iter()
        .partition(|rank| running.must_leave(&rank.seat.worker));
    let ready = running.entering(&staying.iter().map(|rank| rank.process).collect());
    // With one shard there is no room for the rank that takes over beside the one that leaves.
    let can_hand_over = !staying.is_empty() || running.job.spec.num_shards > 1;
    if let Some(first) = leaving.first()
        && staying.len() + ready.len() >= min
        && can_hand_over
    {
        return Some(format!("worker {} is drained", first.seat.worker));
    }
    if size > max {
        return Some(format!("the job is scaled to {max} ranks"));
    }
    if let Some(entering) = ready.first().filter(|_| size < max) {
        let worker = &running.job.standbys[entering].worker;
        return Some(format!("a rank on {worker} enters"));
    }
    let uneven = balance::uneven(running).filter(|uneven| uneven.is_persistent);
    uneven.map(|uneven| uneven.reason)
}

/// The step at which a world's ranks died, where none of them is left to report it.
fn last_step(running: &RunningJob<'_>, world: &World) -> Option<Step> {
    let observed_world = running.observed_world?;
    let applied = observed_world
        .applied
        .filter(|step| *step >= world.first_step);
    applied.or_else(|| (!observed_world.progressed).then_some(world.first_step))
}
