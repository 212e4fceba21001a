//! Tests that run the simulation over many seeds and check that it is deterministic.

use super::{Counts, Simulation, run};

/// Runs the range of seeds in the environment variable `SEEDS=from..to`.
#[test]
#[ignore = "takes several minutes"]
#[expect(
    clippy::disallowed_methods,
    reason = "the test reads its seed range from the environment"
)]
fn many_seeds() {
    let range = std::env::var("SEEDS").unwrap_or_else(|_| "0..5000".to_owned());
    let (from, to) = range.split_once("..").unwrap();
    let seeds = from.parse::<u64>().unwrap()..to.parse().unwrap();
    assert!(!seeds.is_empty(), "SEEDS={range} is empty");
    for seed in seeds {
        run(Simulation::new(seed));
    }
}

#[test]
fn group_stays_consistent_under_network_and_disk_faults() {
    let mut num_terms = 0;
    let mut num_acknowledged = 0;
    let mut totals = Counts::default();
    for seed in 0..100 {
        let simulation = run(Simulation::new(seed));
        num_terms += simulation.leader_of_term.len();
        num_acknowledged += simulation.acknowledged.len();
        let counts = &simulation.counts;
        totals.crashes += counts.crashes;
        totals.reads += counts.reads;
        totals.snapshots_sent += counts.snapshots_sent;
        totals.restores += counts.restores;
        totals.changes += counts.changes;
        totals.transfers += counts.transfers;
    }
    // Check that faults occurred and the group made progress. Otherwise the invariants would hold
    // trivially.
    println!("{num_terms} terms, {num_acknowledged} acknowledged, {totals:?}");
    assert!(num_terms > 300, "{num_terms} terms");
    assert!(num_acknowledged > 10_000, "{num_acknowledged} acknowledged");
    assert!(totals.crashes > 1000 && totals.reads > 1000, "{totals:?}");
    assert!(
        totals.restores > 100 && totals.changes > 100 && totals.transfers > 100,
        "{totals:?}"
    );
}

#[test]
fn same_seed_produces_the_same_run() {
    let output_hash = |seed| {
        let output_hash = Some(seed);
        run(Simulation {
            output_hash,
            ..Simulation::new(seed)
        })
        .output_hash
    };
    assert_eq!(output_hash(7), output_hash(7));
    assert_ne!(output_hash(7), output_hash(8));
}
