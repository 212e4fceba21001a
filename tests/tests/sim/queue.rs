//! The queue simulation: several jobs of several users and teams share a small cluster, while
//! priorities and the policy change. Two of three seeds also have faults.
//!
//! 1. [`scenario`] draws the policies, the jobs and the requests.
//! 2. [`audit`] checks every committed decision, and the policy and usage of every replica.
//! 3. [`deadlines`] checks that no job starves and no team stays above its cap.
//! 4. [`coverage`] counts the seeds that shrank or suspended a job, and `tests` runs the seeds.
//!
//! Long jobs stay slow until no deadline is pending, so a job cannot meet its deadline merely
//! because they end. Then all jobs are released and run at full speed, and must end.

mod audit;
mod coverage;
mod deadlines;
mod scenario;
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use muster_cluster::command::Command;
use muster_cluster::command::StampedCommand;
use muster_cluster::state::{Job, Placement};
use muster_coordinator_core::consensus::{Entry, EntryKind};
use muster_proto::convert::LogEntry;

use crate::cluster::{Report, Sim, run_to_end};
use crate::control::ControlPlane;
use crate::coordinator::{CoordinatorProcess, START_WALL_MS};
use crate::env::{Failpoint, PlantedBug};
use crate::faults::Profile;
use crate::net::{MS, Node, Time, Timer};
use crate::rng::Rng;
use crate::worker::worker_name;
use audit::{Audit, Check};
pub(crate) use coverage::Coverage;
use coverage::Notable;
use deadlines::{Deadlines, Overdue};
use scenario::Scenario;

/// The interval at which requests are sent and deadlines are checked.
const POLL_INTERVAL: Time = 50 * MS;

/// The time after a change of the policy by which a leader without faults has no decision in flight
/// that it made under the previous policy.
const COMMIT_TIME_MS: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct QueueRun {
    audit: Audit,
    deadlines: Deadlines,
    /// The requests that have not been sent, each with its time after `started_at`.
    script: VecDeque<(Time, Command)>,
    /// The time at which the first policy was committed.
    started_at: Option<Time>,
    /// The time at which the cluster had recovered from the last fault.
    recovered_at: Option<Time>,
    /// The coordinator that proposed the last entry.
    leader: Option<u64>,
}

impl QueueRun {
    pub(crate) fn into_coverage(self) -> Coverage {
        self.audit.coverage
    }
}

/// Runs the queue simulation for one seed. The arguments are those of [`crate::cluster::run`].
pub(crate) fn run(seed: u64, size: Option<u64>, bug: PlantedBug, enable_log: bool) -> Report {
    let mut rng = Rng::new(seed ^ 0x9e0e);
    let profile = Profile::for_queue(&mut rng);
    let has_faults = rng.chance(66);
    // A group costs several times as much as one coordinator, and matters only with faults.
    let size = size.or((!has_faults || rng.chance(30)).then_some(1));
    let control = ControlPlane::from_seed(seed, size).with_slow_ticks();
    let mut sim = Sim::new(seed, rng, profile, control, bug, enable_log);
    // The audit compares the policy and the usage after every entry.
    sim.env.oracle.replicas.skips_periodic_comparison = true;
    sim.env.oracle.allows_repeated_steps = has_faults;
    let num_devices: u32 = sim.host_records.values().map(|(_, devices)| devices).sum();
    let mut scenario = Scenario::draw(&mut sim.rng, num_devices.into(), bug);
    // A rank gives up on a checkpoint that it cannot write if a user then cancels the job.
    let mut commands = scenario.script.iter().map(|(_, command)| command);
    let cancels = commands.any(|command| matches!(command, Command::Stop { .. }));
    sim.env.is_disk_sometimes_full &= has_faults && !cancels;
    for job in &scenario.jobs {
        sim.env
            .job(job.name.as_str())
            .step_delay
            .set(job.step_delay);
    }
    sim.enqueue_request(scenario.policies[0].command(0, bug));
    sim.queue = Some(QueueRun {
        script: std::mem::take(&mut scenario.script).into(),
        audit: Audit::new(scenario),
        deadlines: Deadlines::default(),
        started_at: None,
        recovered_at: None,
        leader: None,
    });
    if !has_faults {
        sim.stop_faults();
    }
    sim.poll_queue();
    run_to_end(sim)
}

impl Sim {
    /// Runs `check` with the queue's state, and reports a violation to the oracle.
    fn with_queue(&mut self, check: impl FnOnce(&mut Self, &mut QueueRun) -> Check) {
        let Some(mut queue) = self.queue.take() else {
            return;
        };
        if let Err(violation) = check(self, &mut queue) {
            self.env.oracle.add_violation(violation);
        }
        self.queue = Some(queue);
    }

