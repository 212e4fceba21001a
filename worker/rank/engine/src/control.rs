//! The state shared by a rank's tasks: the state machine, the coordinator's directives and the
//! pending reports. The process owns this state and carries out the [`Effects`] of each change.

mod activity;
mod exit;
mod handoff;
mod late_close;
mod leaving;
mod mailbox;
mod program_event;
mod rescue;

use std::fmt;
use std::time::Duration;

use muster_collective::Error;
use muster_proto::{RankStart, v1};
use v1::rank_directive::Directive;
use v1::rank_report::Report;

use crate::error::RankError;
use crate::machine::{Cause, RankMachine, RankPlan};
use crate::outbox::Outbox;
use activity::Activity;
pub(crate) use activity::Collective;
pub use activity::{ActivityKind, Rescue};
pub use exit::{FAILURE_LOG_TARGET, ProcessExit};
use handoff::Handoff;
pub(crate) use handoff::{Received, RendezvousEvent, RendezvousResult};
pub use leaving::GracePeriod;
pub(crate) use leaving::IdleAction;
use mailbox::Mailbox;
pub use mailbox::{Event, ReceivedPart, StandbyMessage};
pub use program_event::ProgramEvent;

/// The maximum number of unacknowledged step records (metrics). A rank that reaches it blocks.
const MAX_UNACKED: usize = 65_536;

/// The state shared by a rank's tasks. `L` is the type of a world's connections.
#[derive(Debug)]
pub struct Control<L> {
    /// The current identity of this process.
    key: v1::RankKey,
    machine: RankMachine,
    /// The reports to resend if the worker daemon restarts.
    outbox: Outbox,
    /// The reports that are ready to be sent.
    reports: Vec<v1::RankReport>,
    /// The next world to enter.
    assignment: Option<v1::Assignment>,
    /// A world's generation and the addresses of its ranks.
    peers: Option<(u64, v1::Peers)>,
    /// The directive to replicate other processes while on standby, kept until the replication task
    /// takes it. Messages from those processes arrive in the mailbox.
    follow: Option<v1::Follow>,
    mailbox: Mailbox,
    /// Aborts the collectives of the current world.
    revoker: Option<Revoker>,
    handoff: Handoff<L>,
    /// The reason to close the world after the current step.
    pause_reason: Option<String>,
    /// The directive to stop, if this rank got one. The other ranks are informed during the next
    /// step.
    stop: Option<v1::StopReason>,
    /// Whether a program that manages its own state is running.
    is_program_running: bool,
    /// The time at which this process was asked to exit. The exit waits until no step would be
    /// lost.
    leave_requested_at: Option<Duration>,
    is_exit_ordered: bool,
    /// Whether a snapshot is being written.
    is_writing: bool,
    /// Whether that snapshot has been dropped, because its files are staged on the local disk.
    is_staged: bool,
    /// The files that this rank has written since the last commit.
    written: Vec<v1::CheckpointPart>,
    rescue: Rescue,
    /// Whether the main task is between two worlds.
    is_idle: bool,
    /// Whether the rescue needs a state that only a busy program has.
    pub(crate) rescue_awaits_program: bool,
    rank_error: Option<RankError>,
    is_exit_announced: bool,
    /// The reason why the device-to-device transport failed. If set, later worlds send vectors
    /// through the host.
    device_link_failure: Option<String>,
    activity: Activity,
    collective: Collective,
    /// The longest time that one activity may take, and the least that the program asks for.
    hang_limit: Duration,
    min_hang_limit: Duration,
}

/// A callback that aborts every pending operation on a world's connections.
pub struct Revoker(pub Box<dyn Fn() + Send>);

impl fmt::Debug for Revoker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Revoker")
    }
}

/// The actions that the process must take after a change.
#[derive(Debug, Default)]
pub struct Effects {
    /// The records to send, in order.
    pub records: Vec<v1::StepRecord>,
    /// The reports to send, after all records returned so far.
    pub reports: Vec<v1::RankReport>,
    /// Whether the process was asked to exit and can do so without losing a step.
    pub should_exit: bool,
}

