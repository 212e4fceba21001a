//! Releases machines that are idle, lost, overdue or above `max`.
//!
//! A machine with a worker is drained first, and destroyed once a later observation shows that its
//! files are safe. Its drain is never undone, because another autoscaler may be destroying it.
//!
//! Only the machine's own report shows that. A silent machine is kept, unless a leader that has been
//! running since before its creation does not know it.

use std::collections::BTreeSet;

use muster_cluster::quantity::format_duration_ms;

use super::{Fleet, LIST_DELAY_MS, is_drained};
use crate::observation::{Files, Machine, Observation, Service, Worker};
use crate::plan::{Action, Plan};

/// The shortest time to wait for an unknown worker. One that a restored backup lacks, or that
/// booted while there was no leader, is about to register.
const REGISTER_MS: u64 = 60_000;

/// The amount by which a listed age may be too low. It is rounded, and from the provider's clock.
const AGE_MARGIN_MS: u64 = 60_000;

const SAFE: &str = "it is drained, and its files are safe";

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timers {
    idle_since_ms: Option<u64>,
    unregistered_since_ms: Option<u64>,
    pub(super) destroyed_ms: Option<u64>,
    /// Whether its worker has been online.
    pub(super) has_joined: bool,
    /// Whether its drained worker has reported that it holds nothing unique.
    is_cleared: bool,
}

impl Fleet {
    /// Adds the pool's releases to the plan. Jobs count on the machines in `claimed`.
    pub(crate) fn release(
        &mut self,
        seen: &Observation,
        claimed: &BTreeSet<&str>,
        now_ms: u64,
        plan: &mut Plan,
    ) {
        let Some(listed) = self.listed.clone() else {
            return;
        };
        for machine in &listed {
            let worker = seen.workers.get(&machine.name);
            let is_idle =
                worker.is_some_and(|it| !it.is_busy) && !claimed.contains(machine.name.as_str());
            let timers = self.timers.entry(machine.id.clone()).or_default();
            let idle_ms = time(&mut timers.idle_since_ms, is_idle, now_ms);
            let unregistered_ms = time(&mut timers.unregistered_since_ms, worker.is_none(), now_ms);
            if let Some(worker) = worker.filter(|it| it.offline_ms.is_none()) {
                timers.has_joined = true;
                timers.is_cleared = worker.service == Service::Released
                    && !worker.is_busy
                    && worker.files == Files::Safe;
            }
            if timers
                .destroyed_ms
                .is_some_and(|ms| now_ms < ms + LIST_DELAY_MS)
            {
                continue;
            }
            let timeout_ms = self.pool.boot_timeout_ms;
            let is_absent = match worker {
                Some(worker) => worker.offline_ms >= Some(timeout_ms),
                None => unregistered_ms >= Some(REGISTER_MS.min(timeout_ms)),
            };
            if is_absent && machine.age_ms >= timeout_ms {
                self.release_absent(machine, seen, now_ms, plan);
            } else if let Some(worker) = worker.filter(|it| it.offline_ms.is_none()) {
                self.release_online(machine, worker, idle_ms, plan);
            }
        }
        for (name, worker) in &seen.workers {
            let has_machine = self.machine(name).is_some() || self.launches.contains_key(name);
            if self.index_of(name).is_some() && !has_machine {
                self.release_name(name, worker, plan);
            }
        }
    }

    /// Restarts the waits for unknown workers, which cannot register without a leader.
    pub(crate) fn record_outage(&mut self) {
        for timers in self.timers.values_mut() {
            timers.unregistered_since_ms = None;
        }
    }

    fn release_online(
        &self,
        machine: &Machine,
        worker: &Worker,
        idle_ms: Option<u64>,
        plan: &mut Plan,
    ) {
        let name = &machine.name;
        if worker.service == Service::Released {
            if worker.is_busy {
                plan.notes
                    .push(format!("keep {name} until its ranks have left"));
            } else if *examine(name, worker, plan) == Files::Safe {
                self.destroy(machine, SAFE, plan);
            }
        } else if self.is_surplus(name) {
            let reason = format!("it is beyond max = {}", self.pool.max);
            plan.decisions
                .push(self.decision(name, Action::Drain, &reason));
        } else if let Some(reason) = idle_ms.and_then(|ms| self.reason_to_release(ms)) {
            // A machine that has to stay should stay in service.
            if let Files::Safe | Files::Movable = examine(name, worker, plan) {
                // Only a plain drain replaces that of an operator.
                let action = if is_drained(worker) {
                    Action::Drain
                } else {
                    Action::DrainIfIdle
                };
                plan.decisions.push(self.decision(name, action, &reason));
            }
        } else if idle_ms.is_some() {
            let idle = format_duration_ms(self.pool.idle_ms);
            plan.notes
                .push(format!("keep {name} until it has been idle for {idle}"));
        }
    }

