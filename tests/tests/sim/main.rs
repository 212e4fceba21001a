//! Deterministic simulation of a whole cluster with one thread, one clock and one seed. Ranks,
//! workers and one, three or five coordinators run the real state machines, trainer and rank
//! engine. Their IO layers, the network and the disks are simulated and subject to faults.
//!
//! 1. [`cluster`] runs a seed, [`faults`] injects faults, [`oracle`] checks invariants, and
//!    [`clients`] sends user requests.
//! 2. [`control`] simulates the coordinators' Raft group, its faults and its operator.
//! 3. [`coordinator`], [`worker`], [`rank`] and [`group`] simulate the IO layers.
//! 4. [`net`] is the clock and network, [`files`] the checkpoint disk, and [`rng`] the source of
//!    randomness. [`model`] and [`hash_model`] define what is trained, and [`job`] is the
//!    coordinators' view of it.
//! 5. [`queue`] runs several jobs of several teams, and has its own seeds.
//! 6. [`replica_groups`] runs programs that shard their model, also with its own seeds.
//!
//! ```text
//! # One seed, with its log:
//! SIM_SEED=7 cargo test -p muster-tests --test sim one_seed -- --nocapture
//! # The same seed with five coordinators:
//! SIM_GROUP=5 SIM_SEED=7 cargo test -p muster-tests --test sim one_seed -- --nocapture
//! # A range of seeds:
//! SIM_SEEDS=0..2000 cargo test -p muster-tests --test sim many_seeds -- --ignored --nocapture
//! ```

#![allow(
    clippy::unwrap_used,
    reason = "a panic fails the test and shows the location"
)]

mod clients;
mod cluster;
mod control;
mod coordinator;
mod env;
mod faults;
mod files;
mod group;
mod hash_model;
mod job;
mod model;
mod net;
mod oracle;
mod queue;
mod rank;
mod replica_groups;
mod rng;
mod worker;

use cluster::{Report, run};
use env::PlantedBug;

/// Runs a seed. On a violation, panics with the command that reproduces it.
fn check_seed(seed: u64, size: Option<u64>) -> Report {
    let report = run(seed, size, PlantedBug::NoBug, false);
    if let Some(violation) = &report.violation {
        panic!(
            "seed {seed}: {violation}\nto reproduce:\n    {group}SIM_SEED={seed} cargo test \
             -p muster-tests --test sim one_seed -- --nocapture",
            group = size
                .map(|size| format!("SIM_GROUP={size} "))
                .unwrap_or_default(),
        );
    }
    report
}

#[test]
fn job_reaches_same_final_state_under_random_faults() {
    for seed in 0..20 {
        check_seed(seed, None);
    }
}

/// With these seeds, a rank fails while applying the first step after a segment move, and the
/// segment's other holder fails soon afterwards.
#[test]
fn moved_segment_is_retained_until_all_ranks_complete_a_step() {
    for seed in [1840, 4226] {
        check_seed(seed, None);
    }
}

/// With this seed, a rank fails after a standby has applied its last step, but the other rank has
/// not. The standby joins that rank, and repeats the step with it.
#[test]
fn standby_that_is_ahead_of_the_survivors_adopts_their_state() {
    check_seed(2533, None);
}

#[test]
fn same_seed_produces_identical_run() {
    for seed in 0..3 {
        let [first, second] = [(); 2].map(|()| run(seed, None, PlantedBug::NoBug, true));
        assert!(first.log == second.log, "two runs of seed {seed} differ");
        assert!(first.log.len() > 100, "the log of seed {seed} is too short");
    }
}

