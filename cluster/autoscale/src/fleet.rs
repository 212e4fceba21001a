//! The machines of one pool: their names, their launches and the limits on more.

mod release;

use std::collections::{BTreeMap, BTreeSet};

use crate::backoff::Backoff;
use crate::observation::{Machine, Observation, Service, Worker};
use crate::plan::{Action, Decision};
use crate::pool::Pool;
use crate::spending::Spending;
use crate::supply::{Claim, Offer, Stage};

/// The time within which a provider must list a new machine, and stop listing a destroyed one.
const LIST_DELAY_MS: u64 = 120_000;

const FIRST_PAUSE_MS: u64 = 30_000;

#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) pool: Pool,
    pub(crate) spending: Spending,
    /// The pool's position in the file.
    position: usize,
    prefix: String,
    /// The pool's part of the provider's list; `None` if `list` failed.
    listed: Option<Vec<Machine>>,
    /// The launches whose machines have run no rank yet, by name.
    launches: BTreeMap<String, Launch>,
    /// The timers of the listed machines, by id.
    timers: BTreeMap<String, release::Timers>,
    backoff: Backoff,
    /// The jobs whose launches have failed since the last pass.
    pub(crate) failed_jobs: BTreeSet<String>,
}

#[derive(Debug)]
struct Launch {
    job: String,
    /// The times before and after the provider's call.
    requested_ms: u64,
    created_ms: u64,
    was_listed: bool,
}

impl Fleet {
    pub(crate) fn new(pool: Pool, position: usize, cluster_tag: &str, spending: Spending) -> Self {
        Self {
            prefix: pool.prefix(cluster_tag),
            pool,
            spending,
            position,
            listed: None,
            launches: BTreeMap::new(),
            timers: BTreeMap::new(),
            backoff: Backoff::default(),
            failed_jobs: BTreeSet::new(),
        }
    }

    /// Takes the pool's settings from an edited file.
    pub(crate) fn reconfigure(self, pool: Pool, position: usize) -> Self {
        // The edit may have repaired the cause of a pause.
        let backoff = if pool == self.pool {
            self.backoff
        } else {
            Backoff::default()
        };
        Self {
            pool,
            position,
            backoff,
            ..self
        }
    }

    /// Returns the number that ends a name, if the name is one of the pool's.
    pub(crate) fn index_of(&self, name: &str) -> Option<usize> {
        let digits = name.strip_prefix(&self.prefix)?;
        let index: usize = digits.parse().ok()?;
        (index.to_string() == digits).then_some(index)
    }

    /// Whether the name dates from a higher `max`.
    fn is_surplus(&self, name: &str) -> bool {
        self.index_of(name) >= Some(self.pool.max)
    }

    fn machine(&self, name: &str) -> Option<&Machine> {
        self.listed.iter().flatten().find(|it| it.name == name)
    }

    /// Takes in the provider's list, and ends the launches that have succeeded or failed.
    pub(crate) fn observe(&mut self, seen: &Observation, now_ms: u64) {
        let Some(mut listed) = seen.machines.get(&self.pool.name).cloned() else {
            self.listed = None;
            return;
        };
        listed.retain(|machine| self.index_of(&machine.name).is_some());
        self.spending
            .count(listed.iter().map(|it| it.age_ms), now_ms);
        self.timers
            .retain(|id, _| listed.iter().any(|it| it.id == *id));
        self.listed = Some(listed);
        let delay_ms = LIST_DELAY_MS.min(self.pool.boot_timeout_ms);
        for (name, mut launch) in std::mem::take(&mut self.launches) {
            let online = seen.workers.get(&name).filter(|it| it.offline_ms.is_none());
            let is_listed = self.machine(&name).is_some();
            let is_expected = !launch.was_listed && now_ms < launch.created_ms + delay_ms;
            match online {
                Some(worker) if worker.is_busy => self.backoff.succeed(),
                Some(worker) if worker.service == Service::Released => {}
                Some(worker) if worker.service == Service::Unhealthy => {
                    self.back_off(&format!("{name} fails its health check"), now_ms);
                }
                None if !is_listed && !is_expected => {
                    self.failed_jobs.insert(launch.job);
                    self.back_off(&format!("{name} vanished before it ran a job"), now_ms);
                }
                _ => {
                    launch.was_listed |= is_listed;
                    self.launches.insert(name, launch);
                }
            }
        }
    }

    /// Ends the launches whose workers cannot run their jobs. Returns each job with the cause.
    pub(crate) fn take_misfits(&mut self, seen: &Observation) -> Vec<(String, String)> {
        let mut misfits = Vec::new();
        self.launches.retain(|name, launch| {
            let online = seen
                .workers
                .get(name)
                .filter(|it| it.offline_ms.is_none() && !it.is_busy);
            let demand = seen.demands.iter().find(|it| it.job == launch.job);
            let Some((worker, demand)) = online.zip(demand) else {
                return true;
            };
            let Err(need) = worker.free.fit(&demand.needs.on(&self.pool.shape)) else {
                return true;
            };
            let job = &launch.job;
            misfits.push((
                job.clone(),
                format!("job {job} needs {need}, which {name} lacks"),
            ));
            false
        });
        misfits
    }

    pub(crate) fn back_off(&mut self, cause: &str, now_ms: u64) {
        self.backoff.fail(cause, FIRST_PAUSE_MS, now_ms);
    }

