//! A real autoscaler against the real coordinator core and the real placement of files. Faults occur
//! for an hour: restores, retention, expired logins, crashed workers, and the loss of all machines.
//! No stored result may be lost, and every machine that stays must raise an alert.
//!
//! The workers and the transfers of files are models, and so is the leader's survey of a worker.
//!
//! ```text
//! SIM_SEEDS=0..5000 cargo test -p muster-autoscale stored_results::seed_range -- --ignored --nocapture
//! ```

mod files;
mod leader;
mod machines;
mod scaling;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use muster_autoscale::Autoscaler;
use muster_cluster::splitmix::SplitMix64;
use muster_coordinator_core::Snapshot;

use self::leader::Leader;
use self::machines::Machine;
use crate::{HOUR_MS, MINUTE_MS};

const TICK_MS: u64 = 5_000;
const FAULTS_END_MS: u64 = HOUR_MS;
const END_MS: u64 = FAULTS_END_MS + 40 * MINUTE_MS;
const MAX_END_MS: u64 = 6 * HOUR_MS;
/// The time within which a machine must be released or reported after its last job.
const RELEASE_MS: u64 = 15 * MINUTE_MS;

/// A fault of an earlier release, which the simulation must find.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlantedBug {
    None,
    MachinesSeemToLast,
    RestoreGoesUnnoticed,
}

struct World {
    seed: u64,
    bug: PlantedBug,
    rng: SplitMix64,
    now_ms: u64,
    leader: Leader,
    autoscaler: Autoscaler,
    to_examine: BTreeSet<String>,
    /// The time until which the autoscaler's login is refused.
    expired_until_ms: u64,
    /// Every machine that was ever created. The position is its id.
    machines: Vec<Machine>,
    coordinator_files: BTreeSet<String>,
    /// The archives that the log has recorded since the coordinators last lost their disk.
    reported: BTreeSet<String>,
    /// The latest backup, and its time.
    backup: (Snapshot, u64),
    counts: BTreeMap<&'static str, u64>,
}

impl World {
    fn new(seed: u64, bug: PlantedBug) -> Self {
        let leader = Leader::new();
        Self {
            seed,
            bug,
            rng: SplitMix64::new(seed),
            now_ms: 0,
            autoscaler: scaling::start(&leader),
            backup: (leader.core.replicated().snapshot(), 0),
            leader,
            to_examine: BTreeSet::new(),
            expired_until_ms: 0,
            machines: Vec::new(),
            coordinator_files: BTreeSet::new(),
            reported: BTreeSet::new(),
            counts: BTreeMap::new(),
        }
    }

    fn tick(&mut self) {
        self.now_ms += TICK_MS;
        self.leader.advance(TICK_MS);
        if self.occurs("submission", 25) {
            self.leader.submit(&format!("j{}", self.now_ms));
        }
        if self.occurs("backup", 300) {
            self.backup = (self.leader.core.replicated().snapshot(), self.now_ms);
        }
        if self.occurs("restore", 500) {
            self.restore();
        }
        if self.occurs("retention", 100) {
            self.leader.apply_retention();
        }
        if self.occurs("expired login", 400) {
            self.expired_until_ms = self.now_ms + self.rng.below(10 * MINUTE_MS);
        }
        if self.occurs("autoscaler restart", 400) {
            self.autoscaler = scaling::start(&self.leader);
        }
        if self.occurs("loss of all machines", 300) {
            self.reclaim_all();
        }
        self.tick_machines();
        self.store_outputs();
        self.repair();
        self.scale();
    }

    /// The coordinators lose their disk. Machines that the backup does not know cannot log in.
    fn restore(&mut self) {
        self.leader.restore(self.backup.0.clone());
        self.coordinator_files.clear();
        self.reported.clear();
        for machine in &mut self.machines {
            machine.lose_leader(self.backup.1);
        }
        if self.rng.below(2) == 0 {
            self.autoscaler = scaling::start(&self.leader);
        }
    }

    fn num_open_jobs(&self) -> usize {
        self.leader.core.state().open_jobs().count()
    }

    /// Returns true once in `odds` calls, while faults last.
    fn occurs(&mut self, event: &'static str, odds: u64) -> bool {
        let occurs = self.now_ms < FAULTS_END_MS && self.rng.below(odds) == 0;
        if occurs {
            self.count(event);
        }
        occurs
    }

    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    #[track_caller]
    fn require(&self, holds: bool, violation: &str) {
        assert!(
            holds,
            "seed {}, {} s: {violation}",
            self.seed,
            self.now_ms / 1_000
        );
    }
}

/// Runs the seeds, and returns how often each event occurred.
fn run(seeds: Range<u64>, bug: PlantedBug) -> BTreeMap<&'static str, u64> {
    let mut totals = BTreeMap::new();
    for seed in seeds {
        let mut world = World::new(seed, bug);
        // If most of the pool's machines are kept, the others take longer to finish the queue.
        let mut end_ms = END_MS;
        while world.now_ms < end_ms.min(MAX_END_MS) {
            let num_jobs = world.num_open_jobs();
            world.tick();
            if world.num_open_jobs() < num_jobs || world.machines.iter().any(Machine::has_rank) {
                end_ms = end_ms.max(world.now_ms + RELEASE_MS);
            }
        }
        world.check_alerts();
        for (event, count) in world.counts {
            *totals.entry(event).or_default() += count;
        }
    }
    totals
}

#[test]
fn results_survive_and_kept_machines_raise_alerts() {
    let totals = run(0..6, PlantedBug::None);
    for event in [
        "stored",
        "destroyed",
        "kept",
        "restore",
        "retention",
        "expired login",
        "loss of all machines",
    ] {
        assert!(totals.contains_key(event), "no {event} in {totals:?}");
    }
}

#[test]
#[should_panic(expected = "a stored result was lost")]
fn trading_the_lasting_copy_is_detected() {
    run(0..30, PlantedBug::MachinesSeemToLast);
}

#[test]
#[should_panic(expected = "an only copy was destroyed")]
fn destroying_machines_that_a_backup_lacks_is_detected() {
    run(0..30, PlantedBug::RestoreGoesUnnoticed);
}

#[test]
#[ignore = "takes minutes"]
fn seed_range() {
    let seeds = muster_tests::seed_range("SIM_SEEDS", 0..300);
    println!("{:?}", run(seeds, PlantedBug::None));
}
