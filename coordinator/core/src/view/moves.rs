//! The leader's part in moving a program's files: which workers have to store them, and when a script
//! can get them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::copies::COORDINATORS;
use muster_cluster::ids::{FolderId, Generation, JobName, RankId, WorkerName};
use muster_cluster::pools;
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::state::{FileRef, Job, Move, Phase, StoredOutputs};

use super::View;

/// The time for which a script waits for an offline worker with the only copy of its stored files.
const HOLDER_WAIT_MS: u64 = 600_000;

/// The same for a temporary worker, which may still be handing its files over.
const TEMPORARY_HOLDER_WAIT_MS: u64 = 60_000;

/// The workers that have to store a job's outputs now.
#[derive(Debug)]
pub struct DueOutputs {
    /// The job, which may have ended.
    pub job: Arc<Job>,
    /// The last world that each worker has finished with. Empty if only the job's end is left to record.
    pub workers: BTreeMap<WorkerName, Generation>,
}

/// The chance of fetching a stored file. The best comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach<'a> {
    /// Its holders are gone, or have been offline for too long.
    Never,
    /// This holder is offline, and is awaited for this long.
    Later(&'a str, u64),
    /// It is in a bucket, or a holder is online.
    Now,
}

impl View<'_> {
    /// Returns the outputs that are due. A program's are due when it has ended or has left a `drained`
    /// worker, and a script's when it has left any worker. `leaving` are the workers that are shutting
    /// down, and whose processes have exited.
    #[must_use]
    pub fn due_outputs(
        &self,
        drained: &BTreeSet<String>,
        leaving: &BTreeSet<String>,
    ) -> Vec<DueOutputs> {
        let ended = self
            .replicated
            .jobs_storing_outputs()
            .filter_map(|it| self.replicated.job(it));
        let mut due = Vec::from_iter(ended.map(|job| {
            let workers = job.workers_with_due_outputs().into_iter();
            let workers = workers.map(|it| (it.clone(), job.generation)).collect();
            DueOutputs { job, workers }
        }));
        for (name, job) in self.state.open_jobs() {
            let may_be_due = job.spec.is_script() || !drained.is_empty();
            if !may_be_due || !job.outputs.is_enabled || job.is_storing_outputs() {
                continue;
            }
            let workers = self.due_while_open(name, job, drained, leaving);
            let job = (!workers.is_empty())
                .then(|| self.replicated.job(name))
                .flatten();
            due.extend(job.map(|job| DueOutputs { job, workers }));
        }
        due
    }

    /// Returns the outputs of suspended scripts that an online worker has failed to store.
    #[must_use]
    pub fn failed_outputs(&self) -> Vec<DueOutputs> {
        let jobs = self.state.open_jobs().filter_map(|(name, job)| {
            let workers = job
                .failed_outputs()
                .filter_map(|it| WorkerName::new(&it.worker).ok());
            let workers = workers.filter(|it| self.is_online(it));
            let workers = BTreeMap::from_iter(workers.map(|it| (it, job.generation)));
            let job = (!workers.is_empty()).then(|| self.replicated.job(name))??;
            Some(DueOutputs { job, workers })
        });
        jobs.collect()
    }

    fn due_while_open(
        &self,
        name: &JobName,
        job: &Job,
        drained: &BTreeSet<String>,
        leaving: &BTreeSet<String>,
    ) -> BTreeMap<WorkerName, Generation> {
        let is_script = job.spec.is_script();
        let ended = job.last_ended_generation();
        let left = job.workers_with_due_outputs().into_iter();
        let left = left.filter(|it| is_script || drained.contains(it.as_str()));
        let mut due = BTreeMap::from_iter(left.map(|it| (it.clone(), ended)));
        let Some(world) = job.world.as_ref().filter(|_| is_script) else {
            return due;
        };
        let tracker = self.leader.current_tracker(name, job);
        let mut have_exited = BTreeMap::new();
        for (rank, placement) in (0..).map(RankId).zip(&world.ranks) {
            let has_exited = tracker.is_some_and(|it| it.observed.exits.contains_key(&rank));
            *have_exited
                .entry(&placement.location.worker)
                .or_insert(true) &= has_exited;
        }
        // A process that is replaced at once finds its files where it has left them.
        let is_stalled = self.leader.waits.contains_key(name) || job.phase != Phase::Running;
        for (worker, have_exited) in have_exited {
            let is_finished = leaving.contains(worker.as_str())
                || have_exited && (is_stalled || drained.contains(worker.as_str()));
            if is_finished && job.outputs.generation_of(worker.as_str()) < job.generation {
                due.insert(worker.clone(), job.generation);
            } else if ended == job.generation {
                // The job is idle, but a rank whose worker is offline may still be running.
                due.remove(worker);
            }
        }
        due
    }

    /// Returns the chance of fetching a file.
    #[must_use]
    pub fn reach<'a>(&self, file: &'a FileRef) -> Reach<'a> {
        let of_worker = |holder: &'a str| {
            let worker = WorkerName::new(holder).ok()?;
            let node = self.state.nodes.get(&worker)?;
            if self.is_online(&worker) {
                return Some(Reach::Now);
            }
            let limit_ms = if pools::is_temporary(holder, node, &self.replicated.cluster_tag()) {
                TEMPORARY_HOLDER_WAIT_MS
            } else {
                HOLDER_WAIT_MS
            };
            (self.silence_ms(&worker) < limit_ms).then_some(Reach::Later(holder, limit_ms))
        };
        if file.holders.is_empty() || file.holders.iter().any(|it| it == COORDINATORS) {
            return Reach::Now;
        }
        let best = file.holders.iter().filter_map(|it| of_worker(it)).max();
        best.unwrap_or(Reach::Never)
    }

    /// Returns the move of a script that has run before, or the reason why it waits for its files.
    pub(crate) fn move_of<'a>(
        &self,
        job: &'a Job,
        folder: FolderId,
    ) -> Option<Result<Move<'a>, String>> {
        let is_reachable = |it: &StoredOutputs| it.files().all(|it| self.reach(it) != Reach::Never);
        let found = job.current_move(folder, is_reachable)?;
        if let Some(worker) = job.workers_with_due_outputs().first() {
            return Some(Err(format!(
                "waiting for {worker} to store the script's files"
            )));
        }
        let mut needed = found
            .needed_archives()
            .into_iter()
            .flat_map(StoredOutputs::files);
        let awaited = needed.find_map(|file| match self.reach(file) {
            Reach::Later(holder, limit_ms) => Some(format!(
                "waiting up to {} for {holder}, which is offline and has the script's stored files",
                format_duration_ms(limit_ms)
            )),
            Reach::Never | Reach::Now => None,
        });
        Some(awaited.map_or(Ok(found), Err))
    }

    /// Returns a clause about a script whose world has not started, and waits for its files.
    pub(crate) fn move_note(&self, name: &JobName, job: &Job) -> Option<String> {
        let world = job.world.as_ref().filter(|_| job.spec.is_script())?;
        if self.leader.worlds.get(name)?.peers(world).is_some() {
            return None;
        }
        match self.move_of(job, self.replicated.storage_ids(job).folder)? {
            Ok(found) if found.needed_archives().is_empty() => None,
            Ok(_) => Some("restoring the script's files".to_owned()),
            Err(reason) => Some(reason),
        }
    }
}
