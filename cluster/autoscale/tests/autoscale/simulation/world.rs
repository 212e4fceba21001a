//! The state of a simulation, and its random setup.

use std::collections::{BTreeMap, VecDeque};

use muster_autoscale::{Decision, Demand, Pool, Service};
use muster_cluster::splitmix::SplitMix64;

use crate::{HOUR_MS, MINUTE_MS, demand};

pub(super) const TICK_MS: u64 = 5_000;
pub(super) const FAULTS_END_MS: u64 = 3 * HOUR_MS;

pub(super) struct World {
    seed: u64,
    pub(super) rng: SplitMix64,
    pub(super) now_ms: u64,
    pub(super) pools: Vec<Pool>,
    /// Every machine that was ever created. The position is its id.
    pub(super) instances: Vec<Instance>,
    pub(super) calls: Vec<Call>,
    /// The time from which the current leader responds.
    pub(super) elected_ms: u64,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) jobs: Vec<Job>,
    pub(super) files: Vec<File>,
    pub(super) counts: BTreeMap<&'static str, u64>,
    recent_lines: VecDeque<String>,
}

pub(super) struct Instance {
    pub(super) name: String,
    pub(super) pool: usize,
    pub(super) created_ms: u64,
    pub(super) exists: bool,
    /// The time by which its worker must first register.
    pub(super) token_expiry_ms: u64,
    /// The period in which `list` prints it.
    pub(super) listed_ms: std::ops::Range<u64>,
    /// The time from which its worker reaches the leader.
    pub(super) reachable_ms: u64,
}

/// A provider call that has yet to take effect.
pub(super) struct Call {
    pub(super) decision: Decision,
    pub(super) issued_ms: u64,
    pub(super) due_ms: u64,
}

/// The leader's record of a worker.
#[derive(Default)]
pub(super) struct Node {
    pub(super) instance: usize,
    pub(super) seen_ms: u64,
    pub(super) service: Service,
}

pub(super) struct Job {
    pub(super) demand: Demand,
    pub(super) submitted_ms: u64,
    pub(super) work_left_ms: u64,
    /// The worker of each rank.
    pub(super) ranks: Vec<String>,
}

/// A file that only one machine has.
pub(super) struct File {
    /// The id of that machine.
    pub(super) holder: usize,
    pub(super) is_movable: bool,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = SplitMix64::new(seed);
        let mut text = String::new();
        for name in ["a", "b"] {
            let max = 1 + rng.below(4);
            let devices = 1 + rng.below(2);
            let idle = rng.below(6);
            text += &format!(
                "[pool.{name}]\nprovider = 'p'\nmax = {max}\ndevices = {devices}\n\
                 idle = '{idle}m'\nboot_timeout = '5m'\nlabels.pool = '{name}'\n"
            );
        }
        let pools = Pool::parse_all(&text, "pools.toml").unwrap();
        Self {
            seed,
            jobs: (0..10)
                .map(|index| random_job(index, &pools, &mut rng))
                .collect(),
            rng,
            now_ms: 0,
            pools,
            instances: Vec::new(),
            calls: Vec::new(),
            elected_ms: 0,
            nodes: BTreeMap::new(),
            files: Vec::new(),
            counts: BTreeMap::new(),
            recent_lines: VecDeque::new(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.now_ms += TICK_MS;
        self.tick_provider();
        self.tick_cluster();
    }

    pub(super) fn has_work(&self) -> bool {
        self.jobs
            .iter()
            .any(|job| !job.demand.job.contains("unservable"))
    }

    pub(super) fn has_machines(&self) -> bool {
        self.instances.iter().any(|it| it.exists)
            || !self.calls.is_empty()
            || !self.nodes.is_empty()
    }

    /// Returns a random time in the next `max_ms`.
    pub(super) fn after(&mut self, max_ms: u64) -> u64 {
        self.now_ms + self.rng.below(max_ms)
    }

    /// Returns true once in `odds` calls, while faults last.
    pub(super) fn fault(&mut self, name: &'static str, odds: u64) -> bool {
        let occurs = self.now_ms < FAULTS_END_MS && self.rng.below(odds) == 0;
        if occurs {
            self.count(name);
        }
        occurs
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
        self.log(event);
    }

    pub(super) fn log(&mut self, line: &str) {
        self.recent_lines.truncate(60);
        self.recent_lines
            .push_front(format!("{} s: {line}", self.now_ms / 1_000));
    }

    pub(super) fn require(&self, holds: bool, violation: &str) {
        assert!(
            holds,
            "seed {}: {violation}; newest first: {:#?}",
            self.seed, self.recent_lines
        );
    }
}

/// Returns a job that fits one of the pools, except for the first two.
fn random_job(index: u32, pools: &[Pool], rng: &mut SplitMix64) -> Job {
    let pool = &pools[rng.below(2) as usize];
    let capacity = pool.max as u32 * pool.shape.num_slots;
    let min = 1 + rng.below(capacity.into()) as u32;
    let mut demand = match index {
        0 => demand("unservable-size", capacity + 1..=20),
        1 => demand("unservable-label", 1..=4),
        _ => demand(&format!("j{index}"), min..=min + rng.below(4) as u32),
    };
    if index == 1 {
        demand
            .needs
            .labels
            .insert("pool".to_owned(), "none".to_owned());
    } else if index == 0 || rng.below(2) == 0 {
        demand.needs.labels = pool.shape.labels.clone();
    }
    Job {
        demand,
        submitted_ms: rng.below(FAULTS_END_MS),
        work_left_ms: 1 + rng.below(30 * MINUTE_MS),
        ranks: Vec::new(),
    }
}
