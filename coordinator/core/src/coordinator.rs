//! The coordinator state machine: a Raft replica, the cluster state built from the Raft log, and
//! the leader's decisions. It performs no IO.
//!
//! Decisions are derived from the current state, not from the last event. After every input, the
//! leader compares the replicated state with what it observes and sends the workers any missing
//! directives. A new leader or a reconnected worker therefore needs no special handling.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use muster_cluster::Timeouts;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::{ClusterState, Job, World};
use muster_consensus::{Recovered, Replica, ReplicaId};
use muster_planner::queue::JobDemand;
use muster_proto::event::RankTime;
use muster_proto::v1;

use crate::archive::{Archive, JobAndProgress};
use crate::goodput::LiveStatus;
use crate::job_changes::JobChanges;
use crate::job_progress::JobProgress;
use crate::members::Members;
use crate::snapshot::Snapshot;
use crate::steady_clock::SteadyClock;

mod activity;
mod admission;
mod checkpoints;
mod clock;
mod compaction;
mod decisions;
mod demand;
mod entries;
mod group;
mod idle_gpus;
mod io;
mod job_events;
mod job_list;
mod leader_state;
mod moves;
mod names;
mod options;
mod output_counts;
mod pacing;
mod pending;
mod pools;
mod process_role;
mod proposals;
mod rank_failures;
mod rank_reports;
mod reconciler;
mod records;
mod recovery;
mod removals;
mod reports;
mod send_budget;
mod settings_requests;
mod snapshots;
mod stalls;
mod submissions;
mod worker_health;

pub use admission::AdmissionError;
use compaction::Snapshots;
pub use compaction::Thresholds;
pub use io::{Input, Now, Output, Reply, ReplyTo};
pub use job_list::{JobQuery, JobSelection};
use leader_state::LeaderState;
pub use moves::{DueOutputs, Reach};
pub use options::{GENESIS_INDEX, Options};
use pacing::Pacing;
use pending::{PendingReply, ProposalKind};
use send_budget::SendBudget;

/// The tick interval in milliseconds.
pub const TICK_MS: u64 = 25;

/// The state machine of one coordinator.
#[derive(Debug)]
pub struct Coordinator {
    // Replicated state, derived from the log. Ended jobs are stored only in the archive.
    state: ClusterState,
    archive: Archive,
    progress: BTreeMap<JobName, Arc<JobProgress>>,
    members: Members,
    /// The address and disk ID that each member announced when it last connected.
    announcements: BTreeMap<ReplicaId, v1::Member>,
    changes: JobChanges,
    // Consensus state.
    options: Options,
    replica: Replica,
    snapshots: Snapshots,
    leader_id: Option<ReplicaId>,
    is_leader: bool,
    /// Whether an entry applied since the last decision requires the leader to decide again.
    needs_decision: bool,
    pacing: Pacing,
    clock: SteadyClock,
    /// The state that is discarded when this member becomes the leader or steps down.
    pub(crate) leader: LeaderState,
    // Used only by the leader, but kept when leadership changes.
    timeouts: Timeouts,
    last_tick_ms: Option<u64>,
    /// The time of the last input.
    pub(crate) now: Now,
    /// The workers that get no jobs because those of several users have failed there.
    failing_workers: BTreeSet<WorkerName>,
    /// The remaining budget for large messages in the current tick.
    send_budget: SendBudget,
    /// The demands of all open jobs, if a view has needed them since the last change.
    demands: OnceLock<BTreeMap<JobName, JobDemand>>,
    next_gpu_check_ms: u64,
    /// Whether a decision is waiting for earlier observations to reach the log.
    is_deferred: bool,
    next_proposal: u64,
    num_stale_reports: u64,
}

