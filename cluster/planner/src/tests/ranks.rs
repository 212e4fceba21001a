//! A small model of a job's ranks: each rank's step and the gradients that it has computed for that
//! step.
//!
//! The ranks of a world differ by at most one step. Each computes only its assigned logical shards.

use std::collections::BTreeMap;

use muster_cluster::ids::{JobName, ProcessId, RankId, Step};
use muster_cluster::state::{Job, World};
use muster_cluster::tree::{self, IndexRange};

use crate::CloseReport;

/// The processes of all jobs, with their states.
#[derive(Default)]
pub(super) struct Ranks {
    jobs: BTreeMap<JobName, BTreeMap<ProcessId, ProcessState>>,
}

/// The state of one process.
#[derive(Clone, Default)]
struct ProcessState {
    step: Option<Step>,
    shards: Vec<IndexRange>,
    has_reduced: bool,
    evaluated: bool,
    /// The process's segments (fixed slices) of a sharded optimizer state.
    segments: Vec<IndexRange>,
    /// Whether the process is missing some parameters of its step.
    is_partial: bool,
}

impl Ranks {
    /// Starts a world. Continuing processes keep their state, and receive any missing parts when
    /// the world runs.
    pub(super) fn start_world(&mut self, name: &JobName, world: &World) {
        let old = self.jobs.entry(name.clone()).or_default();
        let state = |rank: RankId, process| {
            let assigned = segments_assigned_to(world, rank);
            let Some(recovery) = &world.recovery else {
                return ProcessState {
                    step: Some(world.first_step),
                    segments: assigned,
                    ..ProcessState::default()
                };
            };
            let mut state: ProcessState = old.get(&process).cloned().unwrap_or_default();
            let sent = recovery
                .moves
                .iter()
                .filter(|transfer| transfer.from == rank);
            let sent = sent.map(|transfer| IndexRange::new(transfer.segment, transfer.segment + 1));
            let retained = tree::union(&assigned.into_iter().chain(sent).collect::<Vec<_>>());
            state.segments = tree::intersection(&state.segments, &retained);
            state
        };
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        *old = ranks
            .map(|(rank, placement)| (placement.process, state(rank, placement.process)))
            .collect();
    }

    /// Advances a world in which no rank has failed or closed. If a rank lags, brings it up to
    /// date. Otherwise completes the step on some or all ranks. Returns whether a step was applied.
    pub(super) fn run(&mut self, name: &JobName, job: &Job, random: u32) -> bool {
        let Some(world) = &job.world else {
            return false;
        };
        let Some(processes) = self.jobs.get_mut(name) else {
            return false;
        };
        let newest = processes.values().filter_map(|state| state.step).max();
        let newest = newest.max(Some(world.first_step));
        let lagging = processes.values_mut().find(|state| state.step < newest);
        let is_sharded = !world.segments.is_empty();
        if let Some(lagging) = lagging {
            let lags_by_one = lagging.step.map(Step::next) == newest;
            *lagging = ProcessState {
                step: newest,
                is_partial: is_sharded,
                segments: if lags_by_one {
                    std::mem::take(&mut lagging.segments)
                } else {
                    Vec::new()
                },
                ..ProcessState::default()
            };
            return false;
        }
        let moves = world.recovery.iter().flat_map(|recovery| &recovery.moves);
        for transfer in moves {
            let process = world.ranks[transfer.to.0 as usize].process;
            let receiver = processes.entry(process).or_default();
            let segment = IndexRange::new(transfer.segment, transfer.segment + 1);
            if tree::intersection(&receiver.segments, &[segment]).is_empty() {
                receiver.segments =
                    tree::union(&[receiver.segments.clone(), vec![segment]].concat());
                return false;
            }
        }
        // A gather finishes on some ranks before others.
        if let Some(partial) = processes.values_mut().find(|state| state.is_partial) {
            partial.is_partial = false;
            return false;
        }
        for (rank, placement) in world.ranks.iter().enumerate() {
            let shards = assigned_shards(world, rank, newest);
            let state = processes.entry(placement.process).or_default();
            if random.is_multiple_of(3) || random >> rank & 4 == 4 {
                *state = ProcessState {
                    step: newest.map(Step::next),
                    shards: Vec::new(),
                    has_reduced: true,
                    evaluated: random.is_multiple_of(2),
                    segments: std::mem::take(&mut state.segments),
                    is_partial: is_sharded,
                };
            } else {
                // The rank has sent all its gradients and waits for the sum.
                state.shards = shards;
                state.has_reduced = false;
            }
        }
        true
    }

    /// Computes some of a rank's shards.
    pub(super) fn compute(&mut self, name: &JobName, job: &Job, rank: RankId, random: u32) {
        let (Some(world), Some(processes)) = (&job.world, self.jobs.get_mut(name)) else {
            return;
        };
        let index = rank.0 as usize;
        let process = world.ranks[index].process;
        let Some(state) = processes.get_mut(&process) else {
            return;
        };
        if state.step.is_some_and(|step| step >= world.first_step) && !state.is_partial {
            let sampled = (0..8).filter(|shard| random >> shard & 1 == 1);
            let sampled: Vec<IndexRange> = sampled
                .map(|shard| IndexRange::new(shard, shard + 1))
                .collect();
            let computed = tree::intersection(&assigned_shards(world, index, state.step), &sampled);
            state.shards = tree::union(&[state.shards.clone(), computed].concat());
        }
    }

    /// Returns the report of a rank that stops training in its world.
    pub(super) fn close_report(&self, name: &JobName, job: &Job, rank: RankId) -> CloseReport {
        let world = job.world.as_ref().expect("the job has a world");
        let process = world.ranks[rank.0 as usize].process;
        let state = self.jobs[name][&process].clone();
        CloseReport {
            reason: "ordered to close".to_owned(),
            paused: false,
            lost: Vec::new(),
            suspects: Vec::new(),
            isolated: Vec::new(),
            step: state.step,
            shards: state.shards,
            has_reduced: state.has_reduced,
            evaluated: state.evaluated,
            segments: state.segments,
            has_current_parameters: !state.is_partial,
            ..CloseReport::default()
        }
    }
}

/// Returns the optimizer state segments that a world assigns to a rank.
pub(super) fn segments_assigned_to(world: &World, rank: RankId) -> Vec<IndexRange> {
    let segments = (0u32..).zip(&world.segments);
    let segments = segments.filter(|(_, holders)| holders.has(rank));
    let segments: Vec<IndexRange> = segments
        .map(|(segment, _)| IndexRange::new(segment, segment + 1))
        .collect();
    tree::union(&segments)
}

/// Returns the shards that a rank must contribute to a step.
fn assigned_shards(world: &World, rank: usize, step: Option<Step>) -> Vec<IndexRange> {
    match &world.recovery {
        Some(recovery) if step == Some(world.first_step) => recovery.parts[rank].shards.clone(),
        _ => vec![world.ranks[rank].shards],
    }
}
