//! What a group needs of a driver.

use std::collections::VecDeque;
use std::fmt;
use std::time::Instant;

use muster_cluster::RankId;

use crate::error::LossReason;
use crate::frame::Frame;
use crate::queue::{PushError, Queue, Taken, WhenFull};

/// An event that a transport puts into a rank's inbox; those of one peer stay in their order.
#[derive(Debug)]
pub(crate) enum Event {
    /// A frame came on the connection of `from`.
    Frame { from: RankId, frame: Frame },
    /// The connection of `rank` is over: nothing more will come from it.
    Lost { rank: RankId, reason: LossReason },
}

pub(crate) type Inbox = Queue<Event>;

/// Carries frames from one rank to another.
pub(crate) trait Transport: fmt::Debug + Send {
    /// Queues a frame. A receiver that is gone is no error here: the inbox reports its loss.
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError>;

    /// From now on the rank calls [`Self::take`] again and again: frames may stay queued until then.
    fn attend(&self) {}

    /// Ends [`Self::attend`]: frames move without the rank.
    fn go_away(&self) {}

    /// Moves the events of the rank's `inbox` to the end of `into`, waiting for the first one.
    fn take(&self, inbox: &Inbox, into: &mut VecDeque<Event>, until: Option<Instant>) -> Taken {
        inbox.take(into, until)
    }

    /// Sends `goodbye` to all peers, or ends all connections at once where there is none. Nothing
    /// is sent afterwards. Returns without waiting, and is called once.
    fn leave(&mut self, goodbye: Option<Frame>);

    /// After `leave`: waits, not for ever, until what was queued is sent, and joins all threads.
    fn join(&mut self);
}
