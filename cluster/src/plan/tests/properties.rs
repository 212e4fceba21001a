//! Properties that hold after any sequence of events: every decision is valid for its state, no
//! device is assigned twice, recovery neither loses nor repeats computed work, and every waiting
//! job has a reason. Every world covers all logical shards and segments (slices of the optimizer
//! state). [`super::ranks`] generates the ranks' reports.

mod devices;
mod interrupted_step;
mod joining;
mod machines;
mod regressions;
mod resources;

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::ranks::{Ranks, segments_assigned_to};
use crate::command::{Command, StampedCommand};
use crate::ids::{Incarnation, JobName, RankId, WorkerName};
use crate::plan::{
    CloseDirective, CloseReport, Observed, ObservedWorld, ProcessTimings, Standby, Timeouts, plan,
};
use crate::state::{
    ClusterState, DeviceLocation, Job, OutcomeKind, Phase, RecoveryPlan, StopReason, World,
};
use crate::testing::{gpus, job, manifest, node, outcome, submit, worker};
use interrupted_step::{check_recovery_plan, check_segments};

/// An event: its kind, the index of one of four jobs or workers, and a random number for the
/// details.
type Event = (u8, u8, u32);

/// The number of event kinds.
const NUM_KINDS: u8 = 33;

#[derive(Default)]
struct Cluster {
    state: ClusterState,
    observed: Observed,
    ranks: Ranks,
    now_ms: u64,
}

impl Cluster {
    fn apply(&mut self, command: Command) -> bool {
        let stamped = StampedCommand {
            actor: None,
            stamp_ms: self.now_ms,
            request: None,
            command,
        };
        self.state.apply(stamped).is_ok()
    }

    fn on_event(&mut self, (kind, index, random): Event) {
        let name = job(&format!("j{index}"));
        let worker_name = worker(&format!("w{index}"));
        match kind {
            0..=3 => self.register_worker(worker_name, random),
            4 => {
                if self.observed.connected.remove(&worker_name).is_some() {
                    self.observed
                        .silent_since_ms
                        .insert(worker_name, self.now_ms);
                }
            }
            5 => {
                if self.observed.silent_since_ms.remove(&worker_name).is_some() {
                    let current = self.state.nodes[&worker_name].incarnation;
                    self.observed.connected.insert(worker_name, current);
                }
            }
            6 => {
                let is_draining = random.is_multiple_of(2);
                self.apply(Command::Drain {
                    worker: worker_name,
                    is_draining,
                    reason: String::new(),
                });
            }
            7 => self.now_ms += u64::from(random % 3_000),
            8 => self.now_ms += u64::from(random % 10) * 100_000,
            _ => self.job_event(name, kind, random),
        }
    }

    fn register_worker(&mut self, worker_name: WorkerName, random: u32) {
        let last = self.state.nodes.get(&worker_name);
        let incarnation = last.map_or(1, |node| node.incarnation.0 + 1);
        let devices = if random.is_multiple_of(17) {
            u32::MAX
        } else {
            random % 4
        };
        let build = if random.is_multiple_of(5) { "b2" } else { "b1" };
        let mut node = node(incarnation, devices, build);
        let model = ["a", "b"][random as usize / 20 % 2];
        node.gpus = gpus(random / 4 % 5, model, build);
        self.observed.silent_since_ms.remove(&worker_name);
        let current = Incarnation(incarnation);
        self.observed.connected.insert(worker_name.clone(), current);
        self.apply(Command::RegisterWorker {
            worker: worker_name,
            node,
        });
    }

    fn job_event(&mut self, name: JobName, kind: u8, random: u32) {
        if let 9..=12 = kind {
            let min = 1 + random % 3;
            let extra_ranks = random / 3 % 4;
            let spares = random / 12 % 3;
            let redundancy = ["full", "shadow", "none"][random as usize / 36 % 3];
            let device = ["cpu", "cuda", "auto", "cuda:1"][random as usize / 108 % 4];
            let overrides = [
                format!("workers.min={min}"),
                format!("workers.max={}", min + extra_ranks),
                format!("workers.spares={spares}"),
                format!("workers.redundancy={redundancy:?}"),
                format!("workers.device={device:?}"),
            ];
            let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
            self.apply(submit(name.as_str(), &overrides));
            return;
        }
        let Some(job_state) = self.state.jobs.get(&name).cloned() else {
            return;
        };
        match kind {
            13 if random.is_multiple_of(4) => {
                self.apply(Command::AbandonState { job: name });
            }
            13 => {
                let max = 1 + random % 6;
                self.apply(Command::Scale { job: name, max });
            }
            14 => {
                let reason = StopReason::Cancelled;
                self.apply(Command::Stop { job: name, reason });
            }
            15 => {
                let step = job_state.committed_step().0 + 1;
                let manifest = manifest(job_state.history, job_state.generation, step);
                self.apply(Command::CommitManifest {
                    job: name,
                    manifest,
                });
            }
            16 => {
                if let Some(last) = job_state.latest_manifest() {
                    let history = last.history;
                    let step = last.step;
                    let reason = "damaged".to_owned();
                    self.apply(Command::RejectManifest {
                        job: name,
                        history,
                        step,
                        reason,
                    });
                }
            }
            17 => {
                let generation = job_state.generation;
                let step = job_state.committed_step().0;
                let outcome = outcome(OutcomeKind::Completed, step);
                self.apply(Command::Finish {
                    job: name,
                    generation,
                    outcome,
                });
            }
            18..=20 => self.standby_event(&name, &job_state, kind == 18, random),
            _ => self.world_event(&name, &job_state, kind, random),
        }
    }

