//! Detects a logical shard that crashes every rank that computes it. Random failures look
//! different: they hit different shards each time, or a surviving rank later computes the shard
//! without crashing.

use muster_cluster::ids::Step;
use muster_cluster::state::{Job, Outcome, SuspectShards, World};
use muster_cluster::tree::{self, IndexRange};

use super::observed_world::ObservedWorld;
use super::rank_status::{RankStatus, RunningJob};

/// A job fails after this many consecutive worlds have lost a rank on the same shard of the same
/// step.
pub const MAX_SUSPECT_WORLDS: u32 = 5;

/// Returns the suspected shards after `world` has lost ranks at `step`, if any. `computed` are the
/// shards of that step that survivors computed without crashing. Rolling back does not reset the
/// suspected shards, because the job has yet to get past the failing step.
pub(super) fn next(
    running: &RunningJob<'_>,
    world: &World,
    statuses: &[RankStatus<'_>],
    step: Step,
    computed: &[IndexRange],
) -> Option<SuspectShards> {
    let job = running.job;
    if job.spec.is_script() {
        // These ranks restart a program from the beginning and do not compute individual shards.
        return None;
    }
    let mut previous = job
        .suspect_shards
        .clone()
        .filter(|previous| previous.step >= step);
    if let Some(previous) = previous.as_mut().filter(|previous| previous.step == step) {
        previous.shards = tree::difference(&previous.shards, computed);
    }
    let previous = previous.filter(|previous| !previous.shards.is_empty());
    let workload_shards = running
        .observed_world
        .map_or(&[][..], |observations| &observations.shards);
    let shards = tree::difference(&suspects(world, workload_shards, statuses, step), computed);
    if shards.is_empty() {
        return previous;
    }
    let (previous_shards, num_previous) = previous
        .filter(|previous| previous.step == step)
        .map_or((Vec::new(), 0), |previous| {
            (previous.shards, previous.num_worlds)
        });
    // Ranks that fail for unrelated reasons usually have different shards.
    let common = tree::intersection(&previous_shards, &shards);
    let is_repeat = !common.is_empty();
    Some(SuspectShards {
        step,
        shards: if is_repeat { common } else { shards },
        num_worlds: if is_repeat {
            num_previous.saturating_add(1)
        } else {
            1
        },
    })
}

/// Returns the suspected shards after a job has lost its last replica group at `step`. The planner
/// does not know which shards a group computes, so all are suspected.
pub(super) fn after_lost_group(job: &Job, step: Step) -> SuspectShards {
    let previous = job
        .suspect_shards
        .as_ref()
        .filter(|previous| previous.step == step);
    SuspectShards {
        step,
        shards: vec![IndexRange::new(0, job.spec.num_shards)],
        num_worlds: previous.map_or(1, |previous| previous.num_worlds.saturating_add(1)),
    }
}

/// Returns the outcome of a job that keeps losing ranks on the same shard of the same step. The
/// reason includes the shard's samples, if known, and the last output of a failed rank.
pub(super) fn failure_outcome(
    job: &Job,
    observed_world: Option<&ObservedWorld>,
    suspect_shards: Option<&SuspectShards>,
    reason: &str,
) -> Option<Outcome> {
    let suspect_shards =
        suspect_shards.filter(|suspect_shards| suspect_shards.num_worlds >= MAX_SUSPECT_WORLDS)?;
    let name = |range: &IndexRange| match range.num_shards() {
        1 => range.start.to_string(),
        _ => range.to_string(),
    };
    let shards: Vec<String> = suspect_shards.shards.iter().map(name).collect();
    let samples = observed_world.map(|observations| samples(observations, suspect_shards));
    let tail = observed_world.map(|observations| log_tail(&observations.log_tail));
    let loss = match job.spec.groups() {
        Some(_) => "every replica group at".to_owned(),
        None => format!("a rank that was assigned shard {} of", shards.join(", ")),
    };
    let reason = format!(
        "{} consecutive attempts lost {loss} step {}{}; last failure: {reason}{}",
        suspect_shards.num_worlds,
        suspect_shards.step,
        samples.unwrap_or_default(),
        tail.unwrap_or_default(),
    );
    Some(job.failed(
        reason,
        observed_world.and_then(|observations| observations.program_failure),
    ))
}

/// Lists the first samples of the suspected shards, in parentheses; empty if they are unknown.
fn samples(observed_world: &ObservedWorld, suspect_shards: &SuspectShards) -> String {
    let suspect = observed_world.suspect_samples.as_ref();
    let suspect = suspect.filter(|suspect| suspect.step == suspect_shards.step);
    let rows = suspect.into_iter().flat_map(|suspect| &suspect.rows);
    let is_suspected = |shard: u32| {
        let mut ranges = suspect_shards.shards.iter();
        ranges.any(|range| range.start <= shard && shard < range.end)
    };
    let rows = rows.filter(|(shard, rows)| is_suspected(**shard) && !rows.is_empty());
    let parts = rows.map(|(shard, rows)| {
        let rows: Vec<String> = rows.iter().map(ToString::to_string).collect();
        format!("shard {shard} starts with rows {}", rows.join(", "))
    });
    let parts: Vec<String> = parts.collect();
    match parts.as_slice() {
        [] => String::new(),
        parts => format!(" ({} of the data, counted from 0)", parts.join(", ")),
    }
}

/// Formats the last output lines of a process as a trailing clause; empty if it printed nothing.
fn log_tail(output: &str) -> String {
    const MAX_LINES: usize = 5;
    const MAX_CHARS: usize = 200;
    let lines = output
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty());
    let lines: Vec<String> = lines
        .map(|line| line.chars().take(MAX_CHARS).collect())
        .collect();
    match &lines[lines.len().saturating_sub(MAX_LINES)..] {
        [] => String::new(),
        lines => format!("; last log lines: {}", lines.join(" | ")),
    }
}

/// Returns the shards of `step` that were assigned to the lost ranks.
fn suspects(
    world: &World,
    workload_shards: &[IndexRange],
    statuses: &[RankStatus<'_>],
    step: Step,
) -> Vec<IndexRange> {
    let recovery = world
        .recovery
        .as_ref()
        .filter(|_| world.first_step == step)
        .map(|recovery| &recovery.parts);
    let is_lost = |status: &RankStatus<'_>| {
        matches!(status, RankStatus::Gone(_) | RankStatus::Unreachable(_))
    };
    let ranks = world.ranks.iter().zip(statuses).enumerate();
    let lost = ranks.filter(|(_, (_, status))| is_lost(status));
    let shards = lost.flat_map(|(rank, (placement, _))| {
        if let Some(shards) = workload_shards.get(rank) {
            return vec![*shards];
        }
        let part = recovery.and_then(|parts| parts.get(rank));
        part.map_or_else(|| vec![placement.shards], |part| part.shards.clone())
    });
    tree::union(&shards.collect::<Vec<_>>())
}
