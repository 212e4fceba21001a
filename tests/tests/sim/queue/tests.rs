//! Runs seeds of the queue simulation.
//!
//! ```text
//! # One seed, with its log:
//! SIM_SEED=7 cargo test -p muster-tests --test sim logged_seed -- --nocapture
//! # A range of seeds:
//! SIM_SEEDS=0..5000 cargo test -p muster-tests --test sim seed_range -- --ignored --nocapture
//! ```

use super::coverage::{Coverage, Notable};
use super::run;
use crate::env::PlantedBug;

fn check_seeds(seeds: impl IntoIterator<Item = u64>) -> Coverage {
    let mut coverage = Coverage::default();
    for seed in seeds {
        let report = run(seed, None, PlantedBug::NoBug, false);
        if let Some(violation) = &report.violation {
            panic!(
                "seed {seed}: {violation}\nto reproduce:\n    SIM_SEED={seed} cargo test \
                 -p muster-tests --test sim logged_seed -- --nocapture"
            );
        }
        coverage.add_seed(&report.coverage);
    }
    coverage
}

#[test]
fn caps_and_quotas_hold_under_preemption_and_faults() {
    let coverage = check_seeds(0..30);
    println!("{coverage}");
    for event in [
        Notable::Shrink,
        Notable::Suspension,
        Notable::Reclaim,
        Notable::LeaderChange,
        Notable::SnapshotRestart,
        Notable::LoweredCap,
        Notable::Hold,
        Notable::TimeLimit,
        Notable::FailedDependency,
    ] {
        assert!(coverage.has(event), "no seed had {event:?}: {coverage}");
    }
}

/// With this seed, the leader defers a job's restart from its checkpoint, while another job needs a
/// device that the restart would release.
#[test]
fn devices_of_a_lost_world_stay_taken_until_its_successor_is_committed() {
    check_seeds([129]);
}

/// With this seed, the queue stops a job that is retrying its final checkpoint on a full disk.
#[test]
fn eviction_does_not_abandon_a_final_checkpoint() {
    check_seeds([527]);
}

/// With this seed, a job backfills within its team's quota, on devices that a borrower with a
/// higher priority would otherwise take.
#[test]
fn borrower_does_not_start_only_to_be_suspended() {
    check_seeds([2402]);
}

#[test]
fn ignored_policy_settings_are_detected() {
    // The search starts at a seed that is known to trigger the bug, to save time.
    for (bug, first, expected) in [
        (PlantedBug::IgnoreQuotas, 6, "WaitsWithinQuota"),
        (PlantedBug::IgnoreCaps, 4, "exceeds its cap"),
        (PlantedBug::IgnoreMinRunTime, 21, "minimum run time"),
    ] {
        let found = (first..200).find_map(|seed| {
            let violation = run(seed, Some(1), bug, false).violation?;
            violation.contains(expected).then_some((seed, violation))
        });
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "{bug:?} was not detected");
    }
}

/// Runs the seed in `SIM_SEED`, or seed 0, and prints its log.
#[test]
fn logged_seed() {
    crate::print_seed(run);
}

/// Runs the seeds in `SIM_SEEDS=from..to` and prints every one that fails.
#[test]
#[ignore = "5,000 seeds take about 20 minutes"]
fn seed_range() {
    crate::check_seed_range(run);
}