    fn record_failed_launch(&mut self, name: &str, cause: &str, now_ms: u64) {
        let launch = self.launches.remove(name);
        self.failed_jobs.extend(launch.map(|launch| launch.job));
        self.back_off(cause, now_ms);
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        let limit_ms = self.pool.max_machine_ms_per_day;
        limit_ms.is_some_and(|limit_ms| self.spending.machine_ms >= limit_ms)
    }

    pub(crate) fn machines(&self) -> &[Machine] {
        self.listed.as_deref().unwrap_or_default()
    }

    /// Whether the pool pays for a machine that waits for this job to start.
    pub(crate) fn has_machine_for(&self, job: &str) -> bool {
        self.launches.values().any(|launch| launch.job == job)
    }

    /// Returns the reason why the pool creates no machine now, other than `max`.
    pub(crate) fn obstacle(&self, now_ms: u64) -> Option<&str> {
        if self.listed.is_none() {
            Some("its machines cannot be listed")
        } else if self.is_over_budget() {
            Some("max_machine_hours_per_day is used up until 00:00 UTC")
        } else {
            self.backoff.pause(now_ms)
        }
    }

    /// Returns the room on the pool's machines, and on those that it may create now.
    pub(crate) fn offers(&self, seen: &Observation, now_ms: u64) -> Vec<Offer> {
        if self.is_over_budget() {
            return Vec::new();
        }
        let mut taken = BTreeSet::from_iter(self.launches.keys());
        taken.extend(self.listed.iter().flatten().map(|machine| &machine.name));
        for (name, worker) in &seen.workers {
            // A new worker would inherit the drain of its name.
            if self.index_of(name).is_some() && (worker.offline_ms.is_none() || is_drained(worker))
            {
                taken.insert(name);
            }
        }
        let wanted = taken.iter().filter(|name| !self.is_surplus(name));
        let mut offers: Vec<Offer> = wanted
            .filter_map(|name| self.offer(name, seen.workers.get(*name)))
            .collect();
        if self.obstacle(now_ms).is_none() {
            let names = (0..self.pool.max).map(|index| format!("{}{index}", self.prefix));
            let mut free = Vec::from_iter(names.filter(|name| !taken.contains(name)));
            // A job that has lost all of its machines waits until their names register again.
            free.sort_by_key(|name| !seen.workers.get(name).is_some_and(|it| it.is_busy));
            let allowed = free
                .into_iter()
                .take(self.pool.max.saturating_sub(taken.len()));
            offers.extend(allowed.map(|name| self.new_offer(name, Stage::NotCreated)));
        }
        offers
    }

    fn offer(&self, name: &str, worker: Option<&Worker>) -> Option<Offer> {
        let machine = self.machine(name);
        let timers = machine.and_then(|machine| self.timers.get(&machine.id));
        if timers.is_some_and(|timers| timers.destroyed_ms.is_some()) {
            return None;
        }
        match worker {
            Some(worker) if !self.predates(worker, machine) || is_drained(worker) => {
                Offer::of_worker(name, worker, Some(self.position))
            }
            // A machine that is overdue counts until its failure has paused the pool.
            _ => Some(self.new_offer(name.to_owned(), Stage::Booting)),
        }
    }

    /// Whether a worker went offline before the machine with its name was created.
    fn predates(&self, worker: &Worker, machine: Option<&Machine>) -> bool {
        // Ages are rounded down, so they decide only if the machine was not seen to join.
        let timers = machine.and_then(|machine| self.timers.get(&machine.id));
        let has_joined = timers.is_some_and(|timers| timers.has_joined);
        !has_joined && worker.offline_ms >= Some(machine.map_or(0, |machine| machine.age_ms))
    }

    fn new_offer(&self, name: String, stage: Stage) -> Offer {
        Offer {
            name,
            pool: Some(self.position),
            stage,
            room: self.pool.shape.clone(),
            claim: None,
        }
    }

    pub(crate) fn launch(&mut self, name: &str, claim: &Claim, now_ms: u64) -> Decision {
        let launch = Launch {
            job: claim.job.clone(),
            requested_ms: now_ms,
            created_ms: now_ms,
            was_listed: false,
        };
        self.launches.insert(name.to_owned(), launch);
        self.decision(name, Action::Create, &claim.reason)
    }

    fn decision(&self, name: &str, action: Action, reason: &str) -> Decision {
        Decision {
            pool: self.position,
            name: name.to_owned(),
            action,
            reason: reason.to_owned(),
        }
    }

    pub(crate) fn record_success(&mut self, decision: &Decision, now_ms: u64) {
        if let Action::Destroy { id } = &decision.action {
            self.timers.entry(id.clone()).or_default().destroyed_ms = Some(now_ms);
            self.launches.remove(&decision.name);
        } else if let Some(launch) = self.launches.get_mut(&decision.name) {
            launch.created_ms = now_ms;
        }
    }

    pub(crate) fn record_failure(&mut self, decision: &Decision, now_ms: u64) {
        if decision.action == Action::Create {
            let name = &decision.name;
            self.record_failed_launch(name, &format!("{name} could not be created"), now_ms);
        }
    }
}

fn is_drained(worker: &Worker) -> bool {
    matches!(worker.service, Service::Drained | Service::Released)
}
