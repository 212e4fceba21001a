//! Properties that hold after any sequence of events: every decision is valid for its state, no
//! device is assigned twice, recovery neither loses nor repeats computed work, and every waiting
//! job has a reason. Every world covers all logical shards and segments (slices of the optimizer
//! state). [`super::ranks`] generates the ranks' reports.

mod devices;
mod interrupted_step;
mod joining;
mod machines;
mod random_events;
mod regressions;
mod resources;

use std::collections::BTreeSet;

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, StampedCommand};
use muster_cluster::ids::{JobName, RankId};
use muster_cluster::state::{ClusterState, DeviceLocation, Job, Phase, RecoveryPlan, World};
use proptest::prelude::*;

use super::ranks::{Ranks, segments_assigned_to};
use crate::testing::{submit, worker};
use crate::{CloseDirective, CloseReport, Observed, ObservedWorld, plan};
use interrupted_step::{check_recovery_plan, check_segments};
use random_events::events;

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

/// Returns the report of a process as a rank of the job's world, or `None` if it has since exited.
fn find_report<'a>(
    job_state: &Job,
    observations: &'a ObservedWorld,
    process: muster_cluster::ids::ProcessId,
) -> Option<&'a CloseReport> {
    let mut ranks = (0u32..).map(RankId).zip(&job_state.world.as_ref()?.ranks);
    let (rank, _) = ranks.find(|(_, placement)| placement.process == process)?;
    let report = observations.close_reports.get(&rank);
    report.filter(|_| !observations.exits.contains_key(&rank))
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