impl Coordinator {
    /// Creates a coordinator from the recovered log and the snapshot that precedes it.
    ///
    /// # Errors
    /// Returns an error if the recovered log is invalid, or if the snapshot is missing or belongs
    /// to another cluster. The message locates the problem.
    pub fn new(
        options: Options,
        recovered: Recovered,
        snapshot: Option<Snapshot>,
        outputs: &mut Vec<Output>,
    ) -> Result<Self, String> {
        let start = recovered.start.clone();
        let snapshot = match snapshot {
            Some(snapshot) => snapshot,
            None if start.index <= GENESIS_INDEX => options.genesis(),
            None => {
                return Err(format!(
                    "the log starts after entry {}, but the snapshot of that entry is missing",
                    start.index
                ));
            }
        };
        if snapshot.cluster_id != options.cluster_id {
            return Err("the snapshot belongs to another cluster".to_owned());
        }
        let mut replica_outputs = Vec::new();
        let replica = Replica::new(options.consensus_options(), recovered, &mut replica_outputs)
            .map_err(|error| error.to_string())?;
        let mut coordinator = Self {
            state: snapshot.state,
            archive: snapshot.archive,
            changes: JobChanges::default(),
            progress: snapshot.progress,
            members: snapshot.members,
            announcements: options.initial_announcements(),
            replica,
            snapshots: Snapshots::new(start.clone(), snapshot.num_bytes),
            leader_id: None,
            leader: LeaderState::default(),
            is_leader: false,
            needs_decision: false,
            pacing: Pacing::default(),
            clock: SteadyClock::default(),
            timeouts: Timeouts::default(),
            last_tick_ms: None,
            now: Now::default(),
            failing_workers: BTreeSet::new(),
            send_budget: SendBudget::default(),
            demands: OnceLock::new(),
            next_gpu_check_ms: 0,
            is_deferred: false,
            next_proposal: 1,
            num_stale_reports: 0,
            options,
        };
        coordinator.output_members(outputs);
        coordinator.handle_replica_outputs(replica_outputs, outputs);
        Ok(coordinator)
    }

    /// Overrides the leader's timeouts, which default to [`Timeouts::default`].
    #[must_use]
    pub fn with_timeouts(mut self, timeouts: Timeouts) -> Self {
        self.timeouts = timeouts;
        self
    }

    /// Returns the state applied so far, excluding ended jobs.
    #[must_use]
    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Returns the job with this name, whether it is open or has ended.
    #[must_use]
    pub fn job(&self, name: &JobName) -> Option<Arc<Job>> {
        self.job_and_progress(name).map(|(job, _)| job)
    }

    pub(crate) fn job_and_progress(&self, name: &JobName) -> Option<JobAndProgress> {
        match self.state.jobs.get(name) {
            Some(job) => {
                let progress = self.progress.get(name).cloned();
                Some((Arc::clone(job), progress.unwrap_or_default()))
            }
            // An undecodable job is fatal only when a log entry refers to it.
            None => {
                let job = self.archive.get(name, &self.options.resolve_job);
                job.ok().flatten()
            }
        }
    }

    /// Returns the names of all jobs, sorted.
    #[must_use]
    pub fn job_names(&self) -> BTreeSet<&JobName> {
        self.state.jobs.keys().chain(self.archive.names()).collect()
    }