    fn reason_to_release(&self, idle_ms: u64) -> Option<String> {
        if self.is_over_budget() {
            return Some("it is idle, and the pool's budget is used up".to_owned());
        }
        let limit_ms = self.pool.idle_ms;
        (idle_ms >= limit_ms)
            .then(|| format!("it has been idle for {}", format_duration_ms(limit_ms)))
    }

    fn release_absent(
        &mut self,
        machine: &Machine,
        seen: &Observation,
        now_ms: u64,
        plan: &mut Plan,
    ) {
        let name = &machine.name;
        let timeout = format_duration_ms(self.pool.boot_timeout_ms);
        let timers = self.timers[&machine.id];
        // The files of an earlier worker with this name are not on this machine.
        let worker = seen
            .workers
            .get(name)
            .filter(|it| !self.predates(it, Some(machine)));
        let is_released = worker.is_some_and(|it| it.service == Service::Released);
        let reason = if timers.is_cleared && is_released {
            return self.destroy(machine, SAFE, plan);
        } else if worker.is_some() {
            format!("it has been offline for {timeout}")
        } else if self.may_predate_restart(machine, seen, now_ms) {
            "it is older than the coordinator's last start, which may have lost the record of it"
                .to_owned()
        } else if timers.has_joined {
            "it has joined, but the cluster no longer has a record of it".to_owned()
        } else {
            self.record_failed_launch(name, &format!("{name} did not join"), now_ms);
            return self.destroy(machine, &format!("it did not join within {timeout}"), plan);
        };
        let reason = format!("{reason}, and its disk may have the only copy of a file");
        plan.kept_machines.insert(name.clone(), reason);
    }

    /// Whether a machine may be older than the leader's process, so that the log may have lost it.
    fn may_predate_restart(&self, machine: &Machine, seen: &Observation, now_ms: u64) -> bool {
        let max_age_ms = match self.launches.get(&machine.name) {
            Some(launch) => now_ms
                .saturating_sub(launch.requested_ms)
                .max(machine.age_ms),
            None => machine.age_ms + AGE_MARGIN_MS,
        };
        seen.restarted_ms_ago.is_some_and(|ms| ms <= max_age_ms)
    }

    /// Cleans up after a worker whose machine is not listed.
    fn release_name(&self, name: &str, worker: &Worker, plan: &mut Plan) {
        let Some(offline_ms) = worker.offline_ms else {
            if worker.service != Service::Released {
                plan.notes
                    .push(format!("keep worker {name}: the provider does not list it"));
            }
            return;
        };
        if offline_ms < LIST_DELAY_MS && worker.service != Service::Released {
            return;
        }
        let reason = "its machine is gone";
        if !worker.is_busy {
            plan.decisions
                .push(self.decision(name, Action::Remove, reason));
        } else if is_drained(worker) {
            plan.decisions
                .push(self.decision(name, Action::Undrain, reason));
        }
    }

    fn destroy(&self, machine: &Machine, reason: &str, plan: &mut Plan) {
        let id = machine.id.clone();
        plan.decisions
            .push(self.decision(&machine.name, Action::Destroy { id }, reason));
    }
}

/// Returns the state of a worker's files, asks for it again, and notes any that keep the machine.
fn examine<'w>(name: &str, worker: &'w Worker, plan: &mut Plan) -> &'w Files {
    plan.workers_to_examine.insert(name.to_owned());
    match &worker.files {
        Files::Stuck(files) => drop(plan.kept_machines.insert(name.to_owned(), files.clone())),
        Files::Movable if worker.service == Service::Released => {
            plan.notes
                .push(format!("keep {name} until its files are copied"));
        }
        _ => {}
    }
    &worker.files
}

/// Returns the time for which a condition has held.
fn time(since_ms: &mut Option<u64>, holds: bool, now_ms: u64) -> Option<u64> {
    *since_ms = holds.then(|| since_ms.unwrap_or(now_ms));
    since_ms.map(|since_ms| now_ms.saturating_sub(since_ms))
}
