//! [`LeaderState`]: everything that a leader knows only for as long as it leads.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::apply::CommandResult;
use muster_cluster::ids::{Generation, JobName, ProcessId, RankId, WorkerName};
use muster_cluster::job::JobSpec;
use muster_cluster::state::{ClusterState, Job, Placement};
use muster_planner::{CloseDirective, Observed, QueueStatus, StartFailures, Wait};
use muster_proto::v1;

use super::io::{Output, Reply, refusal_message};
use super::pending::{CommandBatches, PendingObservations, PendingReply, ProposalKind};
use crate::links::{Link, Links, Session};
use crate::ranks::WorldTracker;
use crate::stranded::StrandedWorkers;

/// The leader's observations, its latest plan, and its work that is waiting for the Raft log.
///
/// None of this is replicated. A member replaces the whole value when it becomes the leader or
/// steps down, and the workers report their state again to the next leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    // Observations of workers and ranks.
    pub(super) links: Links,
    pub(super) stranded: StrandedWorkers,
    pub(super) start_failures: StartFailures,
    pub(super) worlds: BTreeMap<JobName, WorldTracker>,
    /// An autoscaler's latest report, and its arrival time on the monotonic clock.
    pub(super) pools: Option<(v1::PoolsReport, u64)>,
    /// The planner's input, which each decision derives from the fields above.
    pub(super) observed: Observed,
    // The results of the latest plan.
    pub(super) waits: BTreeMap<JobName, Wait>,
    pub(super) queue: BTreeMap<JobName, QueueStatus>,
    /// For each job, the generation of the world whose ranks must stop training, and whether they
    /// stop immediately or after the current step.
    pub(super) closing: BTreeMap<JobName, (Generation, CloseDirective)>,
    /// Unresponsive processes that must be killed.
    pub(super) unresponsive: BTreeMap<JobName, BTreeSet<ProcessId>>,
    // Work that is waiting for the log.
    pub(super) observations: PendingObservations,
    /// The proposal IDs of the leader's own proposals that have not been applied yet.
    pub(super) in_flight: BTreeMap<ProposalKind, u64>,
    pub(super) batches: CommandBatches,
    /// Clients waiting for a reply, keyed by proposal or read ID.
    pub(super) pending_replies: BTreeMap<u64, PendingReply>,
    /// The proposal ID of the latest drain that a client has requested.
    pub(super) last_drain: Option<u64>,
    /// The proposal ID and the owner of each new job that may not have been applied yet.
    pub(super) proposed_jobs: BTreeMap<JobName, (u64, String)>,
}

impl LeaderState {
    /// Creates the state of a new leader. It knows nothing about the ranks of running jobs, so it
    /// starts to track them.
    pub(super) fn take_over(state: &ClusterState) -> Self {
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

    /// Closes a stream with a reason.
    pub(super) fn refuse(&mut self, session: Session, reason: String, outputs: &mut Vec<Output>) {
        if self.links.remove(session).is_some() {
            let message = refusal_message(reason);
            outputs.push(Output::ToWorker { session, message });
        }
    }

    pub(super) fn forget_worker(&mut self, worker: &WorkerName, outputs: &mut Vec<Output>) {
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
    pub(super) fn clear_gpu_faults(&self, worker: &WorkerName, outputs: &mut Vec<Output>) {
        if let Some((session, link)) = self.links.get_by_worker(worker)
            && link.node.gpus.iter().any(|gpu| gpu.fault.is_some())
        {
            let message = v1::to_worker::Message::ClearGpuFaults(v1::ClearGpuFaults {});
            outputs.push(Output::ToWorker { session, message });
        }
    }

    /// Passes the results of the workers' health checks to the planner.
    pub(super) fn observe_health(&mut self) {
        self.observed.unhealthy.clear();
        self.observed.checking.clear();
        for (_, link) in self.links.iter() {
            let workers = match &link.health {
                Some(health) if !health.failure.is_empty() => &mut self.observed.unhealthy,
                Some(health) if health.is_checking => &mut self.observed.checking,
                _ => continue,
            };
            workers.insert(link.worker.clone());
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

    pub(crate) fn world_tracker(&self, job: &JobName) -> Option<&WorldTracker> {
        self.worlds.get(job)
    }

    pub(crate) fn wait_reason(&self, job: &JobName) -> Option<String> {
        self.waits.get(job).map(|wait| wait.reason.clone())
    }

    pub(crate) fn queue_status(&self, job: &JobName) -> Option<&QueueStatus> {
        self.queue.get(job)
    }

    pub(super) fn has_live_rank(&self, name: &JobName, job: &Job) -> bool {
        let Some(tracker) = self.worlds.get(name) else {
            return false;
        };
        let mut ranks = (0..)
            .map(RankId)
            .zip(job.world.iter().flat_map(|world| &world.ranks));
        ranks.any(
            |(
                rank,
                Placement {
                    location, process, ..
                },
            )| {
                self.observed.connected.get(&location.worker) == Some(&location.incarnation)
                    && tracker.pids.contains_key(process)
                    && !tracker.observed.exits.contains_key(&rank)
            },
        )
    }

    /// Restarts the idle time of all jobs, because a new policy may define it differently.
    pub(super) fn restart_idle_times(&mut self) {
        for tracker in self.worlds.values_mut() {
            tracker.ready_since_ms = None;
        }
    }

    pub(super) fn queue_output_count(&mut self, count: v1::OutputCount) {
        self.observations.push(v1::observation::Kind::Output(count));
    }

    /// Returns the jobs with observed but unpublished events, ignoring step records.
    pub(super) fn jobs_with_pending_events(&self) -> BTreeSet<JobName> {
        let jobs = self.observations.jobs(false).into_iter();
        jobs.filter_map(|job| JobName::new(job).ok()).collect()
    }

    /// Whether a job has any observation that is not in the log yet, including step records. Such
    /// an observation would be lost if the job ended or rolled back first.
    pub(super) fn has_pending_observations(&self, job: &JobName) -> bool {
        self.observations.jobs(true).contains(job.as_str())
    }

    /// Whether a drain has yet to be applied. A plan would follow it in the log without knowing of
    /// it, and could place a rank on a machine that is about to be destroyed.
    pub(super) fn is_drain_in_flight(&self) -> bool {
        self.last_drain
            .is_some_and(|id| self.pending_replies.contains_key(&id))
    }

    /// Returns the number of other jobs that the owner of `spec` is about to have.
    pub(super) fn num_proposed_jobs(&mut self, spec: &JobSpec) -> u64 {
        (self.proposed_jobs).retain(|_, (proposal, _)| self.pending_replies.contains_key(proposal));
        let jobs = self.proposed_jobs.iter();
        let others = jobs.filter(|(name, (_, owner))| **name != spec.name && *owner == spec.owner);
        others.count() as u64
    }

    /// Marks one of the leader's own proposals as applied, so that the command can be proposed
    /// again if needed.
    pub(super) fn complete_leader_proposal(
        &mut self,
        proposal: u64,
        response: &CommandResult,
        outputs: &mut Vec<Output>,
    ) {
        let kind = self
            .in_flight
            .iter()
            .find(|(_, id)| **id == proposal)
            .map(|(kind, _)| kind.clone());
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

    pub(super) fn on_proposal_dropped(
        &mut self,
        request: u64,
        reason: String,
        outputs: &mut Vec<Output>,
    ) {
        self.in_flight.retain(|_, proposal| *proposal != request);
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