impl<L> Control<L> {
    /// Creates the initial state of a process from its first assignment.
    #[must_use]
    pub fn new(assignment: v1::Assignment) -> Self {
        Self {
            key: assignment.key(),
            machine: RankMachine::new(assignment.generation),
            outbox: Outbox::default(),
            reports: Vec::new(),
            collective: Collective::Outside,
            hang_limit: Duration::from_millis(assignment.collective_timeout_ms),
            min_hang_limit: Duration::ZERO,
            assignment: (assignment.start() != RankStart::Standby).then_some(assignment),
            peers: None,
            follow: None,
            mailbox: Mailbox::default(),
            revoker: None,
            handoff: Handoff::default(),
            pause_reason: None,
            stop: None,
            is_program_running: false,
            leave_requested_at: None,
            is_exit_ordered: false,
            is_writing: false,
            is_staged: false,
            written: Vec::new(),
            rescue: Rescue::Unneeded,
            is_idle: false,
            rescue_awaits_program: false,
            rank_error: None,
            is_exit_announced: false,
            device_link_failure: None,
            activity: Activity::default(),
        }
    }

    /// Returns the current identity of this process.
    #[must_use]
    pub fn key(&self) -> &v1::RankKey {
        &self.key
    }

    /// Returns the identity of this process with an earlier generation.
    pub(crate) fn key_with_generation(&self, generation: u64) -> v1::RankKey {
        v1::RankKey {
            generation,
            ..self.key.clone()
        }
    }

    /// Records the start of an activity after `step` steps.
    pub(crate) fn begin(&mut self, kind: ActivityKind, step: u64, now: Duration) {
        self.activity.begin(kind, step, now);
    }

    /// Returns a report on the current activity if it has been running for a long time.
    #[must_use]
    pub fn busy(&self, now: Duration) -> Option<v1::Busy> {
        self.activity.busy(now)
    }

    /// Records that the program has skipped this many of the used steps of a stream.
    pub fn on_skipping(&mut self, num_skipped: u64, num_to_skip: u64, now: Duration) {
        self.activity.skipping = Some(activity::Skipping {
            num_skipped,
            num_to_skip,
            time: now,
        });
    }

    /// Returns the rank's state machine.
    pub fn machine(&mut self) -> &mut RankMachine {
        &mut self.machine
    }

    /// Returns the effects of all changes since the last call. Revokes the world's connections if
    /// the world is closed.
    pub fn take_effects(&mut self) -> Effects {
        // Hold back reports while the program runs: reporting that the world is closed would start
        // the next world or end the job.
        if !self.is_program_running && !self.is_leaving_collective() {
            for report in self.machine.take_reports() {
                self.report(report);
            }
        }
        let mut records = self.machine.take_records();
        for record in &mut records {
            // Records that arrived with a state transfer carry another process's key. Report them
            // under this process's key.
            let is_own_key = |key: &v1::RankKey| key.process == self.key.process;
            if !record.key.as_ref().is_some_and(is_own_key) {
                record.key = Some(self.key.clone());
            }
        }
        if !self.machine.is_open()
            && let Some(Revoker(revoke)) = &self.revoker
        {
            revoke();
        }
        Effects {
            records,
            reports: std::mem::take(&mut self.reports),
            should_exit: self.leave_requested_at.is_some()
                && !self.is_program_running
                && (self.machine.may_leave() || self.is_rescued()),
        }
    }

    /// Queues a report for the coordinator, and keeps it for resending.
    pub fn report(&mut self, report: Report) {
        self.outbox.insert(&self.key, &report);
        self.report_best_effort(report);
    }

    /// Queues an informational report, which may be lost if the connection drops.
    pub fn report_best_effort(&mut self, report: Report) {
        self.reports.push(v1::RankReport {
            key: Some(self.key.clone()),
            report: Some(report),
        });
    }

    /// Tells the coordinator why this process is about to exit.
    pub(crate) fn announce_exit(&mut self, reason: String) {
        self.is_exit_announced = true;
        self.report_best_effort(Report::Exiting(v1::Exiting { reason }));
    }

