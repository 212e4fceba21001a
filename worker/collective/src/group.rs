//! [`Group`], the handle through which a rank runs collective operations with deadlines.
//!
//! A group drives the state machine in [`crate::reduction`] over a transport. It matches frames to
//! operations, buffers frames from ranks that are one operation ahead, and turns any failure into a
//! typed error within milliseconds. The caller decides how to recover from a lost rank.
//!
//! A rank that leaves sends its peers a final *goodbye* frame with the reason, so that they do not
//! mistake it for a crash. Peers that fail as a result do the same, so the cause of a failure
//! reaches ranks that have no link to the failed one.

mod collectives;
mod counters;
mod messages;
mod on_sent;
mod overlap;
mod revoker;
mod running;
mod single_rank;
mod straggler;
mod transport;
mod vectors;
mod watch;

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::{RankId, Step};

use crate::error::{Error, LossReason};
use crate::frame::{Body, Cause, Frame, Reassembler, RejectReason};
use crate::membership::Membership;
use crate::queue::{PushError, TakeStatus, WhenFull};
use crate::reduction::{Input, OverlappedReduction};
use crate::topology::Topology;
use crate::values::Pool;

pub use counters::Counters;
pub use on_sent::OnSent;
pub use revoker::Revoker;
pub(crate) use single_rank::single_rank;
use straggler::StragglerTracker;
pub(crate) use transport::{Event, Inbox, Transport};

/// One rank's handle to its world, the equivalent of a process group in PyTorch.
///
/// All ranks must call the same operations in the same order. After a failure, every later
/// operation returns the same error, because the ranks may disagree on what comes next. To
/// continue, the ranks must form a new group with a higher *generation* number.
///
/// Dropping a group sends a goodbye, closes its connections and joins its threads. This waits for
/// slow peers: up to several seconds after a success, and less than a second after a failure.
/// [`Group::close_in_background`] does the same in the background.
#[derive(Debug)]
pub struct Group {
    /// See [`Self::extend_timeouts_if`].
    was_paused: fn(Duration) -> bool,
    membership: Membership,
    topology: Arc<Topology>,
    transport: Box<dyn Transport>,
    revoker: Revoker,
    inbox: Arc<Inbox>,
    pool: Pool,
    /// The sequence number of the running operation, or of the next one.
    sequence: u64,
    is_running: bool,
    /// The next all-reduce, if it was started early to overlap with computation.
    overlap: Option<Box<OverlappedReduction>>,
    /// The number of frames sent for the running or overlapped operation.
    num_sent: u64,
    /// Events that were taken from the inbox but not processed yet.
    pending_events: VecDeque<Event>,
    /// Frames for the next operation, from ranks that are ahead. No rank can be further ahead,
    /// because it cannot finish an operation before all other ranks have started it.
    next_op_frames: VecDeque<(RankId, Frame)>,
    mailboxes: Vec<Mailbox>,
    lost_peers: Vec<(RankId, LossReason)>,
    failure: Option<Error>,
    counters: Counters,
    stragglers: StragglerTracker,
    on_sent: Option<OnSent>,
    is_closed: bool,
}

/// Messages from one rank that the caller has not received yet.
#[derive(Debug, Default)]
struct Mailbox {
    reassembler: Reassembler,
    complete: VecDeque<Vec<u8>>,
}

/// The result of waiting for the next event.
enum NextEvent {
    Event(Event),
    Revoked,
    TimedOut,
}

impl Group {
    pub(crate) fn new(
        topology: Arc<Topology>,
        transport: Box<dyn Transport>,
        revoker: Revoker,
        counters: Counters,
    ) -> Self {
        let membership = topology.membership();
        Self {
            inbox: revoker.inbox(),
            mailboxes: membership.ranks().map(|_| Mailbox::default()).collect(),
            pool: Pool::default(),
            sequence: 0,
            is_running: false,
            overlap: None,
            num_sent: 0,
            was_paused: |_| false,
            pending_events: VecDeque::new(),
            next_op_frames: VecDeque::new(),
            lost_peers: Vec::new(),
            failure: None,
            stragglers: StragglerTracker::new(&topology),
            on_sent: None,
            is_closed: false,
            membership,
            topology,
            transport,
            revoker,
            counters,
        }
    }