    /// Returns true if this coordinator is the leader and has applied every acknowledged entry.
    /// Otherwise, its state may be stale.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.is_leader
    }

    pub(crate) fn detect_ms(&self) -> u64 {
        self.timeouts.detect_ms
    }

    /// Returns the progress of an open job.
    pub(crate) fn job_progress(&self, job: &JobName) -> Option<&JobProgress> {
        self.progress.get(job).map(Arc::as_ref)
    }

    /// Returns how a job's ranks have spent their time so far.
    pub(crate) fn rank_time(&self, name: &JobName, job: &Job, progress: &JobProgress) -> RankTime {
        let now_s = ms_to_seconds(self.wall_ms(self.now));
        let tracker = self.leader.worlds.get(name).map(|world| &world.observed);
        let closed_ms = tracker
            .filter(|tracker| tracker.generation == job.generation)
            .and_then(|tracker| tracker.closing_since_ms);
        let elapsed_ms = closed_ms.map(|since| self.now.monotonic_ms.saturating_sub(since));
        progress.goodput.rank_time(LiveStatus {
            now_s,
            min_ranks: job.spec.workers.min,
            closed_s: elapsed_ms.map(|ms| now_s - ms_to_seconds(ms)),
        })
    }

    /// Whether any worker is shutting down and still waiting for its ranks to leave.
    #[must_use]
    pub fn has_leaving_workers(&self) -> bool {
        self.leader.links.iter().any(|(_, link)| link.is_leaving)
    }

    /// Returns the number of reports received from ranks of earlier worlds.
    #[must_use]
    pub fn num_stale_reports(&self) -> u64 {
        self.num_stale_reports
    }

    /// Handles one input.
    pub fn handle(&mut self, input: Input, now: Now, outputs: &mut Vec<Output>) {
        self.handle_all([input], now, outputs);
    }

    /// Handles a batch of inputs, then runs at most one leader decision.
    pub fn handle_all(
        &mut self,
        inputs: impl IntoIterator<Item = Input>,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        self.now = now;
        let mut must_decide = false;
        let mut is_tick = false;
        self.keep_time(outputs);
        for input in inputs {
            is_tick |= matches!(input, Input::Tick);
            self.pacing.note_input(&input);
            // Step records and heartbeats do not affect decisions. Deciding after each one would
            // overload the leader of a busy cluster.
            must_decide |= self.handle_one(input, outputs);
            // The input may have made this member the leader.
            self.keep_time(outputs);
        }
        self.flush_proposals(outputs);
        must_decide |= std::mem::take(&mut self.needs_decision);
        if self.is_leader {
            let is_due = self.is_decision_due();
            // Messages that exceeded the previous tick's budget are sent on this tick.
            let mut must_send = is_tick && self.send_budget.has_backlog;
            if must_decide || is_due {
                let closing = self.leader.closing.clone();
                let unresponsive = self.leader.unresponsive.clone();
                self.decide(now, outputs);
                // A periodic decision triggers directives only if its result changed.
                must_send |= must_decide
                    || closing != self.leader.closing
                    || unresponsive != self.leader.unresponsive;
            }
            if must_send {
                self.send_missing_directives(outputs);
            }
            self.propose_observations(outputs);
            self.flush_proposals(outputs);
        }
        self.take_snapshot(outputs);
    }

    /// Handles one input. Returns whether it requires a new leader decision.
    fn handle_one(&mut self, input: Input, outputs: &mut Vec<Output>) -> bool {
        let now = self.now;
        match input {
            Input::Tick => {
                self.reset_timeouts_after_stall(now);
                self.send_budget.refill();
                self.step_replica(muster_consensus::Input::Tick, outputs);
            }
            Input::Persisted { batch } => {
                self.step_replica(muster_consensus::Input::Persisted { batch }, outputs);
            }
            Input::Request { reply_to, .. }
            | Input::Read { reply_to }
            | Input::Change { reply_to, .. }
                if !self.is_leader =>
            {
                let reply =
                    Reply::NotLeader(self.leader_id.filter(|leader| *leader != self.options.id));
                outputs.push(Output::Reply { reply_to, reply });
            }
            Input::Request {
                reply_to,
                request,
                actor,
                command,
            } => self.handle_request(reply_to, request, actor, command, outputs),
            Input::Read { reply_to } => self.handle_read(reply_to, outputs),
            Input::Change {
                reply_to,
                change,
                address,
            } => self.handle_change(reply_to, change, address, outputs),
            Input::Hello { session, hello } if self.is_leader => {
                self.handle_hello(session, hello, now, outputs);
                return true;
            }
            Input::FromWorker { session, message } if self.is_leader => {
                return self.handle_worker_message(session, message, now, outputs);
            }
            Input::WorkerGone { session } => return self.leader.links.remove(session).is_some(),
            Input::WorkerCalled { worker, member } => self.on_worker_call(worker, member),
            Input::Record(record) if self.is_leader => self.handle_record(record, outputs),
            Input::Printed(count) if self.is_leader => self.leader.queue_output_count(count),
            Input::Pools(report) if self.is_leader => {
                self.leader.pools = Some((report, now.monotonic_ms));
                return true;
            }
            Input::Hello { .. }
            | Input::Pools(_)
            | Input::FromWorker { .. }
            | Input::Record(_)
            | Input::Printed(_) => {}
            Input::Peer {
                from,
                bytes,
                snapshot,
            } => self.receive_from_peer(from, bytes, snapshot, outputs),
            Input::PeerHello(member) => self.on_peer_hello(member, outputs),
            Input::Unreachable(peer) => {
                self.step_replica(muster_consensus::Input::Unreachable { peer }, outputs);
            }
            Input::SnapshotSent { to, delivered } => {
                let sent = muster_consensus::Input::SnapshotSent { to, delivered };
                self.step_replica(sent, outputs);
            }
            Input::Snapshotted {
                snapshot_meta,
                num_bytes,
            } => {
                self.on_snapshot_written(snapshot_meta, num_bytes, outputs);
            }
            Input::Transfer(to) => self.transfer_leadership(to, outputs),
        }
        false
    }

    /// Starts tracking a job's new world. Observations of the previous world are kept if they are
    /// still valid.
    fn track_next_world(&mut self, job: &JobName, previous: Option<&World>, world: &World) {
        let now_ms = self.last_tick_ms.unwrap_or_default();
        let tracker = self.leader.worlds.remove(job).unwrap_or_default();
        self.leader
            .worlds
            .insert(job.clone(), tracker.for_next_world(previous, world, now_ms));
    }
}

/// Returns the wall-clock time in seconds since the epoch.
fn wall_seconds(now: Now) -> f64 {
    ms_to_seconds(now.wall_ms)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "milliseconds since the epoch fit in 53 bits"
)]
fn ms_to_seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

#[cfg(test)]
mod tests;
