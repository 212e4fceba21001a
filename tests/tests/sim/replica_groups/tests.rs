//! Runs seeds of the replica group simulation.
//!
//! ```text
//! # One seed, with its log:
//! SIM_SEED=7 cargo test -p muster-tests --test sim replica_groups::tests::log -- --nocapture
//! # A range of seeds:
//! SIM_SEEDS=0..5000 cargo test -p muster-tests --test sim replica_groups -- --ignored --nocapture
//! ```

use super::run;
use crate::env::PlantedBug;

fn check_seeds(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        if let Some(violation) = run(seed, None, PlantedBug::NoBug, false).violation {
            panic!(
                "seed {seed}: {violation}\nto reproduce:\n    SIM_SEED={seed} cargo test \
                 -p muster-tests --test sim replica_groups::tests::log -- --nocapture"
            );
        }
    }
}

#[test]
fn groups_reach_the_same_final_state_under_random_faults() {
    check_seeds(0..100);
}

#[test]
fn group_that_loses_a_rank_while_it_is_drained_loses_no_step() {
    check_seeds([702]);
}

#[test]
fn rank_that_skips_a_missed_action_causes_a_deadlock() {
    let found = (0..200).find_map(|seed| {
        let violation = run(seed, Some(1), PlantedBug::SkipMissedAction, false).violation?;
        violation.contains("deadlock").then_some((seed, violation))
    });
    println!("{found:?}");
    assert!(found.is_some(), "the planted bug was not detected");
}

/// Runs the seed in `SIM_SEED`, or seed 0, and prints its log.
#[test]
fn log() {
    crate::print_seed(run);
}

/// Runs the seeds in `SIM_SEEDS=from..to` and prints every one that fails.
#[test]
#[ignore = "takes minutes"]
fn range() {
    crate::check_seed_range(run);
}
