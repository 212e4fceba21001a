//! Random events of workers, jobs, standbys and ranks, and their effects on the test cluster.

use muster_cluster::command::Command;
use muster_cluster::ids::{Incarnation, JobName, RankId, WorkerName};
use muster_cluster::state::{Job, OutcomeKind, StopReason};
use proptest::prelude::*;

use super::{Cluster, joining};
use crate::testing::{gpus, job, manifest, node, outcome, submit, worker};
use crate::tests::ranks::Ranks;
use crate::{ObservedWorld, ProcessTimings, Standby};

/// An event: its kind, the index of one of four jobs or workers, and a random number for the
/// details.
pub(super) type Event = (u8, u8, u32);

/// The number of event kinds.
const NUM_KINDS: u8 = 33;

pub(super) fn events(max: usize) -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec((0..NUM_KINDS, 0u8..4, any::<u32>()), 0..max)
}

impl Cluster {
    pub(super) fn on_event(&mut self, (kind, index, random): Event) {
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

    pub(super) fn register_worker(&mut self, worker_name: WorkerName, random: u32) {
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

    pub(super) fn job_event(&mut self, name: JobName, kind: u8, random: u32) {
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
                    keeps_previous: false,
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