    fn standby_event(&mut self, name: &JobName, job_state: &Job, fails: bool, random: u32) {
        let count = job_state.standbys.len().max(1);
        let Some((process, location)) = job_state.standbys.iter().nth(random as usize % count)
        else {
            return;
        };
        let observations = self.observed.worlds.entry(name.clone()).or_default();
        if fails {
            let cause = "signal 9".to_owned();
            observations.record_standby_exit(*process, location, cause, self.now_ms);
        } else {
            let is_gone = matches!(observations.standbys.get(process), Some(Standby::Gone(_)));
            if !is_gone {
                let standby = joining::random_standby(random, job_state);
                observations.standbys.insert(*process, standby);
            }
        }
    }

    fn world_event(&mut self, name: &JobName, job_state: &Job, kind: u8, random: u32) {
        let (Some(world), Some(observations)) =
            (&job_state.world, self.observed.worlds.get_mut(name))
        else {
            return;
        };
        let rank = RankId(random % u32::try_from(world.ranks.len()).unwrap());
        match kind {
            21 => drop(observations.exits.insert(rank, "signal 9".to_owned())),
            26 if random.is_multiple_of(2) => {
                let processes = world.ranks.iter().map(|rank| rank.process);
                let us = (0u32..).map(|rank| 100 + (random >> rank) % 400);
                let timing = |computing_us| ProcessTimings {
                    computing_us,
                    ..ProcessTimings::default()
                };
                observations
                    .speed
                    .timings
                    .extend(processes.zip(us.map(timing)));
                observations.speed.num_steps += random % 64;
            }
            22 => {
                observations.unrecoverable_reason =
                    random.is_multiple_of(4).then(|| "it is broken".to_owned());
            }
            23..=25 => {
                let is_closed =
                    !observations.close_reports.is_empty() || !observations.exits.is_empty();
                if !is_closed && self.ranks.run(name, job_state, random) {
                    observations.progressed = true;
                }
            }
            26 => self.ranks.compute(name, job_state, rank, random),
            _ => {
                // Kinds 27 and 28 close one rank, and later kinds close all of them.
                let all_ranks = (0u32..).map(RankId).take(world.ranks.len());
                let ranks = &self.ranks;
                let now_ms = self.now_ms;
                for rank in all_ranks.filter(|other| kind > 28 || *other == rank) {
                    record_close_report(observations, ranks, now_ms, name, job_state, rank, random);
                }
            }
        }
    }

    /// Applies decisions until none are left. Devices that one job releases may serve another job
    /// in the next round.
    fn run_to_quiescence(&mut self) -> Result<(), TestCaseError> {
        const MAX_ROUNDS: usize = 64;
        for _ in 0..MAX_ROUNDS {
            if self.decide()? == 0 {
                return Ok(());
            }
        }
        prop_assert!(false, "the planner does not converge");
        Ok(())
    }

    /// Checks and applies the leader's decisions. Returns how many there were.
    fn decide(&mut self) -> Result<usize, TestCaseError> {
        let timeouts = Timeouts::default();
        let decisions = plan(&self.state, &self.observed, timeouts, self.now_ms);
        let num_decisions = decisions.commands.len();
        // A job that this round suspends gets its reason in the next one.
        let jobs = self.state.jobs.iter();
        let was_running = jobs.filter(|(_, job)| job.has_world());
        let was_running: BTreeSet<JobName> = was_running.map(|(name, _)| name.clone()).collect();
        for command in &decisions.commands {
            self.check(command)?;
            self.record_decision(command);
            prop_assert!(self.apply(command.clone()), "refused: {command:?}");
            self.check_devices(command)?;
        }
        for (name, job_state) in &self.state.jobs {
            if job_state.phase == Phase::Queued && !was_running.contains(name) {
                prop_assert!(
                    decisions.waits.contains_key(name),
                    "{name} waits without a reason"
                );
            }
        }
        for (name, closing) in &decisions.closing {
            if let (CloseDirective::AfterStep(reason), None) = (closing, decisions.waits.get(name))
            {
                self.check_close_has_effect(name, reason)?;
            }
        }
        for name in self.state.jobs.keys() {
            let observations = self.observed.worlds.entry(name.clone()).or_default();
            decisions.record_in(observations, name, self.now_ms);
        }
        Ok(num_decisions)
    }

