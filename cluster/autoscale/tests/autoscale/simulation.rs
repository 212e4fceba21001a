//! Two real autoscalers against a model of a secure cluster and of a provider. Faults occur for
//! three hours. Then every job that a pool can serve must finish, and every machine must go.
//!
//! ```text
//! SIM_SEEDS=0..5000 cargo test -p muster-autoscale seed_range -- --ignored --nocapture
//! ```

mod cluster;
mod provider;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use muster_autoscale::{Action, Autoscaler, Decision, Files, Machine, Observation};

use self::world::{FAULTS_END_MS, World};
use crate::{HOUR_MS, autoscaler};

/// Distorts the autoscalers' input. This breaks a rule, to show that the simulation notices.
type PlantedBug = fn(&mut Observation);

/// One `muster autoscale` process. The world changes between the phases of its passes.
struct Process {
    autoscaler: Autoscaler,
    to_examine: BTreeSet<String>,
    phase: Phase,
    wake_ms: u64,
}

enum Phase {
    List,
    Decide(BTreeMap<String, Vec<Machine>>),
    Act(Vec<Decision>),
}

impl Process {
    fn new(world: &World) -> Self {
        Self {
            autoscaler: autoscaler(&world.pools),
            to_examine: BTreeSet::new(),
            phase: Phase::List,
            wake_ms: 0,
        }
    }

    fn step(&mut self, world: &mut World, bug: PlantedBug) {
        if world.fault("autoscaler restart", 1_000) {
            *self = Self::new(world);
        }
        if world.now_ms < self.wake_ms || world.rng.below(4) == 0 {
            return;
        }
        match std::mem::replace(&mut self.phase, Phase::List) {
            Phase::List => {
                self.phase = Phase::Decide(world.list());
                if world.fault("slow list", 50) {
                    self.wake_ms = world.after(120_000);
                }
            }
            Phase::Decide(_) if !world.has_leader() => self.autoscaler.record_outage(),
            Phase::Decide(mut machines) => {
                world.update_ages(&mut machines);
                let mut seen = Observation {
                    machines,
                    workers: world.workers(&self.to_examine),
                    demands: world.demands(),
                    restarted_ms_ago: None,
                };
                bug(&mut seen);
                let plan = self.autoscaler.decide(&seen, world.now_ms);
                self.to_examine = plan.workers_to_examine;
                world.release_by_hand(&seen.machines, plan.kept_machines.keys());
                self.phase = Phase::Act(plan.decisions);
            }
            Phase::Act(decisions) => decisions.iter().for_each(|it| self.act(it, world)),
        }
    }

    fn act(&mut self, decision: &Decision, world: &mut World) {
        world.log(&decision.to_string());
        world.require(
            decision.name.contains("-c-"),
            "a foreign machine was touched",
        );
        world.require(
            !decision.reason.contains("unservable"),
            "a launch for an unservable job",
        );
        let has_succeeded = match decision.action {
            Action::Create | Action::Destroy { .. } => world.call_provider(decision),
            _ => world.call_leader(decision),
        };
        if has_succeeded {
            self.autoscaler.record_success(decision, world.now_ms);
        } else {
            self.autoscaler.record_failure(decision, world.now_ms);
        }
    }
}

/// Runs the seeds, and returns how often each event occurred.
fn run(seeds: Range<u64>, bug: PlantedBug) -> BTreeMap<&'static str, u64> {
    let mut totals = BTreeMap::new();
    for seed in seeds {
        let mut world = World::new(seed);
        let mut processes = [Process::new(&world), Process::new(&world)];
        while world.now_ms < FAULTS_END_MS || world.has_work() || world.has_machines() {
            world.tick();
            for process in &mut processes {
                process.step(&mut world, bug);
            }
            if world.now_ms > FAULTS_END_MS + 12 * HOUR_MS {
                world.require(!world.has_work(), "a job did not finish");
                world.require(!world.has_machines(), "a machine or its worker was leaked");
            }
        }
        for (event, count) in world.counts {
            *totals.entry(event).or_default() += count;
        }
    }
    totals
}

#[test]
fn limits_and_files_survive_random_faults() {
    let totals = run(0..10, |_| {});
    for event in [
        "created",
        "destroyed",
        "failover",
        "hung call",
        "failed boot",
        "preemption",
        "worker crash",
        "file moved",
    ] {
        assert!(totals.contains_key(event), "no {event} in {totals:?}");
    }
}

#[test]
#[should_panic(expected = "an only copy was destroyed")]
fn ignoring_files_is_detected() {
    run(0..10, |seen| {
        seen.workers
            .values_mut()
            .for_each(|it| it.files = Files::Safe);
    });
}

#[test]
#[should_panic(expected = "a launch for an unservable job")]
fn ignoring_labels_is_detected() {
    run(0..10, |seen| {
        seen.demands
            .iter_mut()
            .for_each(|it| it.needs.labels.clear());
    });
}

#[test]
#[should_panic(expected = "was leaked")]
fn keeping_idle_machines_is_detected() {
    run(0..10, |seen| {
        seen.workers.values_mut().for_each(|it| it.is_busy = true);
    });
}

#[test]
#[ignore = "takes minutes"]
fn seed_range() {
    println!(
        "{:?}",
        run(muster_tests::seed_range("SIM_SEEDS", 0..1_000), |_| {})
    );
}
