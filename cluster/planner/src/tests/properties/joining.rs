//! Checks which standbys (waiting processes) join a job's next world during a recovery, and
//! generates their progress.

use std::collections::BTreeSet;

use muster_cluster::ids::{ProcessId, WorkerName};
use muster_cluster::state::{Job, Placement, World};
use proptest::prelude::*;

use crate::{ObservedWorld, Standby};

/// Generates a standby's progress from a random number.
pub(super) fn random_standby(random: u32, job_state: &Job) -> Standby {
    if random.is_multiple_of(5) {
        return Standby::Ready;
    }
    let processes = (1..=job_state.newest_process.0).map(ProcessId);
    let reached = processes.filter(|other| random >> (other.0 % 16) & 0x300 != 0);
    Standby::Following {
        reached: reached.collect(),
    }
}

/// Checks that `rank` may join `world`: either it replicates the job's steps and reaches all other
/// ranks, or the world would be too small without it.
pub(super) fn check(
    draining: &BTreeSet<WorkerName>,
    job_state: &Job,
    observations: &ObservedWorld,
    world: &World,
    rank: &Placement,
) -> Result<(), TestCaseError> {
    let standby = observations.standbys.get(&rank.process);
    let is_waiting = matches!(standby, Some(Standby::Ready | Standby::Following { .. }));
    prop_assert!(is_waiting, "{standby:?}");
    if !job_state.spec.standbys_replicate_steps() {
        return Ok(());
    }
    let reaches = |placement: &Placement, other: &Placement| {
        let standby = observations.standbys.get(&placement.process);
        matches!(standby, Some(Standby::Following { reached }) if reached.contains(&other.process))
    };
    let must_leave = |placement: &&Placement| {
        let worker = &placement.location.worker;
        draining.contains(worker) || job_state.excluded_workers.contains_key(worker)
    };
    let mut staying = world
        .ranks
        .iter()
        .filter(|placement| !must_leave(placement));
    // After a rank failure, standbys with unknown connectivity may join too.
    let mut old = job_state.world.iter().flat_map(|old| &old.ranks);
    let has_failed = old.any(|placement| !world.has(placement.process));
    let has_unknown_connectivity = |placement: &Placement| {
        has_failed && observations.standbys.get(&placement.process) == Some(&Standby::Ready)
    };
    let reaches_all = staying.clone().all(|other| {
        let reach = || reaches(rank, other) || reaches(other, rank);
        other == rank
            || has_unknown_connectivity(rank)
            || has_unknown_connectivity(other)
            || reach()
    });
    // A standby that would delay the other ranks joins only if there are too few ranks without it.
    let is_needed = staying.by_ref().count() <= job_state.spec.workers.min as usize;
    prop_assert!(reaches_all || is_needed);
    Ok(())
}
