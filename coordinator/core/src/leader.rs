//! [`LeaderState`]: everything that a leader knows only for as long as it leads.
//!
//! `planner_input` prepares a planning pass, and `plans` adopts its result. `outcomes` and
//! `idle_gpus` derive the other commands that the leader proposes. `applied` follows the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use muster_cluster::Timeouts;
use muster_cluster::apply::CommandResult;
use muster_cluster::command::Command;
use muster_cluster::ids::{Generation, JobName, ProcessId, RankId, WorkerName};
use muster_cluster::job::JobSpec;
use muster_cluster::state::{ClusterState, Job, Placement};
use muster_planner::queue::JobDemand;
use muster_planner::{CloseDirective, Observed, QueueStatus, StartFailures, Wait};
use muster_proto::v1;

use crate::io::{Now, Output, Reply};
use crate::links::{Link, Links, Session};
use crate::messages::refusal_message;
use crate::ranks::WorldTracker;
use crate::stranded::StrandedWorkers;
use observations::PendingObservations;
use pending::{CommandBatches, PendingReply, ProposalKind};

pub(crate) mod applied;
pub(crate) mod idle_gpus;
pub(crate) mod observations;
pub(crate) mod outcomes;
pub(crate) mod pending;
pub(crate) mod planner_input;
pub(crate) mod plans;
mod settings_requests;

/// The leader's observations, its latest plan, and its work that is waiting for the Raft log.
///
/// None of this is replicated. A member replaces the whole value when it becomes the leader or
/// steps down, and the workers report their state again to the next leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    // Observations of workers and ranks.
    pub(crate) links: Links,
    pub(crate) stranded: StrandedWorkers,
    pub(crate) start_failures: StartFailures,
    pub(crate) worlds: BTreeMap<JobName, WorldTracker>,
    /// An autoscaler's latest report, and its arrival time on the monotonic clock.
    pub(crate) pools: Option<(v1::PoolsReport, u64)>,
    /// The planner's input, which each decision derives from the fields above.
    pub(crate) observed: Observed,
    // The results of the latest plan.
    pub(crate) waits: BTreeMap<JobName, Wait>,
    pub(crate) queue: BTreeMap<JobName, QueueStatus>,
    /// For each job, the generation of the world whose ranks must stop training, and whether they
    /// stop immediately or after the current step.
    pub(crate) closing: BTreeMap<JobName, (Generation, CloseDirective)>,
    /// Unresponsive processes that must be killed.
    pub(crate) unresponsive: BTreeMap<JobName, BTreeSet<ProcessId>>,
    /// The workers that get no jobs because those of several users have failed there.
    pub(crate) failing_workers: BTreeSet<WorkerName>,
    /// The demands of all open jobs, if a view has needed them since the last change.
    pub(crate) demands: OnceLock<BTreeMap<JobName, JobDemand>>,
    // Work that is waiting for the log.
    /// Whether a decision is waiting for earlier observations to reach the log.
    pub(crate) is_deferred: bool,
    pub(crate) observations: PendingObservations,
    /// The proposal IDs of the leader's own proposals that have not been applied yet.
    pub(crate) in_flight: BTreeMap<ProposalKind, u64>,
    pub(crate) batches: CommandBatches,
    /// Clients waiting for a reply, keyed by proposal or read ID.
    pub(crate) pending_replies: BTreeMap<u64, PendingReply>,
    /// The proposal ID of the latest drain that a client has requested.
    pub(crate) last_drain: Option<u64>,
    /// The proposal ID and the owner of each new job that may not have been applied yet.
    pub(crate) proposed_jobs: BTreeMap<JobName, (u64, String)>,
}

impl LeaderState {
    /// Creates the state of a new leader. It knows nothing about the ranks of running jobs, so it
    /// starts to track them.
    pub(crate) fn take_over(state: &ClusterState) -> Self {
        let running = state.open_jobs().filter(|(_, job)| job.has_world());
        let worlds = running.map(|(name, job)| (name.clone(), WorldTracker::new(job.generation)));
        Self {
            worlds: worlds.collect(),
            ..Self::default()
        }
    }

    pub(crate) fn worker_link(&self, worker: &WorkerName) -> Option<&Link> {
        self.links.get_by_worker(worker).map(|(_, link)| link)
    }

    pub(crate) fn silent_since_ms(&self, worker: &WorkerName) -> Option<u64> {
        self.observed.silent_since_ms.get(worker).copied()
    }

    /// Returns a worker's stream, unless the worker is disconnected or has missed its heartbeats.
    pub(crate) fn worker_session(&self, worker: &WorkerName) -> Option<Session> {
        let (session, _) = self.links.get_by_worker(worker)?;
        self.silent_since_ms(worker).is_none().then_some(session)
    }

