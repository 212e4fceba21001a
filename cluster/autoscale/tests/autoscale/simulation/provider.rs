//! A provider that fails, hangs and lists late, and whose account another cluster shares.

use std::collections::BTreeMap;

use muster_autoscale::{Action, Decision, Machine};

use super::world::{Call, FAULTS_END_MS, Instance, World};
use crate::{HOUR_MS, MINUTE_MS};

const MAX_LIST_DELAY_MS: u64 = 90_000;

impl World {
    pub(super) fn list(&mut self) -> BTreeMap<String, Vec<Machine>> {
        let mut ids = BTreeMap::from([("a-other-0", "foreign".to_owned())]);
        for (id, instance) in self.instances.iter().enumerate() {
            if instance.listed_ms.contains(&self.now_ms) {
                ids.insert(&instance.name, id.to_string());
            }
        }
        let machines = Vec::from_iter(ids.into_iter().map(|(name, id)| Machine {
            name: name.to_owned(),
            id,
            age_ms: HOUR_MS,
        }));
        let mut lists = BTreeMap::from_iter(
            self.pools
                .iter()
                .map(|it| (it.name.clone(), machines.clone())),
        );
        lists.retain(|_, _| !self.fault("failed list", 30));
        lists
    }

    /// Sets the ages to those at the time of the decision, as the command does.
    pub(super) fn update_ages(&self, lists: &mut BTreeMap<String, Vec<Machine>>) {
        for machine in lists.values_mut().flatten() {
            if let Ok(id) = machine.id.parse::<usize>() {
                machine.age_ms = self.now_ms - self.instances[id].created_ms;
            }
        }
    }

    /// Returns whether the call reports success. One that hangs takes effect up to 10 minutes later.
    pub(super) fn call_provider(&mut self, decision: &Decision) -> bool {
        let lacks_token = decision.action == Action::Create && !self.has_leader();
        if lacks_token || self.fault("failed call", 10) {
            return false;
        }
        let hangs = self.fault("hung call", 10);
        let due_ms = self.after(if hangs { 10 * MINUTE_MS } else { 1 });
        self.calls.push(Call {
            decision: decision.clone(),
            issued_ms: self.now_ms,
            due_ms,
        });
        !hangs
    }

    pub(super) fn tick_provider(&mut self) {
        let due = self.calls.extract_if(.., |call| call.due_ms <= self.now_ms);
        for call in Vec::from_iter(due) {
            match &call.decision.action {
                Action::Destroy { id } => self.destroy(id.parse().unwrap()),
                _ => self.create(call),
            }
        }
        for id in 0..self.instances.len() {
            if !self.instances[id].exists || self.instances[id].reachable_ms > self.now_ms {
                continue;
            }
            if self.fault("preemption", 2_000) {
                self.delete(id);
            } else if self.fault("worker crash", 4_000) {
                self.instances[id].reachable_ms = u64::MAX;
            } else if self.is_registered(id) && self.fault("partition", 2_000) {
                self.instances[id].reachable_ms = self.after(15 * MINUTE_MS);
            }
        }
    }

    /// In the end, an operator answers the alerts about kept machines with `--release`.
    pub(super) fn release_by_hand<'a>(
        &mut self,
        lists: &BTreeMap<String, Vec<Machine>>,
        kept: impl Iterator<Item = &'a String>,
    ) {
        if self.now_ms < FAULTS_END_MS + HOUR_MS {
            return;
        }
        for name in kept {
            let machine = lists.values().flatten().find(|it| it.name == *name);
            let id = machine.unwrap().id.parse::<usize>().unwrap();
            if self.instances[id].exists {
                self.count("released by hand");
                self.delete(id);
            }
        }
    }

    fn is_registered(&self, id: usize) -> bool {
        self.nodes.values().any(|node| node.instance == id)
    }

    fn create(&mut self, call: Call) {
        let Decision { pool, name, .. } = call.decision;
        if self.instances.iter().any(|it| it.exists && it.name == name) {
            return;
        }
        let instance = Instance {
            name,
            pool,
            created_ms: self.now_ms,
            exists: true,
            token_expiry_ms: call.issued_ms + self.pools[pool].boot_timeout_ms,
            listed_ms: self.after(MAX_LIST_DELAY_MS)..u64::MAX,
            reachable_ms: if self.fault("failed boot", 8) {
                self.after(HOUR_MS)
            } else {
                self.after(3 * MINUTE_MS)
            },
        };
        self.instances.push(instance);
        self.count("created");
        let machines = self
            .instances
            .iter()
            .filter(|it| it.exists && it.pool == pool);
        self.require(machines.count() <= self.pools[pool].max, "max was exceeded");
    }

    fn destroy(&mut self, id: usize) {
        if !self.instances[id].exists {
            return;
        }
        self.count("destroyed");
        let has_only_copy = self.files.iter().any(|file| file.holder == id);
        self.require(!has_only_copy, "an only copy was destroyed");
        let name = &self.instances[id].name;
        let is_working =
            self.is_registered(id) && self.is_online(name) && self.num_ranks_on(name) > 0;
        self.require(!is_working, "a working machine was destroyed");
        self.delete(id);
    }

    fn delete(&mut self, id: usize) {
        self.instances[id].exists = false;
        self.instances[id].listed_ms.end = self.after(MAX_LIST_DELAY_MS);
        self.files.retain(|file| file.holder != id);
    }
}
