//! The coordinator state machine: a Raft replica, the cluster state built from the Raft log, and
//! the leader's decisions. It performs no IO.
//!
//! Decisions are derived from the current state, not from the last event. After every input, the
//! leader compares the replicated state with what it observes and sends the workers any missing
//! directives. A new leader or a reconnected worker therefore needs no special handling.
//!
//! [`Coordinator`] owns the parts and routes inputs between them. Each part is given only the state
//! that it needs.

use std::sync::Arc;

use muster_cluster::Timeouts;
use muster_cluster::ids::JobName;
use muster_cluster::state::{ClusterState, Job};
use muster_consensus::{Recovered, Replica, ReplicaId};
use muster_proto::v1;
use v1::observation::Kind as ObservationKind;

use crate::leader::LeaderState;
use crate::leader::idle_gpus::IdleGpuCheck;
use crate::leader::planner_input::restart_timeouts;
use crate::replicated::Replicated;
use crate::reports::{FollowUp, Reports};
use crate::snapshot::Snapshot;
use crate::steady_clock::SteadyClock;
use crate::view::View;
use compaction::Snapshots;
use membership::Announcements;
use pacing::Pacing;
use reconciler::{find_moves, send_missing_directives};
use send_budget::SendBudget;

mod admission;
mod compaction;
mod decisions;
mod entries;
mod group;
mod membership;
mod options;
mod pacing;
mod proposals;
mod reconciler;
mod send_budget;
mod snapshots;

pub use crate::io::{Input, Now, Output, Reply, ReplyTo, TICK_MS};
pub use admission::AdmissionError;
pub use compaction::Thresholds;
pub use options::{GENESIS_INDEX, Options};

/// The state machine of one coordinator.
#[derive(Debug)]
pub struct Coordinator {
    replicated: Replicated,
    // Consensus state.
    options: Options,
    replica: Replica,
    announcements: Announcements,
    snapshots: Snapshots,
    leader_id: Option<ReplicaId>,
    is_leader: bool,
    /// Whether an entry applied since the last decision requires the leader to decide again.
    needs_decision: bool,
    pacing: Pacing,
    clock: SteadyClock,
    /// The state that is discarded when this member becomes the leader or steps down.
    leader: LeaderState,
    // Used only by the leader, but kept when leadership changes.
    timeouts: Timeouts,
    last_tick_ms: Option<u64>,
    /// The time of the last input.
    now: Now,
    /// The remaining budget for large messages in the current tick.
    send_budget: SendBudget,
    idle_gpu_check: IdleGpuCheck,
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
        let snapshots = Snapshots::new(start, snapshot.num_bytes);
        let resolve_job = Arc::clone(&options.resolve_job);
        let mut coordinator = Self {
            replicated: Replicated::new(snapshot, options.checkpoints.clone(), resolve_job),
            announcements: Announcements(options.initial_announcements()),
            replica,
            snapshots,
            leader_id: None,
            leader: LeaderState::default(),
            is_leader: false,
            needs_decision: false,
            pacing: Pacing::default(),
            clock: SteadyClock::default(),
            timeouts: Timeouts::default(),
            last_tick_ms: None,
            now: Now::default(),
            send_budget: SendBudget::default(),
            idle_gpu_check: IdleGpuCheck::default(),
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
        &self.replicated.state
    }

    /// Returns the job with this name, whether it is open or has ended.
    #[must_use]
    pub fn job(&self, name: &JobName) -> Option<Arc<Job>> {
        self.replicated.job(name)
    }

    /// Returns everything that is derived from the log.
    #[must_use]
    pub fn replicated(&self) -> &Replicated {
        &self.replicated
    }

