//! Checks of the cluster's invariants. Each violation is a message, and the first one ends the run.
//!
//! The trace is a running hash of the samples that a job has read, and `arena_hash` is the hash of
//! all parameters.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use muster_cluster::ids::ProcessId;
use muster_cluster::state::{Job, OutcomeKind, Phase, World};
use muster_proto::event::EventKind;
use muster_proto::v1;

use replicas::Replicas;
use segments::Segments;

use super::coordinator::EventLine;
use super::model::{EVALUATION_INTERVAL, REFERENCE_STATES, last_step};
use super::replica_groups::Script;

pub(crate) mod replicas;
mod segments;

/// The job state that the oracle last observed.
#[derive(Clone, Debug, Default)]
struct LastSeen {
    generation: u64,
    history: u64,
    num_submissions: u64,
    committed: Option<u64>,
    world: Option<World>,
}

/// The oracle's record of one job.
#[derive(Debug, Default)]
struct JobRecord {
    worlds: BTreeMap<u64, World>,
    last_seen: LastSeen,
    segments: Segments,
    /// The history in which each step was last applied.
    step_histories: BTreeMap<u64, u64>,
}

#[derive(Debug)]
pub(crate) struct Oracle {
    violations: Vec<String>,
    /// The latest step of each process in each history. The process either applied that step or
    /// received the resulting state.
    applied: BTreeMap<(u32, u64), u64>,
    evaluations: BTreeMap<u64, String>,
    jobs: BTreeMap<String, JobRecord>,
    /// Whether a job may apply a step again in a later history, which only faults justify.
    pub(crate) allows_repeated_steps: bool,
    /// The training script, if the job has replica groups.
    pub(crate) script: Option<Script>,
    pub(crate) counts: Counts,
    pub(crate) replicas: Replicas,
}

/// Counts of notable events in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) worlds: u64,
    pub(crate) fallbacks: u64,
    pub(crate) steps: u64,
    pub(crate) recoveries: u64,
    pub(crate) faults: u64,
    /// The number of optimizer state segments that were copied.
    pub(crate) moves: u64,
    // Control plane counts.
    pub(crate) elections: u64,
    pub(crate) snapshots: u64,
    pub(crate) snapshots_sent: u64,
    pub(crate) restores: u64,
    pub(crate) restarts: u64,
    pub(crate) partitions: u64,
    pub(crate) lost_disks: u64,
    pub(crate) membership_changes: u64,
    pub(crate) address_changes: u64,
    pub(crate) leadership_transfers: u64,
    pub(crate) reads: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.worlds += other.worlds;
        self.fallbacks += other.fallbacks;
        self.steps += other.steps;
        self.recoveries += other.recoveries;
        self.faults += other.faults;
        self.moves += other.moves;
        self.elections += other.elections;
        self.snapshots += other.snapshots;
        self.snapshots_sent += other.snapshots_sent;
        self.restores += other.restores;
        self.restarts += other.restarts;
        self.partitions += other.partitions;
        self.lost_disks += other.lost_disks;
        self.membership_changes += other.membership_changes;
        self.address_changes += other.address_changes;
        self.leadership_transfers += other.leadership_transfers;
        self.reads += other.reads;
    }
}

impl Oracle {
    pub(crate) fn new() -> Self {
        Self {
            violations: Vec::new(),
            applied: BTreeMap::new(),
            evaluations: BTreeMap::new(),
            jobs: BTreeMap::new(),
            allows_repeated_steps: true,
            script: None,
            counts: Counts::default(),
            replicas: Replicas::default(),
        }
    }

    pub(crate) fn add_violation(&mut self, violation: String) {
        self.violations.push(violation);
    }

    pub(crate) fn violation(&self) -> Option<&String> {
        self.violations.first()
    }

    fn job(&mut self, name: &str) -> &mut JobRecord {
        self.jobs.entry(name.to_owned()).or_default()
    }

    pub(crate) fn segments(&mut self, job: &str) -> &mut Segments {
        &mut self.job(job).segments
    }

    /// Whether a process of a job has exited or lost its worker.
    pub(crate) fn has_exited(&self, job: &str, process: ProcessId) -> bool {
        let record = self.jobs.get(job);
        record.is_some_and(|record| record.segments.has_exited(process))
    }

    /// Returns the most recently observed world of a job.
    pub(crate) fn last_world(&self, job: &str) -> Option<&World> {
        self.jobs.get(job)?.last_seen.world.as_ref()
    }

    /// Collects the violations and counts of the replica and segment checks.
    pub(crate) fn collect_results(&mut self) {
        self.violations.extend(self.replicas.take_violations());
        self.counts.elections = self.replicas.num_elections;
        self.counts.reads = self.replicas.num_reads;
        self.counts.moves = self.jobs.values().map(|job| job.segments.num_moves).sum();
    }