    /// Whether the coordinator has been told why this process is about to exit.
    #[must_use]
    pub fn is_exit_announced(&self) -> bool {
        self.is_exit_announced
    }

    /// Returns the reports to resend to a restarted worker daemon.
    #[must_use]
    pub fn reports_to_resend(&self) -> Vec<v1::RankReport> {
        self.outbox.to_resend(&self.key)
    }

    /// Handles a message from the worker. Repeated directives have no effect.
    pub fn handle_message(&mut self, message: v1::to_rank::Message) {
        use v1::to_rank::Message;
        match message {
            Message::Assignment(assignment) => {
                self.key = assignment.key();
                // Reset the directives now: those for the new world may arrive before the rank
                // enters it.
                self.pause_reason = None;
                self.outbox.enter_world(&self.key);
                self.machine.on_assigned(assignment.generation);
                self.assignment = Some(assignment);
            }
            Message::Directive(v1::RankDirective {
                key: Some(key),
                directive: Some(directive),
            }) => self.handle_directive(key.generation, directive),
            Message::Ack(ack) if ack.job == self.key.job && ack.history == self.key.history => {
                self.machine.on_acked((ack.step, ack.evaluated));
            }
            Message::Directive(_) | Message::Ack(_) => {}
        }
    }

    fn handle_directive(&mut self, generation: u64, directive: Directive) {
        match directive {
            Directive::Peers(peers) => self.peers = Some((generation, peers)),
            Directive::Follow(follow) => self.follow = Some(follow),
            Directive::Stop(stop) => self.stop = Some(stop.reason()),
            Directive::Committed(committed) => {
                self.written.retain(|part| part.step > committed.step);
                self.outbox.on_committed(committed.step);
                self.machine.on_committed(committed.step);
            }
            Directive::Exit(_) => self.is_exit_ordered = true,
            // It concerns timeouts, which the process enforces.
            Directive::KeepWaiting(_) => {}
            Directive::Close(close) => {
                let cause = Cause {
                    reason: close.reason,
                    ..Cause::default()
                };
                self.machine.close(generation, cause);
            }
            Directive::Pause(pause) => {
                if self.machine.generation() == generation {
                    self.pause_reason = Some(pause.reason);
                }
            }
        }
    }

    /// Enters a world whose collectives `revoker` aborts. Returns `false` if it is already closed.
    pub fn enter(&mut self, plan: RankPlan, revoker: Revoker) -> bool {
        self.revoker = Some(revoker);
        self.machine.enter(plan)
    }

    /// Checks that work can continue.
    ///
    /// # Errors
    /// Returns an error if another task has failed or the world is closed.
    pub fn check(&self) -> Result<(), RankError> {
        match &self.rank_error {
            Some(rank_error) => Err(rank_error.clone()),
            None if !self.machine.is_open() => Err(RankError::Closed),
            None => Ok(()),
        }
    }

    /// Aborts the rank's work. Only the first error is kept.
    pub(crate) fn fail(&mut self, rank_error: RankError) {
        self.rank_error.get_or_insert(rank_error);
        if let Some(Revoker(revoke)) = &self.revoker {
            revoke();
        }
    }

    /// Returns the error of another task of this rank, if one has failed.
    #[must_use]
    pub fn rank_error(&self) -> Option<RankError> {
        self.rank_error.clone()
    }

    /// Handles a failed exchange and returns the resulting error. In most cases this closes the
    /// world and reports the unresponsive ranks as lost.
    pub fn on_collective_error(&mut self, generation: u64, error: &Error) -> RankError {
        if let Error::Stuck { .. } = error {
            return RankError::Fault(error.to_string());
        }
        // If another task revoked the connections, its error is the root cause.
        if let Err(rank_error) = self.check() {
            return rank_error;
        }
        if let Error::Invalid { .. } = error {
            return RankError::Failed(error.to_string());
        }
        if let Error::Device { detail } = error {
            // No rank has lost any state, so the next world can fall back to host transfers.
            self.disable_device_links(detail);
        }
        let cause = Cause {
            lost: error.suspected_ranks().iter().map(|rank| rank.0).collect(),
            reason: error.to_string(),
            ..Cause::default()
        };
        self.machine.close(generation, cause);
        RankError::Closed
    }