    fn check(&self, command: &Command) -> Result<(), TestCaseError> {
        if let Command::StartStandby { job, location, .. } = command {
            let job_state = &self.state.jobs[job];
            prop_assert!(!job_state.excluded_workers.contains_key(&location.worker));
            self.check_location(job_state, location)?;
        }
        let Command::StartWorld { job, world, .. } = command else {
            return Ok(());
        };
        let job_state = &self.state.jobs[job];
        self.check_world(job_state, world)?;
        self.check_kind(job_state, world)?;
        match &world.recovery {
            None => self.check_new_world(world),
            Some(recovery) => {
                self.check_recovery(job_state, &self.observed.worlds[job], world, recovery)
            }
        }
    }

    /// Updates the leader's observations and the rank model after a decision.
    fn record_decision(&mut self, command: &Command) {
        match command {
            Command::StartWorld { job, world, .. } => {
                let job_state = &self.state.jobs[job];
                let observations = self.observed.worlds.entry(job.clone()).or_default();
                *observations =
                    observations.for_next_world(job_state.world.as_ref(), world, self.now_ms);
                self.ranks.start_world(job, world);
            }
            Command::EndStandby { job, process, .. } => {
                let observations = self.observed.worlds.entry(job.clone()).or_default();
                observations.standbys.remove(process);
            }
            _ => {}
        }
    }

    /// Checks that a planned reconfiguration changes the ranks or shards. Otherwise the leader
    /// would close the world again after every step.
    fn check_close_has_effect(&self, name: &JobName, reason: &str) -> Result<(), TestCaseError> {
        let job_state = &self.state.jobs[name];
        let world = job_state
            .world
            .as_ref()
            .expect("a job that closes has a world");
        let mut observed = self.observed.clone();
        let observations = observed
            .worlds
            .get_mut(name)
            .expect("the world is observed");
        for rank in (0u32..).map(RankId).take(world.ranks.len()) {
            let report = CloseReport {
                reason: reason.to_owned(),
                paused: true,
                step: Some(world.first_step.next()),
                segments: segments_assigned_to(world, rank),
                ..CloseReport::default()
            };
            observations.close_reports.insert(rank, report);
        }
        let decisions = plan(&self.state, &observed, Timeouts::default(), self.now_ms);
        let next = decisions.commands.iter().find_map(|command| match command {
            Command::StartWorld { job, world, .. } if job == name => Some(world),
            _ => None,
        });
        let members = |world: &World| -> BTreeSet<_> {
            let ranks = world.ranks.iter();
            ranks.map(|rank| (rank.process, rank.shards)).collect()
        };
        let differs =
            |next: &World| members(next) != members(world) || next.segments != world.segments;
        prop_assert!(
            next.is_some_and(differs),
            "{name} was closed without effect: {reason}"
        );
        Ok(())
    }

    fn check_world(&self, job_state: &Job, world: &World) -> Result<(), TestCaseError> {
        let workers = job_state.spec.workers;
        let min = match job_state.phase {
            Phase::Stopping(_) => 1,
            _ => {
                let last = job_state
                    .world
                    .as_ref()
                    .filter(|_| world.recovery.is_some());
                let last = last.map_or(usize::MAX, |last| last.ranks.len());
                last.min(workers.min as usize)
            }
        };
        // If all ranks must leave, one stays until another rank has its state.
        let mut ranks = world.ranks.iter();
        let is_draining = ranks.any(|rank| self.state.draining.contains(&rank.location.worker));
        let max = workers.max.max(if is_draining { 2 } else { 1 }) as usize;
        let size = world.ranks.len();
        // Leaving ranks may stay for one more world to hand over segments that only they have.
        let is_holder = |rank: RankId| world.segments.iter().any(|holders| holders.has(rank));
        let ranks = (0u32..).map(RankId).take(size);
        let num_leaving = ranks
            .filter(|rank| !world.segments.is_empty() && !is_holder(*rank))
            .count();
        prop_assert!((min..=max + num_leaving).contains(&size));
        machines::check(&self.state, job_state, world)?;
        let processes: BTreeSet<_> = world.ranks.iter().map(|rank| rank.process).collect();
        prop_assert_eq!(processes.len(), size);
        let mut next = 0;
        for rank in &world.ranks {
            prop_assert_eq!(rank.shards.start, next);
            prop_assert!(rank.shards.num_shards() > 0);
            prop_assert!(
                !job_state
                    .excluded_workers
                    .contains_key(&rank.location.worker)
            );
            next = rank.shards.end;
        }
        prop_assert_eq!(next, job_state.spec.num_shards);
        prop_assert_eq!(world.generation, job_state.generation.next());
        Ok(())
    }