/// Checks that the simulator detects each planted bug, so that a passing run is meaningful. Each
/// bug is paired with a substring of the expected violation.
fn check_detected(bugs: &[(PlantedBug, &str)]) {
    for (bug, expected) in bugs {
        // One coordinator is enough, and faster, for bugs that involve only ranks.
        let size = bug.needs_segments().then_some(1);
        // Few seeds trigger these bugs. The search starts at a known one, to save time. If a change
        // to the simulation makes this test slow, update them from its output.
        let first = match bug {
            PlantedBug::ApplyWhenClosed => 317,
            PlantedBug::IgnoreGeneration => 334,
            PlantedBug::IgnoreHistory => 70,
            PlantedBug::DiscardPartialSums => 77,
            PlantedBug::ReleaseSegmentsEarly => 36,
            _ => 0,
        };
        let found = (first..400).chain(0..first).find_map(|seed| {
            let violation = run(seed, size, *bug, false).violation?;
            violation.contains(expected).then_some((seed, violation))
        });
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "{bug:?} was not detected");
    }
}

#[test]
fn planted_bugs_are_detected() {
    check_detected(&[
        (PlantedBug::ApplyWhenClosed, ""),
        (PlantedBug::IgnoreGeneration, ""),
        (PlantedBug::CountFailedRankTwice, "different state"),
        (
            PlantedBug::ReportBeforeDurable,
            "durable records of history",
        ),
        (PlantedBug::ReplyBeforeSync, ""),
        (PlantedBug::RejoinWithEmptyDisk, ""),
        (PlantedBug::IgnoreHistory, "durable records of history"),
    ]);
}

#[test]
fn planted_segment_bugs_are_detected() {
    check_detected(&[
        (
            PlantedBug::ReleaseSegmentsEarly,
            "every segment has a live holder",
        ),
        (PlantedBug::FreeWithoutNotice, "but does not hold it"),
        (PlantedBug::NotifyBeforeReceiving, "but does not hold it"),
        (PlantedBug::NotifyBeforeGathering, "parameters"),
        (PlantedBug::CopyWithoutParameters, "parameters"),
        (PlantedBug::NeverReleaseSegments, "finished with segments"),
        (PlantedBug::DiscardPartialSums, "the sums of step"),
    ]);
}

/// Returns the number of coordinators set by `SIM_GROUP`. If it is unset, the number is derived
/// from the seed.
fn group_size() -> Option<u64> {
    let size = std::env::var("SIM_GROUP").ok()?;
    Some(size.parse().unwrap())
}

/// Runs the seed in `SIM_SEED`, or seed 0, and prints its log.
#[test]
fn one_seed() {
    print_seed(run);
}

/// A family of simulations: [`run`], [`queue::run`] or [`replica_groups::run`].
type Simulation = fn(u64, Option<u64>, PlantedBug, bool) -> Report;

fn print_seed(run: Simulation) {
    let seed = std::env::var("SIM_SEED").unwrap_or_else(|_| "0".to_owned());
    let report = run(seed.parse().unwrap(), group_size(), PlantedBug::NoBug, true);
    for line in &report.log {
        println!("{line}");
    }
    println!(
        "{} ms, {} events, {:?}",
        report.elapsed / 1000,
        report.num_events,
        report.counts
    );
    assert_eq!(report.violation, None);
}

/// Runs the seeds in `SIM_SEEDS=from..to` and prints every one that fails.
#[test]
#[ignore = "takes hours"]
fn many_seeds() {
    check_seed_range(run);
}

fn check_seed_range(run: Simulation) {
    let mut num_failed = 0;
    let mut total = oracle::Counts::default();
    let mut coverage = queue::Coverage::default();
    for seed in muster_tests::seed_range("SIM_SEEDS", 0..1000) {
        let report = run(seed, group_size(), PlantedBug::NoBug, false);
        total += report.counts;
        coverage.add_seed(&report.coverage);
        if let Some(violation) = report.violation {
            num_failed += 1;
            println!("seed {seed}: {violation}");
        }
    }
    println!("{total:?}\n{coverage}");
    assert_eq!(
        num_failed, 0,
        "some seeds failed; rerun each with SIM_SEED to see its log"
    );
}