    /// Makes later worlds send vectors through the host. Only the first reason is kept.
    pub fn disable_device_links(&mut self, reason: &str) {
        self.device_link_failure
            .get_or_insert_with(|| reason.to_owned());
    }

    /// Returns the reason for falling back to host transfers, if any.
    #[must_use]
    pub fn device_link_failure(&self) -> Option<String> {
        self.device_link_failure.clone()
    }

    /// Whether this rank was instructed to stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.stop.is_some()
    }

    /// Returns the reason for which this rank was instructed to stop, if it was.
    pub(crate) fn stop_reason(&self) -> Option<v1::StopReason> {
        self.stop
    }

    /// Returns the reason to close the world after the current step, if any.
    pub(crate) fn pause_reason(&self) -> Option<String> {
        self.pause_reason.clone()
    }

    /// Returns the next assignment, `Some(None)` if the process was ordered to exit, or `None` if
    /// neither has arrived.
    pub fn next_world(&mut self) -> Option<Option<v1::Assignment>> {
        match self.assignment.take() {
            Some(mut assignment) => {
                self.adopt_hang_limit(&mut assignment);
                Some(Some(assignment))
            }
            None => self.is_exit_ordered.then_some(None),
        }
    }

    /// Returns the next assignment without taking it, if it is newer than `generation`.
    #[must_use]
    pub fn assignment_after(&self, generation: u64) -> Option<&v1::Assignment> {
        self.assignment
            .as_ref()
            .filter(|it| it.generation > generation)
    }

    /// Returns the addresses of a world's ranks once they are known.
    pub fn peers(&self, generation: u64) -> Option<Result<v1::Peers, RankError>> {
        if !self.machine.is_open() {
            return Some(Err(RankError::Closed));
        }
        let peers = self
            .peers
            .as_ref()
            .filter(|(world, _)| *world == generation);
        peers.map(|(_, peers)| Ok(peers.clone()))
    }

    /// Wait condition for an idle world: ready once the world is closed.
    pub(crate) fn poll_closed(&self) -> Option<Result<(), RankError>> {
        (!self.machine.is_open()).then_some(Err(RankError::Closed))
    }

    /// Acquires the checkpoint write lock, so that only one task writes at a time.
    pub(crate) fn begin_writing(&mut self) -> Option<Result<(), RankError>> {
        if !self.machine.is_open() && !self.machine.is_saving() {
            return Some(Err(RankError::Closed));
        }
        (!std::mem::replace(&mut self.is_writing, true)).then_some(Ok(()))
    }

    /// Releases the checkpoint write lock once the checkpoint has been written or abandoned.
    pub(crate) fn finish_writing(&mut self) {
        self.is_writing = false;
        self.is_staged = false;
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Records that the snapshot being written has been copied to the local disk and dropped.
    pub(crate) fn on_staged(&mut self) {
        self.is_staged = true;
    }

    /// Wait condition: ready when no snapshot is held.
    pub(crate) fn poll_snapshot_dropped(&self) -> Option<Result<(), RankError>> {
        if !self.machine.is_open() {
            return Some(Err(RankError::Closed));
        }
        (!self.is_writing || self.is_staged).then_some(Ok(()))
    }

    /// Wait condition: ready when there is capacity for another step record.
    pub(crate) fn poll_record_capacity(&self) -> Option<Result<(), RankError>> {
        if !self.machine.is_open() {
            return Some(Err(RankError::Closed));
        }
        (self.machine.num_unacked() < MAX_UNACKED).then_some(Ok(()))
    }

    /// Whether the coordinator has ordered this process to exit.
    #[must_use]
    pub fn is_exit_ordered(&self) -> bool {
        self.is_exit_ordered
    }
}
