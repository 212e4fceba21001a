//! Properties that hold after any sequence of events: every decision is valid for its state, no
//! device is assigned twice, every world is complete, recovery neither loses nor repeats computed
//! work, and every waiting job has a reason. [`super::ranks`] generates the ranks' reports.

mod devices;
mod entering;
mod finish;

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::ranks::{Ranks, kept_by};
use crate::command::{Command, Stamped};
use crate::ids::{Incarnation, JobName, RankId, WorkerName};
use crate::plan::{Closed, Closing, Observed, ObservedWorld, Pace, Standby, Timeouts, plan};
use crate::state::{ClusterState, Finish, Job, OutcomeKind, Phase, Seat, StopWhy, World};
use crate::testing::{gpus, job, manifest, node, outcome, submit, worker};
use finish::{check_finish, check_segments};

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
        let stamped = Stamped {
            stamp_ms: self.now_ms,
            request: None,
            command,
        };
        self.state.apply(stamped).is_ok()
    }

    fn on_event(&mut self, (kind, which, random): Event) {
        let (name, machine) = (job(&format!("j{which}")), worker(&format!("w{which}")));
        match kind {
            0..=3 => self.worker_registers(machine, random),
            4 => {
                if self.observed.connected.remove(&machine).is_some() {
                    self.observed.silent_since_ms.insert(machine, self.now_ms);
                }
            }
            5 => {
                if self.observed.silent_since_ms.remove(&machine).is_some() {
                    let current = self.state.nodes[&machine].incarnation;
                    self.observed.connected.insert(machine, current);
                }
            }
            6 => {
                let drains = random.is_multiple_of(2);
                self.apply(Command::Drain {
                    worker: machine,
                    drains,
                });
            }
            7 => self.now_ms += u64::from(random % 3_000),
            8 => self.now_ms += u64::from(random % 10) * 100_000,
            _ => self.job_event(name, kind, random),
        }
    }

    fn worker_registers(&mut self, machine: WorkerName, random: u32) {
        let last = self.state.nodes.get(&machine);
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
        self.observed.silent_since_ms.remove(&machine);
        let current = Incarnation(incarnation);
        self.observed.connected.insert(machine.clone(), current);
        self.apply(Command::RegisterWorker {
            worker: machine,
            node,
        });
    }

    fn job_event(&mut self, name: JobName, kind: u8, random: u32) {
        if let 9..=12 = kind {
            let (min, more, spares) = (1 + random % 3, random / 3 % 4, random / 12 % 3);
            let redundancy = ["full", "shadow", "none"][random as usize / 36 % 3];
            let device = ["cpu", "cuda", "auto", "cuda:1"][random as usize / 108 % 4];
            let set = [
                format!("workers.min={min}"),
                format!("workers.max={}", min + more),
                format!("workers.spares={spares}"),
                format!("workers.redundancy={redundancy:?}"),
                format!("workers.device={device:?}"),
            ];
            let set: Vec<&str> = set.iter().map(String::as_str).collect();
            self.apply(submit(name.as_str(), &set));
            return;
        }
        let Some(known) = self.state.jobs.get(&name).cloned() else {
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
                let why = StopWhy::Cancelled;
                self.apply(Command::Stop { job: name, why });
            }
            15 => {
                let step = known.committed_step().0 + 1;
                let manifest = manifest(known.history, known.generation, step);
                self.apply(Command::CommitManifest {
                    job: name,
                    manifest,
                });
            }
            16 => {
                if let Some(last) = known.latest_manifest() {
                    let (history, step) = (last.history, last.step);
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
                let (generation, step) = (known.generation, known.committed_step().0);
                let outcome = outcome(OutcomeKind::Completed, step);
                self.apply(Command::Finish {
                    job: name,
                    generation,
                    outcome,
                });
            }
            18..=20 => self.standby_event(&name, &known, kind == 18, random),
            _ => self.world_event(&name, &known, kind, random),
        }
    }

    fn standby_event(&mut self, name: &JobName, known: &Job, fails: bool, random: u32) {
        let count = known.standbys.len().max(1);
        let Some((process, seat)) = known.standbys.iter().nth(random as usize % count) else {
            return;
        };
        let seen = self.observed.worlds.entry(name.clone()).or_default();
        if fails {
            let how = "signal 9".to_owned();
            seen.standby_gone(*process, seat, how, self.now_ms);
        } else {
            let is_gone = matches!(seen.standbys.get(process), Some(Standby::Gone(_)));
            if !is_gone {
                let standby = entering::drawn(random, known);
                seen.standbys.insert(*process, standby);
            }
        }
    }

    fn world_event(&mut self, name: &JobName, known: &Job, kind: u8, random: u32) {
        let (Some(world), Some(seen)) = (&known.world, self.observed.worlds.get_mut(name)) else {
            return;
        };
        let rank = RankId(random % u32::try_from(world.ranks.len()).unwrap());
        match kind {
            21 => drop(seen.gone.insert(rank, "signal 9".to_owned())),
            26 if random.is_multiple_of(2) => {
                let processes = world.ranks.iter().map(|rank| rank.process);
                let us = (0u32..).map(|rank| 100 + (random >> rank) % 400);
                let pace = |computing_us| Pace {
                    computing_us,
                    ..Pace::default()
                };
                seen.speed.paces.extend(processes.zip(us.map(pace)));
                seen.speed.num_steps += random % 64;
            }
            22 => seen.broken = random.is_multiple_of(4).then(|| "it is broken".to_owned()),
            23..=25 => {
                let is_closed = !seen.closed.is_empty() || !seen.gone.is_empty();
                if !is_closed && self.ranks.run(name, known, random) {
                    seen.progressed = true;
                }
            }
            26 => self.ranks.compute(name, known, rank, random),
            27 | 28 => report(seen, &self.ranks, self.now_ms, name, known, rank, random),
            _ => {
                for rank in (0u32..).map(RankId).take(world.ranks.len()) {
                    report(seen, &self.ranks, self.now_ms, name, known, rank, random);
                }
            }
        }
    }

    /// Applies decisions until none are left. Devices that one job releases may serve another job
    /// in the next round.
    fn settle(&mut self) -> Result<(), TestCaseError> {
        const MAX_ROUNDS: usize = 64;
        for _ in 0..MAX_ROUNDS {
            if self.decide()? == 0 {
                return Ok(());
            }
        }
        prop_assert!(false, "the planner does not converge");
        Ok(())
    }

    /// Checks and applies the leader's decisions, and returns their number.
    fn decide(&mut self) -> Result<usize, TestCaseError> {
        let timeouts = Timeouts::default();
        let decided = plan(&self.state, &self.observed, timeouts, self.now_ms);
        let num_decisions = decided.commands.len();
        for command in &decided.commands {
            self.check(command)?;
            self.note(command);
            prop_assert!(self.apply(command.clone()), "refused: {command:?}");
            self.check_devices(command)?;
        }
        for (name, known) in &self.state.jobs {
            if known.phase == Phase::Queued {
                prop_assert!(
                    decided.waits.contains_key(name),
                    "{name} waits without a reason"
                );
            }
        }
        for (name, closing) in &decided.closing {
            if let (Closing::AfterStep(why), None) = (closing, decided.waits.get(name)) {
                self.check_purpose(name, why)?;
            }
        }
        for name in self.state.jobs.keys() {
            let seen = self.observed.worlds.entry(name.clone()).or_default();
            decided.record_in(seen, name, self.now_ms);
        }
        Ok(num_decisions)
    }

    fn check(&self, command: &Command) -> Result<(), TestCaseError> {
        if let Command::StartStandby { job, seat, .. } = command {
            let known = &self.state.jobs[job];
            prop_assert!(!known.distrusted.contains_key(&seat.worker));
            self.check_seat(known, seat)?;
        }
        let Command::StartWorld { job, world, .. } = command else {
            return Ok(());
        };
        let known = &self.state.jobs[job];
        self.check_world(known, world)?;
        self.check_kind(known, world)?;
        match &world.finish {
            None => self.check_new(world),
            Some(finish) => self.check_healed(known, &self.observed.worlds[job], world, finish),
        }
    }

    /// Updates the leader's observations and the rank model after a decision.
    fn note(&mut self, command: &Command) {
        match command {
            Command::StartWorld { job, world, .. } => {
                let known = &self.state.jobs[job];
                let seen = self.observed.worlds.entry(job.clone()).or_default();
                *seen = seen.follow(known.world.as_ref(), world, self.now_ms);
                self.ranks.enter(job, world);
            }
            Command::EndStandby { job, process, .. } => {
                let seen = self.observed.worlds.entry(job.clone()).or_default();
                seen.standbys.remove(process);
            }
            _ => {}
        }
    }

    /// Checks that a deliberately closed world is followed by one with different ranks or shards.
    /// Otherwise it would be closed for the same reason after every step.
    fn check_purpose(&self, name: &JobName, why: &str) -> Result<(), TestCaseError> {
        let known = &self.state.jobs[name];
        let world = known.world.as_ref().expect("a job that closes has a world");
        let mut observed = self.observed.clone();
        let seen = observed
            .worlds
            .get_mut(name)
            .expect("the world is observed");
        for rank in (0u32..).map(RankId).take(world.ranks.len()) {
            let closed = Closed {
                why: why.to_owned(),
                paused: true,
                step: Some(world.first_step.next()),
                kept: kept_by(world, rank),
                ..Closed::default()
            };
            seen.closed.insert(rank, closed);
        }
        let decided = plan(&self.state, &observed, Timeouts::default(), self.now_ms);
        let next = decided.commands.iter().find_map(|command| match command {
            Command::StartWorld { job, world, .. } if job == name => Some(world),
            _ => None,
        });
        let members = |world: &World| -> BTreeSet<_> {
            let ranks = world.ranks.iter();
            ranks.map(|rank| (rank.process, rank.shards)).collect()
        };
        let is_other =
            |next: &World| members(next) != members(world) || next.segments != world.segments;
        prop_assert!(
            next.is_some_and(is_other),
            "{name} was closed without effect: {why}"
        );
        Ok(())
    }

    fn check_world(&self, known: &Job, world: &World) -> Result<(), TestCaseError> {
        let workers = known.spec.workers;
        let min = match known.phase {
            Phase::Stopping(_) => 1,
            _ => {
                let last = known.world.as_ref().filter(|_| world.finish.is_some());
                let last = last.map_or(usize::MAX, |last| last.ranks.len());
                last.min(workers.min as usize)
            }
        };
        // If all ranks must leave, one stays until another rank has its state.
        let mut ranks = world.ranks.iter();
        let drains = ranks.any(|rank| self.state.draining.contains(&rank.seat.worker));
        let max = workers.max.max(if drains { 2 } else { 1 }) as usize;
        let size = world.ranks.len();
        // Leaving ranks may stay for one more world to hand over segments that only they have.
        let is_holder = |rank: RankId| world.segments.iter().any(|holders| holders.has(rank));
        let ranks = (0u32..).map(RankId).take(size);
        let num_leaving = ranks
            .filter(|rank| !world.segments.is_empty() && !is_holder(*rank))
            .count();
        prop_assert!((min..=max + num_leaving).contains(&size));
        let processes: BTreeSet<_> = world.ranks.iter().map(|rank| rank.process).collect();
        prop_assert_eq!(processes.len(), size);
        let mut next = 0;
        for rank in &world.ranks {
            prop_assert_eq!(rank.shards.start, next);
            prop_assert!(rank.shards.num_shards() > 0);
            prop_assert!(!known.distrusted.contains_key(&rank.seat.worker));
            next = rank.shards.end;
        }
        prop_assert_eq!(next, known.spec.num_shards);
        prop_assert_eq!(world.generation, known.generation.next());
        Ok(())
    }

    fn check_new(&self, world: &World) -> Result<(), TestCaseError> {
        for rank in &world.ranks {
            let Seat {
                worker,
                incarnation,
                device,
            } = &rank.seat;
            let current = self.observed.connected.get(worker);
            prop_assert_eq!(current, Some(incarnation), "{} is not connected", worker);
            prop_assert!(!self.state.draining.contains(worker));
            let class = self.state.nodes[worker].class_on(*device);
            prop_assert!(class.is_some());
            prop_assert_eq!(class, self.state.class_of(world));
        }
        Ok(())
    }

    fn check_healed(
        &self,
        known: &Job,
        seen: &ObservedWorld,
        world: &World,
        finish: &Finish,
    ) -> Result<(), TestCaseError> {
        prop_assert_eq!(world.history, known.history);
        let mut reports = Vec::new();
        for rank in &world.ranks {
            let report = report_of(known, seen, rank.process);
            if report.is_none() {
                let draining = &self.state.draining;
                entering::check(draining, known, seen, world, rank)?;
                let current = self.observed.connected.get(&rank.seat.worker);
                prop_assert_eq!(current, Some(&rank.seat.incarnation));
            }
            reports.push(report.cloned().unwrap_or_default());
        }
        check_finish(world.first_step, &reports, finish)?;
        check_segments(world, &reports, finish)
    }
}