    /// Audits the new entries and compares the state of coordinator `id`, unless it lags behind.
    pub(crate) fn observe_queue(&mut self, id: u64) {
        let applied = self.control.process(id).map(CoordinatorProcess::applied);
        if applied != Some(self.env.oracle.replicas.max_applied()) {
            return;
        }
        self.with_queue(|sim, queue| {
            for entry in std::mem::take(&mut sim.env.oracle.replicas.new_entries) {
                sim.audit_entry(queue, &entry, id)?;
            }
            let process = sim.control.process(id).unwrap();
            if process.has_started_from_snapshot && queue.started_at.is_some() {
                queue.audit.coverage.record(Notable::SnapshotRestart);
            }
            let result = queue.audit.check_replica(process.state_machine.state());
            result.map_err(|violation| format!("on coordinator {id}, {violation}"))
        });
    }

    fn audit_entry(&mut self, queue: &mut QueueRun, entry: &Entry, id: u64) -> Check {
        let audit = &mut queue.audit;
        let leader = self.env.oracle.replicas.leader_of(entry.term);
        let is_new_leader = std::mem::replace(&mut queue.leader, leader) != leader;
        if is_new_leader && audit.state.jobs.values().any(|job| job.has_world()) {
            audit.coverage.record(Notable::LeaderChange);
        }
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return Ok(());
        }
        match LogEntry::decode(&entry.data).unwrap() {
            LogEntry::Command(stamped) => self.audit_command(audit, stamped, id)?,
            LogEntry::Commands(commands) => {
                for stamped in commands {
                    self.audit_command(audit, stamped, id)?;
                }
            }
            LogEntry::Records(records) => audit.advance_clock(records.stamp_ms),
            LogEntry::MemberAnnounced(_) => {}
        }
        Ok(())
    }

    fn audit_command(&mut self, audit: &mut Audit, stamped: StampedCommand, id: u64) -> Check {
        let name = stamped.command.job();
        if stamped.request.is_none() {
            self.env.log(format_args!("== {:?}", stamped.command));
        }
        let was_open = (name.as_ref()).is_some_and(|name| {
            let job = audit.state.jobs.get(name);
            job.is_some_and(|job| !job.has_ended())
        });
        audit.apply(stamped)?;
        if let Some(job) = name.and_then(|name| audit.state.jobs.get(&name)) {
            self.env.oracle.check_world(job);
            self.check_job(job, id);
            if was_open && job.has_completed() {
                self.check_segments(job.spec.name.as_str());
            }
        }
        self.check_devices(audit)
    }

    /// Checks that no worker is assigned more processes than it has devices. The device of a
    /// process that has exited may be given to its replacement.
    fn check_devices(&self, audit: &Audit) -> Check {
        let mut num_used = BTreeMap::new();
        for (name, job) in &audit.state.jobs {
            let ranks = job.world.iter().flat_map(|world| &world.ranks);
            let ranks = ranks.map(|rank| (&rank.process, &rank.location));
            for (process, location) in ranks.chain(&job.standbys) {
                let node = &audit.state.nodes[&location.worker];
                if node.incarnation != location.incarnation
                    || self.env.oracle.has_exited(name.as_str(), *process)
                {
                    continue;
                }
                let count = num_used.entry(&location.worker).or_insert(0);
                *count += 1;
                if *count > node.num_devices {
                    return Err(format!("a device of {} is used twice", location.worker));
                }
            }
        }
        Ok(())
    }

    /// Records the ranks that a leader may consider failed at the moment of a decision.
    pub(crate) fn record_failed_ranks_at(&mut self, point: Failpoint, node: Node) {
        if let (Failpoint::Decided, Node::Coordinator { id, .. }) = (point, node) {
            self.with_queue(|sim, queue| {
                let process = sim.control.process(id);
                if let Some(leader) = process.filter(|process| process.state_machine.is_leader()) {
                    sim.record_failed_ranks(&mut queue.audit, leader);
                }
                Ok(())
            });
        }
    }

    fn record_failed_ranks(&self, audit: &mut Audit, leader: &CoordinatorProcess) {
        let state = leader.state_machine.state();
        let online = leader.state_machine.view().online_workers();
        let has_failed = |job: &Job, rank: &Placement| {
            let name = job.spec.name.as_str();
            let location = &rank.location;
            let mut workers = self.workers.values();
            let worker = workers.find(|worker| {
                worker.incarnation == location.incarnation.0
                    && worker_name(worker.host) == location.worker.as_str()
            });
            let net = &self.env.net;
            let is_cut_off = |host| {
                self.workers
                    .keys()
                    .any(|to| net.is_partitioned([host, *to]))
            };
            let is_paused = self.ranks.values().any(|process| {
                (process.key.job.as_str(), process.key.process) == (name, rank.process.0)
                    && net.is_paused(Node::Rank { pid: process.pid })
            });
            is_paused
                || worker.is_none_or(|worker| is_cut_off(worker.host))
                || self.env.oracle.has_exited(name, rank.process)
                || state.draining.contains(&location.worker)
                || !online.contains(location.worker.as_str())
        };
        for (name, job) in &state.jobs {
            let ranks = job.world.iter().flat_map(|world| &world.ranks);
            for rank in ranks.filter(|rank| has_failed(job, rank)) {
                let failed_at_ms = &mut audit.jobs.get_mut(name).unwrap().failed_at_ms;
                failed_at_ms.insert(rank.process, self.wall_ms());
            }
        }
    }

    fn wall_ms(&self) -> u64 {
        START_WALL_MS + self.env.net.now / MS
    }

    /// Sends the requests that are due, checks the deadlines, and ends the scenario.
    pub(crate) fn poll_queue(&mut self) {
        if self.completed_at.is_some() {
            return;
        }
        let now = self.env.net.now;
        let net = &mut self.env.net;
        net.set_timer(Node::Simulator, POLL_INTERVAL, Timer::PollQueue);
        self.with_queue(|sim, queue| {
            if queue.audit.policy_index.is_none() {
                return Ok(());
            }
            let elapsed = now - *queue.started_at.get_or_insert(now);
            while queue
                .script
                .front()
                .is_some_and(|(time, _)| *time <= elapsed)
            {
                sim.enqueue_request(queue.script.pop_front().unwrap().1);
            }
            if let Some(leader) = sim.control.leader() {
                sim.record_failed_ranks(&mut queue.audit, leader);
            }
            if !sim.has_recovered(&queue.audit) {
                queue.deadlines = Deadlines::default();
                queue.recovered_at = None;
                return Ok(());
            }
            sim.check_deadlines(queue)?;
            if queue.script.is_empty() && sim.requests.is_empty() && queue.deadlines.is_empty() {
                sim.wind_down(&queue.audit);
            }
            Ok(())
        });
    }

    /// Whether the faults have stopped, and a leader can use every worker.
    fn has_recovered(&self, audit: &Audit) -> bool {
        let net = &self.env.net;
        let hosts = || self.host_records.keys();
        let is_partitioned = hosts().any(|from| hosts().any(|to| net.is_partitioned([*from, *to])));
        let leader = self.control.leader();
        self.faults_stopped_at.is_some()
            && audit.state.draining.is_empty()
            && !is_partitioned
            && !(self.ranks.keys()).any(|pid| net.is_paused(Node::Rank { pid: *pid }))
            && self.workers.len() == hosts().len()
            && leader.is_some_and(|leader| {
                !net.is_paused(leader.node())
                    && leader.state_machine.view().online_workers().len() == hosts().len()
            })
    }

    fn check_deadlines(&self, queue: &mut QueueRun) -> Check {
        let audit = &mut queue.audit;
        let now = self.env.net.now;
        let mut conditions: BTreeSet<Overdue> = deadlines::conditions(audit, self.wall_ms());
        for (host, (_, num_devices)) in &self.host_records {
            if self.ranks_on(*host).len() > *num_devices as usize {
                conditions.insert(Overdue::Oversubscribed(*host));
            }
        }
        let recovered_ms = START_WALL_MS + *queue.recovered_at.get_or_insert(now) / MS;
        if self.wall_ms() > audit.policy_set_ms.max(recovered_ms) + COMMIT_TIME_MS {
            for team in 0..audit.allowances.len() {
                if !conditions.contains(&Overdue::AboveCap(team)) {
                    audit.allowances[team] = audit.policy().teams[team].cap;
                }
            }
        }
        queue.deadlines.update(conditions, now, &mut audit.coverage)
    }

    /// Lets every job run to its end: speeds the jobs up, releases them and, if necessary, lifts
    /// the caps.
    fn wind_down(&mut self, audit: &Audit) {
        for job in self.env.jobs.values() {
            job.step_delay.set(0);
        }
        let jobs = audit.state.jobs.values();
        let open: Vec<&Arc<Job>> = jobs.filter(|job| !job.has_ended()).collect();
        for job in open.iter().filter(|job| job.queue.is_held) {
            self.enqueue_request(scenario::hold(&job.spec.name, false));
        }
        let exceeds_cap = |job: &&Arc<Job>| {
            let cap = audit.policy().teams[audit.team_of(&job.spec.name)].cap;
            u64::from(job.spec.workers.min) > cap
        };
        if open.is_empty() {
            self.completed_at = Some(self.env.net.now);
        } else if open.iter().any(exceeds_cap) {
            let index = audit.scenario.policies.len() - 1;
            self.enqueue_request(audit.scenario.policies[index].command(index, self.env.bug));
        }
    }
}
