//! Checks which standbys join a recovering world, and generates their progress.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::ids::{ProcessId, WorkerName};
use crate::plan::{ObservedWorld, Standby};
use crate::state::{Job, Placement, World};

/// Generates a standby's progress from a random number.
pub(super) fn drawn(random: u32, known: &Job) -> Standby {
    if random.is_multiple_of(5) {
        return Standby::Ready;
    }
    let all = (1..=known.newest_process.0).map(ProcessId);
    let reached = all.filter(|other| random >> (other.0 % 16) & 0x300 != 0);
    Standby::Follows {
        reached: reached.collect(),
    }
}

/// Checks that `rank` may join `world`: either it follows the job's steps and reaches all other
/// ranks, or the world would be too small without it.
pub(super) fn check(
    draining: &BTreeSet<WorkerName>,
    known: &Job,
    seen: &ObservedWorld,
    world: &World,
    rank: &Placement,
) -> Result<(), TestCaseError> {
    let standby = seen.standbys.get(&rank.process);
    let waits = matches!(standby, Some(Standby::Ready | Standby::Follows { .. }));
    prop_assert!(waits, "{standby:?}");
    if !known.spec.standbys_follow() {
        return Ok(());
    }
    let reaches = |one: &Placement, other: &Placement| {
        let standby = seen.standbys.get(&one.process);
        matches!(standby, Some(Standby::Follows { reached }) if reached.contains(&other.process))
    };
    let drains = |one: &&Placement| {
        let worker = &one.seat.worker;
        draining.contains(worker) || known.distrusted.contains_key(worker)
    };
    let mut staying = world.ranks.iter().filter(|one| !drains(one));
    // After a rank failure, standbys with unknown connectivity may join too.
    let mut old = known.world.iter().flat_map(|old| &old.ranks);
    let has_failed = old.any(|one| !world.has(one.process));
    let begins =
        |one: &Placement| has_failed && seen.standbys.get(&one.process) == Some(&Standby::Ready);
    let follows = staying.clone().all(|other| {
        let reach = || reaches(rank, other) || reaches(other, rank);
        other == rank || begins(rank) || begins(other) || reach()
    });
    // A standby that would delay the other ranks joins only if they are too few.
    let is_needed = staying.by_ref().count() <= known.spec.workers.min as usize;
    prop_assert!(follows || is_needed);
    Ok(())
}