    /// Checks that a process applies steps consecutively.
    pub(crate) fn check_applied(&mut self, job: &str, pid: u32, history: u64, step: u64) {
        self.counts.steps += 1;
        let earlier = self.job(job).step_histories.insert(step, history);
        if !self.allows_repeated_steps && earlier.is_some_and(|earlier| earlier != history) {
            self.add_violation(format!("job {job} ran step {step} twice without a fault"));
        }
        let last = self.applied.insert((pid, history), step);
        if last.is_some_and(|last| last + 1 != step) {
            self.add_violation(format!(
                "process {pid} applied step {step} of history {history} after step {last:?}"
            ));
        }
    }

    /// Checks that a state received from peers or read from a checkpoint is not older than the
    /// process's current state.
    pub(crate) fn check_received(&mut self, pid: u32, history: u64, step: u64) {
        let last = self.applied.insert((pid, history), step);
        if last.is_some_and(|last| last > step) {
            self.add_violation(format!(
                "process {pid} went back from {last:?} to step {step} in history {history}"
            ));
        }
    }

    /// Allows a process to go back to an earlier step. A standby may have to adopt an older state
    /// if it was ahead of all surviving ranks.
    pub(crate) fn allow_rewind(&mut self, pid: u32, history: u64) {
        self.applied.remove(&(pid, history));
    }

    /// Checks that all evaluations of a step are identical.
    pub(crate) fn check_evaluation(&mut self, evaluated: &v1::Evaluated) {
        let step = evaluated.step;
        let metrics = format!("{:?}", evaluated.metrics);
        let first = self.evaluations.entry(step).or_insert(metrics.clone());
        if *first != metrics {
            let violation = format!("evaluations after step {step} differ: {first} and {metrics}");
            self.add_violation(violation);
        }
    }

    /// Checks that all coordinators agree on the world of each generation.
    pub(crate) fn check_world(&mut self, job: &Job) {
        let Some(world) = &job.world else { return };
        let generation = job.generation.0;
        let entry = self.job(job.spec.name.as_str()).worlds.entry(generation);
        if entry.or_insert_with(|| world.clone()) != world {
            self.add_violation(format!("generation {generation} has two different worlds"));
        }
    }

    /// Checks the job state after a log entry is applied for the first time. `find_survivor`
    /// searches a world for a live process with state newer than the last checkpoint. Returns
    /// whether the job has a new checkpoint.
    pub(crate) fn observe(
        &mut self,
        job: &Job,
        durable_events: &[EventLine],
        find_survivor: impl Fn(&World) -> Option<String>,
    ) -> bool {
        let name = job.spec.name.as_str();
        let generation = job.generation.0;
        let history = job.history.0;
        let last = self.job(name).last_seen.clone();
        if generation < last.generation || history < last.history {
            self.add_violation(format!(
                "generation {} and history {} went back to {generation} and {history}",
                last.generation, last.history
            ));
        }
        if let Some(world) = &job.world
            && last.generation != generation
        {
            self.counts.worlds += 1;
            self.counts.recoveries += u64::from(world.recovery.is_some());
        }
        let fell_back = history > last.history && job.num_submissions == last.num_submissions;
        // A suspension also starts a new history.
        let fell_back = fell_back && last.history > 0 && job.phase != Phase::Queued;
        let is_optimizer_sharded = job.spec.workers.redundancy.shards_optimizer_state();
        if let Some(world) = &job.world
            && last.generation != generation
            && is_optimizer_sharded
        {
            let old = last.world.as_ref().filter(|_| fell_back);
            let violation = self.segments(name).record_world(old, world);
            self.violations.extend(violation);
        }
        if fell_back {
            self.counts.fallbacks += 1;
            let old_world = last.world.as_ref().filter(|_| !is_optimizer_sharded);
            if let Some(survivor) = old_world.and_then(find_survivor) {
                let reason = job.ledger.last().map(|entry| entry.reason.clone());
                self.add_violation(format!(
                    "the job fell back to history {history} although {survivor} is alive: \
                     {reason:?}"
                ));
            }
        }
        let committed = job.latest_manifest().map(|manifest| manifest.step.0);
        if committed < last.committed {
            self.add_violation(format!(
                "the checkpoint of step {:?} was invalidated although it is intact",
                last.committed
            ));
        }
        if committed > last.committed {
            self.check_checkpoint(job, durable_events);
        }
        if let Phase::Ended(outcome) = &job.phase {
            // Random faults can kill the rank that computes a given shard five times in a row. That
            // legitimately fails the job.
            let is_crash_loop = outcome.reason.contains("consecutive attempts")
                || self.script.is_some() && outcome.reason.contains(" attempts)");
            if outcome.kind == OutcomeKind::Failed && !is_crash_loop {
                self.add_violation(format!("the job failed: {}", outcome.reason));
            }
            if outcome.kind == OutcomeKind::Completed {
                let step = last_step(&job.spec);
                let expected = (step, self.expected_hashes(step));
                let hashes = [&outcome.arena_hash, &outcome.optimizer_hash, &outcome.trace];
                let actual = (outcome.step.0, Some(hashes.map(String::clone)));
                if expected != actual {
                    self.add_violation(format!(
                        "the job finished with {actual:?}, expected {expected:?}"
                    ));
                }
            }
        }
        self.job(name).last_seen = LastSeen {
            generation,
            history,
            num_submissions: job.num_submissions,
            committed,
            // A finished job has no world, so keep the previous one.
            world: job.world.clone().or(last.world),
        };
        committed != last.committed
    }

