//! Traits for the sending and receiving halves of a link (a connection to one peer). All methods
//! are non-blocking.

use std::{fmt, io};

use rustix::event::PollFlags;
use rustix::net::SendFlags;

use super::outbox::Outbox;
use crate::frame::{Frame, ReadError};

/// The send flag that makes a write to a closed connection fail instead of raising `SIGPIPE`.
pub(crate) const NO_SIGNAL: i32 = SendFlags::NOSIGNAL.bits().cast_signed();

/// The outcome of a send attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendStatus {
    Progress,
    /// Nothing is left to send.
    Idle,
    /// The socket buffer or shared memory is full.
    Blocked,
}

/// The sending half of a link.
pub(super) trait SendHalf: fmt::Debug + Send {
    /// Sends one batch of frames (up to about 256 KiB) from `outbox`.
    fn send(&mut self, outbox: &Outbox) -> io::Result<SendStatus>;

    /// Sends a heartbeat, at the latest during the next [`Self::send`].
    fn send_heartbeat(&mut self, outbox: &Outbox);

    /// Returns the socket index and poll flags to wait on after [`SendStatus::Blocked`]. The socket
    /// becomes ready when there may be space again.
    fn request_space(&mut self) -> (usize, PollFlags);
}

/// The receiving half of a link.
pub(super) trait RecvHalf: fmt::Debug + Send {
    /// Returns the next frame if it is complete. A close is reported only after all frames.
    fn receive(&mut self) -> Result<Option<Frame>, ReadError>;

    /// Returns whether [`Self::receive`] has buffered bytes that it can decode without a system
    /// call.
    fn has_buffered(&self) -> bool {
        false
    }

    /// Returns the index of the socket to poll for more data.
    fn active_socket(&self) -> usize {
        0
    }

    /// Returns whether any data has arrived since the last call.
    fn has_received(&mut self) -> bool;

    /// Drains the doorbell, the socket that carries wakeups on a shared memory link. Also sets
    /// whether the peer should send a wakeup on its next read or write. Returns whether the socket
    /// is closed. Does nothing on other links.
    fn drain_doorbell(&mut self, _wants_wakeup: bool) -> bool {
        false
    }
}

pub(super) type Halves = (Box<dyn SendHalf>, Box<dyn RecvHalf>);