    /// Returns this rank's membership in the world.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.membership
    }

    /// Returns the links and routes of this rank.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    /// Returns the counts of sent, received and rejected traffic.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the last operation's straggler and the time spent waiting for it. The straggler is
    /// the rank whose frame arrived last, and the time is measured from when all ranks had started.
    /// Returns `None` if this rank received no frame that identifies a straggler.
    #[must_use]
    pub fn straggler(&self) -> Option<(RankId, Duration)> {
        self.stragglers.slowest()
    }

    /// Returns a handle that revokes (permanently cancels) this group from another thread.
    #[must_use]
    pub fn revoker(&self) -> Revoker {
        self.revoker.clone()
    }

    /// Returns the pool from which result vectors are taken. Return them with
    /// [`Pool::recycle_shared`].
    #[must_use]
    pub fn pool(&self) -> Pool {
        self.pool.clone()
    }

    /// Restarts the timeout of an all-reduce or all-gather if `was_paused` returns true for its
    /// length, which means that a rank had a good reason to be late within that time.
    pub fn extend_timeouts_if(&mut self, was_paused: fn(Duration) -> bool) {
        self.was_paused = was_paused;
    }

    /// Sets the pool for result vectors, so that buffers from an earlier generation are reused.
    pub fn set_pool(&mut self, pool: Pool) {
        self.pool = pool;
    }

    /// Sets a callback that runs after each frame of an operation is passed to the transport.
    pub fn set_on_sent(&mut self, on_sent: OnSent) {
        self.on_sent = Some(on_sent);
    }

    /// Closes the group without blocking. Sends the goodbye frame, then drops the group on a
    /// background thread, which waits for the queued frames to be delivered.
    ///
    /// The thread exits within seconds. If the process exits first, peers may miss frames that they
    /// have not read yet, just as if the group had never been dropped. If no thread can be spawned,
    /// this is a plain drop.
    pub fn close_in_background(mut self) {
        self.send_goodbye();
        // If spawning fails, the closure and therefore the group are dropped here.
        let _ = thread::Builder::new()
            .name("retire".to_owned())
            .spawn(move || drop(self));
    }

    /// Notifies the peers that this rank is leaving because of an error, and returns the error.
    pub(crate) fn close_with_error(mut self, error: Error) -> Error {
        let error = self.fail(error);
        self.close_in_background();
        error
    }

    /// Handles a transport event. Returns the resulting state machine input, or `None` if the event
    /// was buffered for later or discarded.
    fn route_event(&mut self, event: Event) -> Result<Option<Input>, Error> {
        let (from, frame) = match event {
            Event::Frame { from, frame } => (from, frame),
            Event::Lost { rank, reason } => {
                if let LossReason::Malformed(reject_reason) = reason {
                    self.counters.record_rejection(reject_reason);
                }
                return Ok(Some(self.record_loss(rank, reason)));
            }
        };
        match frame.validate(&self.membership, from) {
            Ok(()) => {}
            Err(reject_reason @ RejectReason::Sender) => {
                self.counters.record_rejection(reject_reason);
                return Ok(Some(
                    self.record_loss(from, LossReason::Malformed(reject_reason)),
                ));
            }
            Err(reject_reason) => {
                self.counters.record_rejection(reject_reason);
                return Ok(None);
            }
        }
        match &frame.body {
            Body::Message(part) => self.buffer_message_part(from, part).map(|()| None),
            Body::Goodbye(cause) => {
                let (rank, reason) = cause.loss(from, &self.membership);
                let input = self.record_loss(rank, reason);
                if rank != from {
                    // The sender left because it lost `rank`. Errors name the first recorded loss,
                    // so record the sender second.
                    self.record_loss(from, LossReason::Aborted);
                }
                Ok(Some(input))
            }
            // Heartbeats are consumed by the link, so no transport delivers one.
            Body::Heartbeat => Ok(None),
            Body::Metadata { .. }
            | Body::Bundle(_)
            | Body::PartialSum { .. }
            | Body::TotalSum { .. } => self.dispatch_frame(from, frame),
        }
    }

    /// Assigns a frame to the running operation, or buffers it for the next one.
    fn dispatch_frame(&mut self, from: RankId, frame: Frame) -> Result<Option<Input>, Error> {
        let next = self.sequence + u64::from(self.is_running);
        if frame.sequence < self.sequence {
            self.counters.record_rejection(RejectReason::Stale);
            Ok(None)
        } else if frame.sequence < next {
            Ok(Some(Input::Frame { from, frame }))
        } else if frame.sequence == next {
            self.next_op_frames.push_back((from, frame));
            Ok(None)
        } else {
            let sequence = frame.sequence;
            let detail = format!(
                "received a frame for operation {sequence} before this rank started operation \
                 {next}"
            );
            Err(Error::Protocol { rank: from, detail })
        }
    }

    fn record_loss(&mut self, rank: RankId, reason: LossReason) -> Input {
        // Keep arrival order: the first report of a loss is closest to the root cause.
        if !self.lost_peers.contains(&(rank, reason)) {
            self.lost_peers.push((rank, reason));
        }
        Input::Lost { rank, reason }
    }

    fn next_event(&mut self, deadline: Option<Instant>) -> NextEvent {
        if self.revoker.is_revoked() {
            return NextEvent::Revoked;
        }
        if let Some(event) = self.pending_events.pop_front() {
            return NextEvent::Event(event);
        }
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return NextEvent::TimedOut;
        }
        match self
            .transport
            .take(&self.inbox, &mut self.pending_events, deadline)
        {
            TakeStatus::Items => self
                .pending_events
                .pop_front()
                .map_or(NextEvent::TimedOut, NextEvent::Event),
            TakeStatus::Interrupted => NextEvent::Revoked,
            // The inbox is closed only when the group leaves, so treat that as a timeout.
            TakeStatus::Closed | TakeStatus::TimedOut => NextEvent::TimedOut,
        }
    }

    fn transmit(&mut self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        let sent = self.transport.send(to, frame, when_full);
        if sent != Err(PushError::Full) {
            self.counters.frames_sent += 1;
        }
        sent
    }

    fn frame(&self, body: Body) -> Frame {
        Frame::new(&self.membership, self.sequence, Step::default(), body)
    }

    pub(crate) fn check_usable(&self) -> Result<(), Error> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None if self.revoker.is_revoked() => Err(Error::Revoked),
            None => Ok(()),
        }
    }

    fn check_peer(&self, rank: RankId) -> Result<(), Error> {
        if self.topology.peers().contains(&rank) {
            Ok(())
        } else {
            Err(self.no_such_rank(rank))
        }
    }

    fn no_such_rank(&self, rank: RankId) -> Error {
        let Membership {
            rank: this_rank,
            size,
            ..
        } = self.membership;
        let detail =
            format!("rank {rank} is not a peer of rank {this_rank} in a world of {size} ranks");
        Error::Invalid { detail }
    }

    /// Marks the group as failed, and returns its first error.
    pub fn fail(&mut self, error: Error) -> Error {
        self.failure.get_or_insert(error).clone()
    }

    /// Simulates a crash by closing all connections without a goodbye.
    #[cfg(test)]
    pub(crate) fn simulate_crash(mut self) {
        self.close_without_goodbye();
    }

    /// Like [`Self::simulate_crash`], but does not consume the group.
    #[cfg(test)]
    pub(crate) fn close_without_goodbye(&mut self) {
        self.leave(None);
    }

    /// Leaves the world with the cause that matches this rank's state, unless it has already left.
    pub(crate) fn send_goodbye(&mut self) {
        self.leave(Some(self.goodbye_frame()));
    }

    /// Sends `goodbye` as the last frame, and stops accepting events.
    fn leave(&mut self, goodbye: Option<Frame>) {
        if !std::mem::replace(&mut self.is_closed, true) {
            // Unblock readers that are waiting for inbox space, so that they see the peers'
            // goodbyes.
            self.inbox.clear();
            self.transport.leave(goodbye);
        }
    }

    /// Builds this rank's goodbye frame, with the cause that matches its state.
    fn goodbye_frame(&self) -> Frame {
        let cause = match &self.failure {
            Some(Error::PeerLost { rank, .. }) => Cause::Lost(*rank),
            Some(Error::Revoked) => Cause::Revoked,
            None if self.revoker.is_revoked() => Cause::Revoked,
            Some(_) => Cause::Failed,
            None => Cause::Done,
        };
        self.frame(Body::Goodbye(cause))
    }

    #[cfg(test)]
    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.transport
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.send_goodbye();
        self.transport.join();
    }
}