    /// Whether a worker has been silent for longer than a reconnection to a new leader takes.
    pub(crate) fn is_lost(&self, worker: &WorkerName, now: Now, timeouts: Timeouts) -> bool {
        self.silent_since_ms(worker)
            .is_some_and(|since_ms| now.monotonic_ms.saturating_sub(since_ms) > timeouts.detect_ms)
    }

    /// Returns the number of a job's ranks that have exited, or whose workers are offline.
    pub(crate) fn num_lost_ranks(
        &self,
        name: &JobName,
        job: &Job,
        now: Now,
        timeouts: Timeouts,
    ) -> usize {
        let world = self.current_tracker(name, job).map(|it| &it.observed);
        let is_lost = |(rank, placement): &(RankId, &Placement)| {
            job.queue.idle_since_ms.is_some()
                || world.is_some_and(|world| world.exits.contains_key(rank))
                || self.is_lost(&placement.location.worker, now, timeouts)
        };
        let ranks = (0..).map(RankId).zip(placements(job));
        ranks.filter(is_lost).count()
    }

    /// Returns an autoscaler's latest report, unless it has expired.
    pub(crate) fn pools_report(&self, now: Now) -> Option<&v1::PoolsReport> {
        let (report, received_ms) = self.pools.as_ref()?;
        let age_ms = now.monotonic_ms.saturating_sub(*received_ms);
        (age_ms <= report.lifetime_ms).then_some(report)
    }

    /// Closes a stream with a reason.
    fn refuse(&mut self, session: Session, reason: String, outputs: &mut Vec<Output>) {
        if self.links.remove(session).is_some() {
            let message = refusal_message(reason);
            outputs.push(Output::ToWorker { session, message });
        }
    }

    pub(crate) fn forget_worker(&mut self, worker: &WorkerName, outputs: &mut Vec<Output>) {
        self.start_failures.reset(worker);
        self.observed.silent_since_ms.remove(worker);
        // The stream of a destroyed machine stays open for a while, and would register it again.
        if let Some((session, _)) = self.links.get_by_worker(worker) {
            self.links.remove(session);
            let message = v1::to_worker::Message::Refused(v1::Refused {
                reason: format!("worker {worker} was removed"),
                // A worker that is still alive reconnects.
                superseded: true,
                ..v1::Refused::default()
            });
            outputs.push(Output::ToWorker { session, message });
        }
    }

    /// Asks a worker to return its faulty GPUs to service, if it has any.
    pub(crate) fn clear_gpu_faults(&self, worker: &WorkerName, outputs: &mut Vec<Output>) {
        if let Some((session, link)) = self.links.get_by_worker(worker)
            && link.node.gpus.iter().any(|gpu| gpu.fault.is_some())
        {
            let message = v1::to_worker::Message::ClearGpuFaults(v1::ClearGpuFaults {});
            outputs.push(Output::ToWorker { session, message });
        }
    }

