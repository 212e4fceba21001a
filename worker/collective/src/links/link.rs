//! The connection to one peer, shared by the rank and the link's background thread.

use std::io::{ErrorKind, Read};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use muster_cluster::{RankId, Step};
use rustix::event::{EventfdFlags, eventfd};
use socket2::Socket;

use super::common::Common;
use super::outbox::Outbox;
use super::wire::{Flow, Inlet, Outlet};
use super::{shared, stream};
use crate::error::{Error, LossReason};
use crate::frame::{Body, Cause, Frame, ReadError};
use crate::group::Event;
use crate::membership::Membership;
use crate::queue::WhenFull;
use crate::slots::Slots;

/// The non-blocking sockets between two ranks, and their shared memory if they have any.
#[derive(Debug)]
pub(crate) struct Connection {
    /// At least one socket, and exactly one if shared memory is used.
    pub(crate) sockets: Vec<Socket>,
    pub(crate) slots: Option<Slots>,
    /// Whether all of the connection's sockets are established.
    pub(crate) is_complete: bool,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: RankId,
    pub(super) common: Arc<Common>,
    pub(super) sockets: Vec<Arc<Socket>>,
    pub(super) outbox: Outbox,
    pub(super) outlet: Mutex<Box<dyn Outlet>>,
    /// The receive state. Frames are read and pushed to the inbox under this lock to keep them in
    /// order.
    pub(super) input: Mutex<Input>,
    /// An eventfd that wakes the link thread.
    pub(super) waker: OwnedFd,
    /// Whether the thread might miss an incoming frame, so the rank must wake it before sleeping.
    pub(super) needs_wakeup: AtomicBool,
    /// Whether the thread has a spare core on which to move large frames concurrently with the
    /// rank.
    pub(super) has_own_core: bool,
}

#[derive(Debug)]
pub(super) struct Input {
    pub(super) inlet: Box<dyn Inlet>,
    pub(super) state: InputState,
    /// The socket that the thread is waiting on. If the rank moves to another one, it must wake the
    /// thread.
    pub(super) watched: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    Open,
    /// The peer sent a malformed frame, so its input is discarded. The connection stays open for
    /// this rank's goodbye, because closing without one would look like a crash.
    Ignored,
    Over,
}

impl Link {
    pub(super) fn new(
        peer: RankId,
        connection: Connection,
        common: &Arc<Common>,
    ) -> Result<Self, Error> {
        let sockets: Vec<_> = connection.sockets.into_iter().map(Arc::new).collect();
        let has_own_core = connection.slots.is_none() && common.host.has_spare_cpus();
        let (outlet, inlet) = if let Some(slots) = connection.slots {
            shared::halves(&sockets[0], slots, common.pool.clone())
        } else {
            for socket in &sockets {
                socket
                    .set_tcp_nodelay(true)
                    .map_err(Error::system("set TCP_NODELAY"))?;
            }
            let alive = Frame::new(&common.membership, 0, Step::default(), Body::Alive);
            stream::halves(&sockets, alive, common.pool.clone())
        };
        let waker = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        Ok(Self {
            waker: waker.map_err(|error| Error::system("create an eventfd")(error.into()))?,
            common: Arc::clone(common),
            outbox: Outbox::default(),
            outlet: Mutex::new(outlet),
            input: Mutex::new(Input {
                inlet,
                state: InputState::Open,
                watched: None,
            }),
            needs_wakeup: AtomicBool::new(true),
            peer,
            sockets,
            has_own_core,
        })
    }

    pub(super) fn wake(&self) {
        // The write fails only if a wakeup is already pending.
        let _ = rustix::io::write(&self.waker, &1u64.to_ne_bytes());
    }

    /// Sends a small batch from the rank's thread, unless the link thread is already sending.
    pub(super) fn try_send(&self) -> Flow {
        self.outlet
            .try_lock()
            .map_or(Flow::Blocked, |mut outlet| self.send(&mut **outlet))
    }

    /// Calls [`Self::receive`] from the rank's thread, unless the link thread is already receiving.
    pub(super) fn try_receive(&self) -> bool {
        let Ok(mut input) = self.input.try_lock() else {
            return false;
        };
        let has_moved = self.receive(&mut input);
        let awaited = input.inlet.awaited();
        if input
            .watched
            .take_if(|watched| *watched != awaited)
            .is_some()
        {
            self.wake();
        }
        has_moved
    }

    /// Sends as much as possible without blocking, and leaves the rest to the link thread.
    pub(super) fn flush(&self) {
        loop {
            match self.try_send() {
                Flow::Moved => {}
                Flow::Idle => return,
                Flow::Blocked => return self.wake(),
            }
        }
    }

    pub(super) fn send(&self, outlet: &mut dyn Outlet) -> Flow {
        outlet.send(&self.outbox).unwrap_or_else(|_| {
            // The next read sees the closed connection and reports the loss.
            self.cut();
            Flow::Idle
        })
    }

    /// Delivers the next frame, or the loss of the peer, to the inbox. Returns whether more may
    /// follow.
    pub(super) fn receive(&self, input: &mut Input) -> bool {
        match input.state {
            InputState::Open => match input.inlet.receive() {
                Ok(None) => return false,
                Ok(Some(Frame {
                    body: Body::Alive, ..
                })) => {}
                Ok(Some(frame)) => self.report(Event::Frame {
                    from: self.peer,
                    frame,
                }),
                Err(ReadError::Closed(kind)) => self.lose(input, LossReason::Closed(kind)),
                Err(ReadError::Refused(refusal)) => self.lose(input, LossReason::Garbage(refusal)),
            },
            InputState::Ignored => {
                match (&*self.sockets[input.inlet.awaited()]).read(&mut [0; 4096]) {
                    Ok(1..) => {}
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                    Ok(0) | Err(_) => {
                        input.state = InputState::Over;
                        self.cut();
                    }
                }
            }
            InputState::Over => return false,
        }
        true
    }

    pub(super) fn lose(&self, input: &mut Input, reason: LossReason) {
        self.report(Event::Lost {
            rank: self.peer,
            reason,
        });
        input.state = InputState::Over;
        match reason {
            LossReason::Garbage(_) => input.state = InputState::Ignored,
            // The peer may still be alive, and would mistake a close without a goodbye for a crash.
            // Drop all other frames, so that no sender waits for space that will never free up.
            LossReason::Silent => {
                let goodbye = Body::Goodbye(Cause::Lost(self.peer));
                self.outbox.end_with(Frame::new(
                    &self.common.membership,
                    0,
                    Step::default(),
                    goodbye,
                ));
            }
            // The peer will not read any more frames. The thread closes the write side, which ends
            // the peer's wait for this rank.
            _ => self.outbox.clear(),
        }
        self.wake();
    }

    /// Closes the connection immediately.
    pub(super) fn cut(&self) {
        self.shut(Shutdown::Both);
        self.outbox.clear();
        self.wake();
    }

    pub(super) fn shut(&self, how: Shutdown) {
        for socket in &self.sockets {
            // This fails if the socket is already closed.
            let _ = socket.shutdown(how);
        }
    }

    fn report(&self, event: Event) {
        // The inbox is closed if the group is leaving. Keep reading to EOF anyway, so that a TCP
        // reset does not discard the group's own final frames.
        let _ = self
            .common
            .inbox
            .push(Membership::index(self.peer), event, WhenFull::Fail);
    }
}