    /// Returns the queries that also need the leader's observations, or the time.
    #[must_use]
    pub fn view(&self) -> View<'_> {
        View {
            replicated: &self.replicated,
            state: &self.replicated.state,
            leader: &self.leader,
            clock: &self.clock,
            timeouts: self.timeouts,
            now: self.now,
        }
    }

    /// Returns true if this coordinator is the leader and has applied every acknowledged entry.
    /// Otherwise, its state may be stale.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.is_leader
    }

    /// Returns the current log timestamp, by which durations are measured.
    #[must_use]
    pub fn stamp_ms(&self, now: Now) -> u64 {
        self.clock.stamp_ms(now)
    }

    /// Returns the cluster's wall-clock time, by which tokens expire.
    #[must_use]
    pub fn wall_ms(&self, now: Now) -> u64 {
        self.clock.wall_ms(&self.replicated.state.wall_clock, now)
    }

    /// Returns the number of reports received from ranks of earlier worlds.
    #[must_use]
    pub fn num_stale_reports(&self) -> u64 {
        self.num_stale_reports
    }

    /// Returns the number of planning passes that this coordinator has run.
    #[must_use]
    pub fn num_planning_passes(&self) -> u64 {
        self.pacing.num_passes
    }

    /// Returns the number of ticks that the IO layer may deliver together, at the time of the last.
    /// A stable leader has nothing to do between its heartbeats.
    #[must_use]
    pub fn ticks_until_due(&self) -> u32 {
        let num_ticks = self.replica.ticks_until_heartbeat();
        // A longer pause would look like a stall of this process.
        let is_short = u64::from(num_ticks) * TICK_MS <= self.timeouts.heartbeat_ms();
        let is_stable = self.pacing.is_stable() && !self.send_budget.has_backlog;
        if self.is_leader && is_stable && is_short {
            num_ticks
        } else {
            1
        }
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
            let stamp_ms = self.stamp_ms(now);
            let state = &self.replicated.state;
            let is_due =
                (self.pacing).is_decision_due(state, &self.leader, self.timeouts, now, stamp_ms);
            // Messages that exceeded the previous tick's budget are sent on this tick.
            let mut must_send = is_tick && self.send_budget.has_backlog;
            if must_decide || is_due {
                let closing = self.leader.closing.clone();
                let unresponsive = self.leader.unresponsive.clone();
                self.decide(outputs);
                // A periodic decision triggers directives only if its result changed.
                must_send |= must_decide
                    || closing != self.leader.closing
                    || unresponsive != self.leader.unresponsive;
            }
            if must_send {
                let moves = find_moves(&self.view(), &self.replicated.state);
                send_missing_directives(
                    &mut self.leader,
                    &mut self.send_budget,
                    &self.replicated,
                    &moves,
                    self.timeouts,
                    outputs,
                );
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
                let last_ms = self.last_tick_ms.replace(now.monotonic_ms);
                let elapsed_ms = last_ms.map_or(0, |ms| now.monotonic_ms.saturating_sub(ms));
                // A late tick means that this process was stalled.
                if elapsed_ms > self.timeouts.detect_ms / 2 {
                    restart_timeouts(&mut self.leader, now);
                }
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
                let timeouts = self.timeouts;
                let is_id_pending = self.is_id_pending();
                (self.reports()).handle_hello(session, hello, timeouts, is_id_pending, outputs);
                return true;
            }
            Input::FromWorker { session, message } if self.is_leader => {
                match (self.reports()).handle_worker_message(session, message, outputs) {
                    FollowUp::Nothing => {}
                    FollowUp::CheckIdleGpus => {
                        let state = &self.replicated.state;
                        let proposals = self.idle_gpu_check.run(&mut self.leader, state, now);
                        self.propose_once(proposals, outputs);
                    }
                    FollowUp::Decide => return true,
                }
            }
            Input::WorkerGone { session } => return self.leader.links.remove(session).is_some(),
            Input::WorkerCalled { worker, member } if member == self.options.id => {
                self.leader.stranded.record_arrival(&worker);
            }
            Input::WorkerCalled { worker, member } if self.is_leader => {
                (self.leader.stranded).record_redirect(worker, member, now.monotonic_ms);
            }
            Input::Record(record) if self.is_leader => {
                self.reports().handle_record(record, outputs);
            }
            Input::Printed(count) if self.is_leader => {
                (self.leader.observations).push(ObservationKind::Output(count));
            }
            Input::Pools(report) if self.is_leader => {
                self.leader.pools = Some((report, now.monotonic_ms));
                return true;
            }
            Input::Hello { .. }
            | Input::Pools(_)
            | Input::FromWorker { .. }
            | Input::WorkerCalled { .. }
            | Input::Record(_)
            | Input::Printed(_) => {}
            Input::Peer {
                from,
                bytes,
                snapshot,
            } => self.receive_from_peer(from, bytes, snapshot, outputs),
            Input::PeerHello(member) => {
                if self.announcements.record(member) {
                    self.output_members(outputs);
                }
            }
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

    fn reports(&mut self) -> Reports<'_> {
        Reports {
            replicated: &self.replicated,
            links: &mut self.leader.links,
            worlds: &mut self.leader.worlds,
            observations: &mut self.leader.observations,
            num_stale: &mut self.num_stale_reports,
            now: self.now,
        }
    }
}

#[cfg(test)]
mod tests;
