//! Connects Muster's queue planner to the replay. Every decision is applied both to the real
//! cluster state and to the simulated cluster. One step of a job is one GPU-second of work.

use std::collections::BTreeMap;

use muster_cluster::Step;
use muster_cluster::Timeouts;
use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::device::DeviceSpec;
use muster_cluster::job::queue::QueueSpec;
use muster_cluster::state::{Job, OutcomeKind};
use muster_planner::queue::{Action, Allotment, Decision, schedule};

use super::assumptions::{min_gpus, time_limit_s};
use super::control_plane::{ControlPlane, job_index, job_name};
use super::replay::{Cluster, Event, Scheduler};

const ANY_GPU: DeviceSpec = DeviceSpec::Cuda(None);

/// Muster as a scheduler of the replay.
pub(super) struct Planner {
    plane: ControlPlane,
    elastic_percent: u64,
    /// The number of times that a job reached its time limit, and was submitted again.
    pub(super) num_timeouts: u64,
}

impl Planner {
    pub(super) fn new(
        num_gpus: u32,
        quotas: &BTreeMap<&str, u32>,
        elastic_percent: u64,
    ) -> Result<Self, String> {
        let mut plane = ControlPlane::new(num_gpus, ANY_GPU)?;
        plane.set_teams(quotas)?;
        Ok(Self {
            plane,
            elastic_percent,
            num_timeouts: 0,
        })
    }

    fn record(&mut self, cluster: &Cluster<'_>, event: Event) -> Result<(), String> {
        match event {
            Event::Submitted(index) => {
                let job = &cluster.trace[index];
                let min = min_gpus(job, index, self.elastic_percent);
                let queue = QueueSpec {
                    team: Some(job.team.clone()),
                    time_limit_ms: Some(time_limit_s(job, min) * 1000),
                    ..QueueSpec::default()
                };
                self.plane
                    .submit(index, (min, job.num_gpus), ANY_GPU, queue)
            }
            Event::Completed(index) => {
                self.plane.finish(index, OutcomeKind::Completed)?;
                self.plane.state.remove_ended(&job_name(index));
                Ok(())
            }
            Event::Suspended(index) => {
                let step = Step(cluster.jobs[index].saved_work);
                self.plane.checkpoint(index, step)?;
                self.plane.finish(index, OutcomeKind::Interrupted)?;
                if !self.plane.job(index)?.has_ended() {
                    return Ok(());
                }
                self.num_timeouts += 1;
                self.record(cluster, Event::Submitted(index))
            }
        }
    }

    /// Runs the planner once and carries out its decisions. Returns whether a job shrank.
    fn pass(&mut self, cluster: &mut Cluster<'_>) -> Result<bool, String> {
        let ControlPlane {
            state, observed, ..
        } = &self.plane;
        let decisions = schedule(state, observed, Timeouts::default(), observed.wall_ms);
        let changes = decisions.into_iter().filter(changes_job);
        let changes = changes.map(|decision| (job_index(decision.name), decision.action));
        let mut has_shrunk = false;
        for (index, action) in Vec::from_iter(changes) {
            match action {
                Action::Allot(allotment) => {
                    has_shrunk |= !allotment.leaving.is_empty();
                    self.allot(cluster, index, &allotment)?;
                }
                Action::Evict(eviction) => {
                    self.plane.apply(Command::Queue(QueueCommand::Evict {
                        job: job_name(index),
                        generation: self.plane.job(index)?.generation,
                        eviction,
                    }))?;
                    cluster.suspend(index);
                }
                other => return Err(format!("unexpected action for job {index}: {other:?}")),
            }
        }
        Ok(has_shrunk)
    }

    fn allot(
        &mut self,
        cluster: &mut Cluster<'_>,
        index: usize,
        Allotment { limit, leaving, .. }: &Allotment,
    ) -> Result<(), String> {
        let job = self.plane.job(index)?;
        let is_running = job.has_world();
        let saved_work = job.committed_step().0;
        let ranks = job.world.iter().flat_map(|world| &world.ranks);
        let held = ranks.zip(&cluster.jobs[index].gpus);
        let staying = held.filter(|(rank, _)| !leaving.contains(&rank.process));
        let mut gpus: Vec<u32> = staying.map(|(_, gpu)| *gpu).collect();
        let added = cluster.pick_free((*limit as usize).saturating_sub(gpus.len()));
        gpus.extend(&added);
        if gpus.len() != *limit as usize {
            let size = gpus.len();
            return Err(format!(
                "job {index} has {size} of its {limit} allotted GPUs"
            ));
        }
        self.plane.start_world(index, leaving, &added)?;
        if is_running {
            cluster.resize(index, gpus)
        } else {
            cluster.start(index, gpus, saved_work)
        }
    }
}

impl Scheduler for Planner {
    fn schedule(&mut self, cluster: &mut Cluster<'_>, events: &[Event]) -> Result<(), String> {
        let now_ms = cluster.now_s * 1000;
        self.plane.observed.wall_ms = now_ms;
        for event in events {
            self.record(cluster, *event)?;
        }
        let needs_decision = |job: &Job| {
            let limit_ms = job.spec.queue.time_limit_ms.unwrap_or(u64::MAX);
            num_ranks(job) < job.spec.workers.max || job.queue.run_ms(now_ms) >= limit_ms
        };
        let is_needed = (self.plane.state.jobs.values()).any(|job| needs_decision(job));
        // The second pass hands out the GPUs that the first took from running jobs.
        if is_needed && self.pass(cluster)? {
            self.pass(cluster)?;
        }
        Ok(())
    }
}

fn num_ranks(job: &Job) -> u32 {
    job.world.as_ref().map_or(0, |world| world.ranks.len()) as u32
}

fn changes_job(decision: &Decision<'_>) -> bool {
    match &decision.action {
        Action::Allot(allotment) => {
            !allotment.leaving.is_empty() || allotment.limit != num_ranks(decision.job)
        }
        // With teams, only a job that is stopping is unrestricted.
        Action::Unrestricted => !decision.job.has_world(),
        Action::Wait(_) => false,
        Action::Evict(_) | Action::Cancel(_) => true,
    }
}