    /// Returns a clause about the workers that a waiting job cannot use because of their checks.
    pub(crate) fn health_note(&self) -> Option<String> {
        let (workers, state) = if self.observed.unhealthy.is_empty() {
            (&self.observed.checking, "is running")
        } else {
            (&self.observed.unhealthy, "has failed")
        };
        let first = workers.first()?;
        let others = match workers.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "the health check {state} on {first}{others} (see `muster nodes`)"
        ))
    }

    /// Returns a clause about a worker that a waiting job cannot use because other jobs fail there.
    pub(crate) fn failing_worker_note(&self) -> Option<String> {
        let worker = self.failing_workers.first()?;
        Some(format!(
            "{worker} gets no jobs for a few minutes, because those of several users failed there"
        ))
    }

    /// Returns the observations of a job's current world.
    pub(crate) fn current_tracker(&self, name: &JobName, job: &Job) -> Option<&WorldTracker> {
        (self.worlds.get(name)).filter(|tracker| tracker.observed.generation == job.generation)
    }

    pub(crate) fn has_live_rank(&self, name: &JobName, job: &Job) -> bool {
        let Some(tracker) = self.worlds.get(name) else {
            return false;
        };
        let mut ranks = (0..).map(RankId).zip(placements(job));
        ranks.any(|(rank, placement)| {
            let location = &placement.location;
            self.observed.connected.get(&location.worker) == Some(&location.incarnation)
                && tracker.pids.contains_key(&placement.process)
                && !tracker.observed.exits.contains_key(&rank)
        })
    }

    /// Restarts the idle time of all jobs, because a new policy may define it differently.
    pub(crate) fn restart_idle_times(&mut self) {
        for tracker in self.worlds.values_mut() {
            tracker.ready_since_ms = None;
        }
    }

    /// Returns the jobs with observed but unpublished events, ignoring step records.
    pub(crate) fn jobs_with_pending_events(&self) -> BTreeSet<JobName> {
        let jobs = self.observations.jobs(false).into_iter();
        jobs.filter_map(|job| JobName::new(job).ok()).collect()
    }

    /// Whether a job has any observation that is not in the log yet, including step records. Such
    /// an observation would be lost if the job ended or rolled back first.
    pub(crate) fn has_pending_observations(&self, job: &JobName) -> bool {
        self.observations.jobs(true).contains(job.as_str())
    }

    /// Whether a command that the next plan must know of has yet to be applied. A plan that missed
    /// a drain, for example, could place a rank on a machine that is about to be destroyed.
    pub(crate) fn is_plan_in_flight(&self) -> bool {
        use ProposalKind::{Finish, Plan, Recover};
        (self.in_flight.keys()).any(|kind| matches!(kind, Plan(_) | Finish(_) | Recover(_)))
            || (self.last_drain).is_some_and(|id| self.pending_replies.contains_key(&id))
    }

    /// Allows the leader to propose again for the purpose that this proposal had.
    pub(crate) fn end_flight(&mut self, proposal: Option<u64>) {
        self.in_flight.retain(|_, id| Some(*id) != proposal);
    }

    /// Remembers a proposal that adds a job to the queue, until it is applied or dropped.
    pub(crate) fn track_submission(
        &mut self,
        state: &ClusterState,
        proposal: u64,
        command: &Command,
    ) {
        if let Command::Submit { spec, .. } = command
            && let Some(spec) = spec
            && state.jobs.get(&spec.name).is_none_or(|job| job.has_ended())
        {
            let job = (proposal, spec.owner.clone());
            self.proposed_jobs.insert(spec.name.clone(), job);
        }
    }

    /// Returns the number of other jobs that the owner of `spec` is about to have.
    pub(crate) fn num_proposed_jobs(&mut self, spec: &JobSpec) -> u64 {
        (self.proposed_jobs).retain(|_, (proposal, _)| self.pending_replies.contains_key(proposal));
        let jobs = self.proposed_jobs.iter();
        let others = jobs.filter(|(name, (_, owner))| **name != spec.name && *owner == spec.owner);
        others.count() as u64
    }

    /// Marks one of the leader's own proposals as applied, so that the command can be proposed
    /// again if needed.
    pub(crate) fn complete_leader_proposal(
        &mut self,
        proposal: u64,
        response: &CommandResult,
        outputs: &mut Vec<Output>,
    ) {
        let mut in_flight = self.in_flight.iter();
        let kind = in_flight.find_map(|(kind, id)| (*id == proposal).then(|| kind.clone()));
        let Some(kind) = kind else { return };
        self.in_flight.remove(&kind);
        let Err(refusal) = response else { return };
        match kind {
            ProposalKind::Register(session) => self.refuse(session, refusal.to_string(), outputs),
            // Forget the files of a refused checkpoint, or it would be proposed forever.
            ProposalKind::Commit(job) => {
                if let Some(world) = self.worlds.get_mut(&job) {
                    world.checkpoint_parts.clear();
                }
            }
            ProposalKind::Recover(job) => {
                if let Some(world) = self.worlds.get_mut(&job) {
                    world.lost_checkpoints = None;
                }
            }
            _ => {}
        }
    }

    pub(crate) fn on_proposal_dropped(
        &mut self,
        request: u64,
        reason: String,
        outputs: &mut Vec<Output>,
    ) {
        self.end_flight(Some(request));
        self.observations.requeue(request);
        if let Some(pending) = self.pending_replies.remove(&request) {
            let reply_to = pending.reply_to();
            let reply = match pending {
                // A retry would not help: the operator has to decide.
                PendingReply::Change(_) => Reply::Refused(reason),
                PendingReply::Command(_) | PendingReply::Read(_) => Reply::Unavailable(reason),
            };
            outputs.push(Output::Reply { reply_to, reply });
        }
    }
}

/// Returns the observations of a job's latest world. A new leader starts with none.
pub(crate) fn tracker_mut<'a>(
    worlds: &'a mut BTreeMap<JobName, WorldTracker>,
    job: &JobName,
    generation: Generation,
) -> &'a mut WorldTracker {
    let tracker = worlds
        .entry(job.clone())
        .or_insert_with(|| WorldTracker::new(generation));
    if tracker.observed.generation != generation {
        *tracker = WorldTracker::new(generation);
    }
    tracker
}

pub(crate) fn placements(job: &Job) -> impl Iterator<Item = &Placement> {
    job.world.iter().flat_map(|world| &world.ranks)
}
