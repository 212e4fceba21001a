//! The two halves of what carries the frames of a link. Nothing here waits.

use std::{fmt, io};

use rustix::event::PollFlags;
use rustix::net::SendFlags;

use super::outbox::Outbox;
use crate::frame::{Frame, ReadError};

/// A write to a connection that has ended is an error, and no signal.
pub(crate) const NO_SIGNAL: i32 = SendFlags::NOSIGNAL.bits().cast_signed();

/// What came of an attempt to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    Moved,
    /// Everything is on its way.
    Idle,
    /// There is no room.
    Blocked,
}

/// The half that sends.
pub(super) trait Outlet: fmt::Debug + Send {
    /// Sends about one piece's worth of `outbox`.
    fn send(&mut self, outbox: &Outbox) -> io::Result<Flow>;

    /// Gives the peer a sign of life, at the latest with the next [`Self::send`].
    fn say_alive(&mut self, outbox: &Outbox);

    /// After [`Flow::Blocked`]: which of the sockets will show that there may be room, and how.
    fn ask_for_room(&mut self) -> (usize, PollFlags);
}

/// The half that receives.
pub(super) trait Inlet: fmt::Debug + Send {
    /// The next frame, if it is whole. The end comes behind all frames.
    fn receive(&mut self) -> Result<Option<Frame>, ReadError>;

    /// The number of the socket that shows when more may be there.
    fn awaited(&self) -> usize {
        0
    }

    /// Whether anything has come since the last call.
    fn has_heard(&mut self) -> bool;

    /// Where frames go past the socket: empties it, and says whether it is to show the peer's next move. Returns
    /// whether it has ended.
    fn listen(&mut self, _to_be_woken: bool) -> bool {
        false
    }
}

pub(super) type Halves = (Box<dyn Outlet>, Box<dyn Inlet>);