    /// Returns the parameter hash, the optimizer hash and the trace of an undisturbed run.
    fn expected_hashes(&self, step: u64) -> Option<[String; 3]> {
        if let Some(script) = self.script {
            return Some(script.hashes(step));
        }
        let state = REFERENCE_STATES.get(usize::try_from(step).ok()?)?;
        Some([&state.parameter_hash, &state.optimizer_hash, &state.trace].map(String::clone))
    }

    /// Checks a newly committed checkpoint. All records up to its step must be durable.
    fn check_checkpoint(&mut self, job: &Job, durable_events: &[EventLine]) {
        let Some(manifest) = job.latest_manifest() else {
            return;
        };
        let history = manifest.history.0;
        let step = manifest.step.0;
        let is_last = step == last_step(&job.spec);
        let mut first_step = None;
        let mut last_step = 0;
        let mut evaluated = None;
        let events = durable_events.iter().map(|(event, _)| event);
        let events = events.filter(|event| event.job == job.spec.name.as_str());
        for event in events.filter(|event| event.history == history) {
            match &event.what {
                EventKind::Generation { from_step, .. } => {
                    first_step = first_step.or(Some(*from_step));
                }
                EventKind::Step { step, .. } => last_step = *step,
                EventKind::Evaluated { step, .. } => evaluated = Some(*step),
                _ => {}
            }
        }
        if last_step < step && first_step.is_some_and(|first_step| first_step < step) {
            self.add_violation(format!(
                "the checkpoint of step {step} is committed, but the durable records of \
                 history {history} end at step {last_step}"
            ));
        }
        let is_due = match self.script {
            Some(script) => script.evaluates_after(step) && !manifest.arena_hash.is_empty(),
            None => step.is_multiple_of(EVALUATION_INTERVAL) || is_last,
        };
        if is_due
            && evaluated < Some(step)
            && first_step.is_some_and(|first_step| first_step < step)
        {
            self.add_violation(format!(
                "the checkpoint of step {step} is committed without its evaluation record"
            ));
        }
        // A checkpoint that is written from shadow copies has no hash.
        let is_from_shadows = self.script.is_some() && manifest.arena_hash.is_empty();
        let is_expected = |[parameters, _, trace]: [String; 3]| {
            (is_from_shadows || manifest.arena_hash == parameters) && manifest.trace == trace
        };
        if !self.expected_hashes(step).is_some_and(is_expected) {
            self.add_violation(format!(
                "the checkpoint of step {step} differs from the reference run"
            ));
        }
    }

    /// Checks that the stored events contain each step of a history exactly once, without gaps.
    pub(crate) fn check_events(&mut self, durable_events: &[EventLine]) {
        let mut last_steps: BTreeMap<(&str, u64), u64> = BTreeMap::new();
        let mut evaluated: BTreeMap<(&str, u64), u64> = BTreeMap::new();
        for (event, _) in durable_events {
            let history = event.history;
            let key = (event.job.as_str(), history);
            match &event.what {
                EventKind::Generation { from_step, .. } => {
                    last_steps.entry(key).or_insert(*from_step);
                }
                EventKind::Step { step, .. } => {
                    let last = last_steps.insert(key, *step);
                    if last.is_none_or(|last| last + 1 != *step) {
                        self.add_violation(format!(
                            "step {step} of history {history} is recorded after {last:?}"
                        ));
                    }
                }
                EventKind::Evaluated { step, .. } => {
                    let last = evaluated.insert(key, *step);
                    if last.is_some_and(|last| last >= *step) {
                        self.add_violation(format!(
                            "the evaluation of step {step} of history {history} is recorded \
                             after {last:?}"
                        ));
                    }
                }
                _ => {}
            }
        }
    }
}
