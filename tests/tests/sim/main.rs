//! A whole cluster on one thread, one clock and one seed: ranks, workers and one, three or five
//! coordinators, made of the product's machines, trainer and engine of a rank, and of models of the shells
//! around them, on a network and disks that fail.
//!
//! 1. [`cluster`]: the run of a seed. [`faults`]: what goes wrong in it. [`oracle`]: what must hold.
//!    [`clients`]: what people ask for.
//! 2. [`control`]: the group of coordinators, what goes wrong with it, and its operator.
//! 3. [`coordinator`], [`worker`], [`rank`], [`group`]: the shells' models around the machines.
//! 4. [`net`], [`files`], [`model`] and [`mixer`], [`rng`]: time, a disk, what is trained, chance. [`job`]: what coordinators know
//!    of it.
//!
//! ```text
//! SIM_SEED=7 cargo test -p muster-tests --test sim one_seed -- --nocapture          one seed, with its log
//! SIM_GROUP=5 SIM_SEED=7 cargo test -p muster-tests --test sim one_seed -- --nocapture   with five coordinators
//! SIM_SEEDS=0..2000 cargo test -p muster-tests --test sim many_seeds -- --ignored --nocapture
//! ```

#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot go on fails, and says where"
)]

mod clients;
mod cluster;
mod control;
mod coordinator;
mod env;
mod faults;
mod files;
mod group;
mod job;
mod mixer;
mod model;
mod net;
mod oracle;
mod rank;
mod rng;
mod worker;

use cluster::{Report, run};
use env::PlantedBug;

/// Fails with the one command that shows what happened.
fn check(seed: u64, size: Option<u64>) -> Report {
    let report = run(seed, size, PlantedBug::Nothing, false);
    if let Some(violation) = &report.violation {
        panic!(
            "seed {seed}: {violation}\nto see it:\n    {group}SIM_SEED={seed} cargo test -p muster-tests \
             --test sim one_seed -- --nocapture",
            group = size
                .map(|size| format!("SIM_GROUP={size} "))
                .unwrap_or_default(),
        );
    }
    report
}

#[test]
fn whatever_happens_the_job_ends_in_the_same_state() {
    for seed in 0..60 {
        check(seed, None);
    }
}

/// In these a rank dies while it applies the first step behind a move, and the segment's other holder soon after.
#[test]
fn a_moved_segment_stays_where_it_was_until_all_have_made_a_step() {
    for seed in [1840, 4226] {
        check(seed, None);
    }
}

#[test]
fn a_seed_is_the_same_run_every_time() {
    for seed in 0..3 {
        let [first, second] = [(); 2].map(|()| run(seed, None, PlantedBug::Nothing, true));
        assert!(first.log == second.log, "seed {seed} differs from itself");
        assert!(first.log.len() > 100, "seed {seed} tells something");
    }
}

/// A model that cannot find a bug proves nothing. `words` are of the violation that it leads to.
fn check_is_noticed(bugs: &[(PlantedBug, &str)]) {
    for (bug, words) in bugs {
        // One coordinator is enough where only ranks matter, and takes less time.
        let size = bug.is_of_segments().then_some(1);
        let found = (0..400).find_map(|seed| {
            let violation = run(seed, size, *bug, false).violation?;
            violation.contains(words).then_some((seed, violation))
        });
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "{bug:?} was not noticed");
    }
}

#[test]
fn planted_bugs_are_noticed() {
    check_is_noticed(&[
        (PlantedBug::ApplyWhenClosed, ""),
        (PlantedBug::AnyGeneration, ""),
        (PlantedBug::CountTheDead, "another state"),
        (PlantedBug::ReportEarly, "the records of history"),
        (PlantedBug::AnswerBeforeSync, ""),
        (PlantedBug::ComeBackEmpty, ""),
        (PlantedBug::AnyHistory, "the records of history"),
    ]);
}

#[test]
fn planted_bugs_of_segments_are_noticed() {
    check_is_noticed(&[
        (PlantedBug::GiveUpWhenMoved, "somebody is alive"),
        (PlantedBug::FreeWithoutNotice, "and has not"),
        (PlantedBug::NotifyBeforeTaking, "and has not"),
        (PlantedBug::NotifyBeforeGathering, "parameters"),
        (PlantedBug::CopyWithoutParameters, "parameters"),
        (PlantedBug::KeepAll, "ends with the segments"),
        (PlantedBug::ForgetSums, "the sums of step"),
    ]);
}

/// How many coordinators `SIM_GROUP` asks for; the seed draws it where that is not given.
fn group() -> Option<u64> {
    let size = std::env::var("SIM_GROUP").ok()?;
    Some(size.parse().unwrap())
}

/// Shows the seed of `SIM_SEED`, if there is one.
#[test]
fn one_seed() {
    let Ok(seed) = std::env::var("SIM_SEED") else {
        return;
    };
    let report = run(seed.parse().unwrap(), group(), PlantedBug::Nothing, true);
    for line in &report.log {
        println!("{line}");
    }
    println!(
        "{} ms, {} events, {:?}",
        report.took / 1000,
        report.num_events,
        report.counts
    );
    assert_eq!(report.violation, None);
}

/// Runs the seeds of `SIM_SEEDS=from..to`, and names all that fail.
#[test]
#[ignore = "for hours, not for minutes"]
fn many_seeds() {
    let range = std::env::var("SIM_SEEDS").unwrap_or_else(|_| "0..1000".to_owned());
    let (from, to) = range.split_once("..").unwrap();
    let mut num_failed = 0;
    let mut total = oracle::Counts::default();
    for seed in from.parse::<u64>().unwrap()..to.parse().unwrap() {
        let report = run(seed, group(), PlantedBug::Nothing, false);
        total += report.counts;
        if let Some(violation) = report.violation {
            num_failed += 1;
            println!("seed {seed}: {violation}");
        }
    }
    println!("{total:?}");
    assert_eq!(num_failed, 0, "seeds failed; SIM_SEED shows each");
}