/// Reports that a rank closed its world, unless it has already closed or exited.
fn report(
    seen: &mut ObservedWorld,
    ranks: &Ranks,
    now_ms: u64,
    name: &JobName,
    known: &Job,
    rank: RankId,
    random: u32,
) {
    if seen.gone.contains_key(&rank) || seen.closed.contains_key(&rank) {
        return;
    }
    let mut closed = ranks.closed(name, known, rank);
    closed.paused = random.is_multiple_of(3);
    if random.is_multiple_of(5) {
        closed.lost = vec![RankId(random / 5 % 7)];
    }
    if random.is_multiple_of(7) {
        closed.suspects = vec![RankId(random / 7 % 5)];
    }
    seen.closed.insert(rank, closed);
    seen.closing_since_ms.get_or_insert(now_ms);
}

/// Returns the report of a process as a rank of the job's world, or `None` if it has since exited.
fn report_of<'a>(
    known: &Job,
    seen: &'a ObservedWorld,
    process: crate::ids::ProcessId,
) -> Option<&'a Closed> {
    let mut ranks = (0u32..).map(RankId).zip(&known.world.as_ref()?.ranks);
    let (rank, _) = ranks.find(|(_, placement)| placement.process == process)?;
    let report = seen.closed.get(&rank);
    report.filter(|_| !seen.gone.contains_key(&rank))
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
            cluster.settle()?;
        }
    }

    /// Checks the same properties with one job on one or two workers, so that recoveries are
    /// frequent.
    #[test]
    fn repeated_recovery_loses_no_work(events in events(120), is_shared in any::<bool>(), on_gpus in any::<bool>()) {
        let mut cluster = Cluster::default();
        cluster.worker_registers(worker("w0"), 11);
        cluster.worker_registers(worker("w1"), 19);
        let redundancy = if is_shared { "workers.redundancy='shadow'" } else { "workers.redundancy='full'" };
        let device = if on_gpus { "workers.device='cuda'" } else { "workers.device='cpu'" };
        let set = ["workers.min=1", "workers.max=5", "workers.spares=1", redundancy, device];
        cluster.apply(submit("j0", &set));
        for (kind, which, random) in events {
            let kind = if kind < 18 && !random.is_multiple_of(8) { 18 + kind % 15 } else { kind };
            cluster.on_event((kind, which % 2 * u8::from(kind < 9), random));
            cluster.settle()?;
        }
    }
}
