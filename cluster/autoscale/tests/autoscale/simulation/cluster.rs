//! A leader that fails over, places ranks, and moves files off drained workers.

use std::collections::{BTreeMap, BTreeSet};

use muster_autoscale::{Action, Decision, Demand, Files, Service, Shape, Worker};

use super::world::{FAULTS_END_MS, File, TICK_MS, World};
use crate::{HOUR_MS, MINUTE_MS};

const LOST_AFTER_MS: u64 = 20_000;

/// The time for which a job that has lost all of its machines waits for them.
const ABANDON_AFTER_MS: u64 = 10 * MINUTE_MS;

impl World {
    pub(super) fn has_leader(&self) -> bool {
        self.now_ms >= self.elected_ms
    }

    pub(super) fn is_online(&self, name: &str) -> bool {
        self.nodes[name].seen_ms + TICK_MS >= self.now_ms
    }

    fn silence_ms(&self, name: &str) -> u64 {
        self.now_ms - self.nodes[name].seen_ms.max(self.elected_ms)
    }

    pub(super) fn num_ranks_on(&self, name: &str) -> u32 {
        let ranks = self.jobs.iter().flat_map(|job| &job.ranks);
        ranks.filter(|worker| *worker == name).count() as u32
    }

    fn free_room(&self, name: &str) -> Shape {
        let pool = self.instances[self.nodes[name].instance].pool;
        let mut room = self.pools[pool].shape.clone();
        room.num_slots -= self.num_ranks_on(name);
        room
    }

    pub(super) fn workers(&self, to_examine: &BTreeSet<String>) -> BTreeMap<String, Worker> {
        let mut workers = BTreeMap::new();
        for (name, node) in &self.nodes {
            let is_online = self.is_online(name);
            let held = self
                .files
                .iter()
                .filter(|file| file.holder == node.instance);
            let files = match held.map(|file| file.is_movable && is_online).min() {
                _ if !to_examine.contains(name) => Files::Unknown,
                None => Files::Safe,
                Some(true) => Files::Movable,
                Some(false) => Files::Stuck("outputs".to_owned()),
            };
            let worker = Worker {
                offline_ms: (!is_online).then(|| self.silence_ms(name)),
                is_busy: self.num_ranks_on(name) > 0,
                service: node.service,
                free: self.free_room(name),
                files,
            };
            workers.insert(name.clone(), worker);
        }
        workers
    }

    pub(super) fn demands(&self) -> Vec<Demand> {
        let open = self
            .jobs
            .iter()
            .filter(|job| job.submitted_ms <= self.now_ms);
        Vec::from_iter(open.map(|job| Demand {
            placed_ranks: job.ranks.iter().filter(|name| self.is_placed(name)).count() as u32,
            ..job.demand.clone()
        }))
    }

    fn is_placed(&self, name: &str) -> bool {
        self.silence_ms(name) < LOST_AFTER_MS && self.nodes[name].service == Service::Available
    }

    /// Returns whether the call reports success.
    pub(super) fn call_leader(&mut self, decision: &Decision) -> bool {
        let name = &decision.name;
        if !self.has_leader() || !self.nodes.contains_key(name) {
            return false;
        }
        match decision.action {
            Action::DrainIfIdle | Action::Remove if self.num_ranks_on(name) > 0 => return false,
            Action::Remove if self.is_online(name) => return false,
            Action::Remove => drop(self.nodes.remove(name)),
            Action::Undrain => self.nodes.get_mut(name).unwrap().service = Service::Available,
            _ => self.nodes.get_mut(name).unwrap().service = Service::Released,
        }
        !self.fault("lost reply", 20)
    }

    pub(super) fn tick_cluster(&mut self) {
        if self.fault("failover", 300) {
            self.elected_ms = self.after(MINUTE_MS);
            for instance in &mut self.instances {
                let reconnect_ms = self.elected_ms + self.rng.below(15_000);
                instance.reachable_ms = instance.reachable_ms.max(reconnect_ms);
            }
        }
        if !self.has_leader() {
            return;
        }
        self.receive_heartbeats();
        for index in 0..self.jobs.len() {
            if self.jobs[index].submitted_ms <= self.now_ms {
                self.place(index);
                self.train(index);
            }
        }
        self.jobs.retain(|job| job.work_left_ms > 0);
        self.move_files();
    }

    fn receive_heartbeats(&mut self) {
        for (id, instance) in self.instances.iter_mut().enumerate() {
            if instance.exists
                && (instance.reachable_ms..instance.token_expiry_ms).contains(&self.now_ms)
            {
                instance.token_expiry_ms = u64::MAX;
                let node = self.nodes.entry(instance.name.clone()).or_default();
                node.instance = id;
                node.seen_ms = self.now_ms;
            }
        }
    }

    fn place(&mut self, index: usize) {
        let job = &self.jobs[index];
        let awaited_ms = LOST_AFTER_MS..ABANDON_AFTER_MS;
        if !job.ranks.is_empty()
            && job
                .ranks
                .iter()
                .all(|name| awaited_ms.contains(&self.silence_ms(name)))
        {
            return;
        }
        let mut ranks = job.ranks.clone();
        ranks.retain(|name| self.is_placed(name));
        let labels = &job.demand.needs.labels;
        for name in self
            .nodes
            .keys()
            .filter(|name| self.is_online(name) && self.is_placed(name))
        {
            let room = self.free_room(name);
            if labels.is_empty() || *labels == room.labels {
                ranks.extend((0..room.num_slots).map(|_| name.clone()));
            }
        }
        ranks.truncate(job.demand.wanted_ranks as usize);
        if ranks.len() < job.demand.min_ranks as usize {
            ranks.clear();
        }
        self.jobs[index].ranks = ranks;
    }

    fn train(&mut self, index: usize) {
        for name in self.jobs[index].ranks.clone() {
            let holder = self.nodes[&name].instance;
            if !self.is_online(&name) || !self.instances[holder].exists {
                continue;
            }
            let job = &mut self.jobs[index];
            job.work_left_ms = job.work_left_ms.saturating_sub(TICK_MS);
            if job.work_left_ms == 0 || self.rng.below(100) == 0 {
                let is_movable = !self.fault("large output", 30);
                self.files.push(File { holder, is_movable });
            }
        }
    }

    fn move_files(&mut self) {
        for file in std::mem::take(&mut self.files) {
            let name = &self.instances[file.holder].name;
            let node = self
                .nodes
                .get(name)
                .filter(|_| file.is_movable && self.is_online(name));
            match node {
                Some(node) if node.service == Service::Released && self.rng.below(12) == 0 => {
                    self.count("file moved");
                }
                // In the end, users delete the files that keep machines.
                None if self.now_ms > FAULTS_END_MS + HOUR_MS => self.count("file deleted"),
                _ => self.files.push(file),
            }
        }
    }
}