    fn check_new_world(&self, world: &World) -> Result<(), TestCaseError> {
        for rank in &world.ranks {
            let DeviceLocation {
                worker,
                incarnation,
                device,
                ..
            } = &rank.location;
            let current = self.observed.connected.get(worker);
            prop_assert_eq!(current, Some(incarnation), "{} is not connected", worker);
            prop_assert!(!self.state.draining.contains(worker));
            let class = self.state.nodes[worker].numerics_class(*device);
            prop_assert!(class.is_some());
            prop_assert_eq!(class, self.state.class_of(world));
        }
        Ok(())
    }

    fn check_recovery(
        &self,
        job_state: &Job,
        observations: &ObservedWorld,
        world: &World,
        recovery: &RecoveryPlan,
    ) -> Result<(), TestCaseError> {
        prop_assert_eq!(world.history, job_state.history);
        let mut reports = Vec::new();
        for rank in &world.ranks {
            let report = find_report(job_state, observations, rank.process);
            if report.is_none() {
                let draining = &self.state.draining;
                joining::check(draining, job_state, observations, world, rank)?;
                let current = self.observed.connected.get(&rank.location.worker);
                prop_assert_eq!(current, Some(&rank.location.incarnation));
            }
            reports.push(report.cloned().unwrap_or_default());
        }
        check_recovery_plan(world.first_step, &reports, recovery)?;
        check_segments(world, &reports, recovery)
    }
}

/// Reports that a rank closed its world, unless it has already closed or exited.
fn record_close_report(
    observations: &mut ObservedWorld,
    ranks: &Ranks,
    now_ms: u64,
    name: &JobName,
    job_state: &Job,
    rank: RankId,
    random: u32,
) {
    if observations.exits.contains_key(&rank) || observations.close_reports.contains_key(&rank) {
        return;
    }
    let mut report = ranks.close_report(name, job_state, rank);
    report.paused = random.is_multiple_of(3);
    if random.is_multiple_of(5) {
        report.lost = vec![RankId(random / 5 % 7)];
    }
    if random.is_multiple_of(7) {
        report.suspects = vec![RankId(random / 7 % 5)];
    }
    observations.close_reports.insert(rank, report);
    observations.closing_since_ms.get_or_insert(now_ms);
}

/// Returns the report of a process as a rank of the job's world, or `None` if it has since exited.
fn find_report<'a>(
    job_state: &Job,
    observations: &'a ObservedWorld,
    process: crate::ids::ProcessId,
) -> Option<&'a CloseReport> {
    let mut ranks = (0u32..).map(RankId).zip(&job_state.world.as_ref()?.ranks);
    let (rank, _) = ranks.find(|(_, placement)| placement.process == process)?;
    let report = observations.close_reports.get(&rank);
    report.filter(|_| !observations.exits.contains_key(&rank))
}

fn events(max: usize) -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec((0..NUM_KINDS, 0u8..4, any::<u32>()), 0..max)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1024) })]

    #[test]
    fn every_decision_is_valid_and_assigns_no_device_twice(events in events(120)) {
        let mut cluster = Cluster::default();
        for event in events {
            cluster.on_event(event);
            cluster.run_to_quiescence()?;
        }
    }

    /// Checks the same properties with one job on one or two workers, so that recoveries are
    /// frequent.
    #[test]
    fn repeated_recovery_loses_no_work(events in events(120), is_sharded in any::<bool>(), on_gpus in any::<bool>()) {
        let mut cluster = Cluster::default();
        cluster.register_worker(worker("w0"), 11);
        cluster.register_worker(worker("w1"), 19);
        let redundancy = if is_sharded { "workers.redundancy='shadow'" } else { "workers.redundancy='full'" };
        let device = if on_gpus { "workers.device='cuda'" } else { "workers.device='cpu'" };
        let overrides = ["workers.min=1", "workers.max=5", "workers.spares=1", redundancy, device];
        cluster.apply(submit("j0", &overrides));
        for (kind, index, random) in events {
            let kind = if kind < 18 && !random.is_multiple_of(8) { 18 + kind % 15 } else { kind };
            cluster.on_event((kind, index % 2 * u8::from(kind < 9), random));
            cluster.run_to_quiescence()?;
        }
    }
}
