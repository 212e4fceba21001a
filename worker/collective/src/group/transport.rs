//! The interface between a group and its transport.

use std::collections::VecDeque;
use std::fmt;
use std::time::Instant;

use muster_cluster::RankId;

use crate::error::LossReason;
use crate::frame::Frame;
use crate::queue::{PushError, Queue, TakeStatus, WhenFull};

/// An event that a transport delivers to a rank's inbox. Events from one peer stay in order.
#[derive(Debug)]
pub(crate) enum Event {
    /// A frame arrived on the connection from `from`.
    Frame { from: RankId, frame: Frame },
    /// The connection to `rank` has ended, and nothing more will arrive from it.
    Lost { rank: RankId, reason: LossReason },
}

pub(crate) type Inbox = Queue<Event>;

/// Carries frames from one rank to another.
pub(crate) trait Transport: fmt::Debug + Send {
    /// Queues a frame. A lost receiver is not an error here; the inbox reports the loss.
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError>;

    /// Signals that the rank is about to call [`Self::take`] repeatedly. The transport may leave
    /// the IO to those calls.
    fn begin_polling(&self) {}

    /// Ends the polling that [`Self::begin_polling`] started. The transport must move frames in the
    /// background again.
    fn end_polling(&self) {}

    /// Appends the events in `inbox` to `into`, waiting until there is at least one.
    fn take(
        &self,
        inbox: &Inbox,
        into: &mut VecDeque<Event>,
        deadline: Option<Instant>,
    ) -> TakeStatus {
        inbox.take(into, deadline)
    }

    /// Sends `goodbye` to all peers, or closes all connections immediately if it is `None`. Nothing
    /// is sent afterwards. Does not block, and is called only once.
    fn leave(&mut self, goodbye: Option<Frame>);

    /// Waits a bounded time for queued frames to be sent, then joins all threads. Call it after
    /// `leave`.
    fn join(&mut self);
}
