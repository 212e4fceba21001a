//! The connection with one peer, as the rank and the link's thread both use it.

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

/// The sockets between two ranks, which do not wait, and the memory that the two share, if they do.
#[derive(Debug)]
pub(crate) struct Connection {
    /// One at least; one alone beside shared memory.
    pub(crate) sockets: Vec<Socket>,
    pub(crate) slots: Option<Slots>,
    /// No further socket is to come.
    pub(crate) is_whole: bool,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: RankId,
    pub(super) common: Arc<Common>,
    pub(super) sockets: Vec<Arc<Socket>>,
    pub(super) outbox: Outbox,
    pub(super) outlet: Mutex<Box<dyn Outlet>>,
    /// Whoever reads a frame puts it into the inbox under this lock, which keeps their order.
    pub(super) input: Mutex<Input>,
    /// Wakes the thread.
    pub(super) alarm: OwnedFd,
    /// The thread may not notice a frame, so that a rank which goes to sleep must wake it.
    pub(super) is_resting: AtomicBool,
    /// The thread moves large frames beside the rank, on a processor of its own.
    pub(super) works_beside: bool,
}

#[derive(Debug)]
pub(super) struct Input {
    pub(super) inlet: Box<dyn Inlet>,
    pub(super) state: InputState,
    /// The socket that the thread waits for. A rank that turns to another one must wake it.
    pub(super) watched: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    Open,
    /// Garbage has come. The connection stays for this rank's goodbye: an end without one would look like a death.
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
        let works_beside = connection.slots.is_none() && common.host.has_spare_processors();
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
        let alarm = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        Ok(Self {
            alarm: alarm.map_err(|error| Error::system("make an eventfd")(error.into()))?,
            common: Arc::clone(common),
            outbox: Outbox::default(),
            outlet: Mutex::new(outlet),
            input: Mutex::new(Input {
                inlet,
                state: InputState::Open,
                watched: None,
            }),
            is_resting: AtomicBool::new(true),
            peer,
            sockets,
            works_beside,
        })
    }

    pub(super) fn wake(&self) {
        // It fails only when it rings already.
        let _ = rustix::io::write(&self.alarm, &1u64.to_ne_bytes());
    }

    /// For the rank: sends a little, unless the thread is doing so.
    pub(super) fn try_send(&self) -> Flow {
        self.outlet
            .try_lock()
            .map_or(Flow::Blocked, |mut outlet| self.send(&mut **outlet))
    }

    /// For the rank: as [`Self::receive`], unless the thread is doing so.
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

    /// For the rank: sends what there is room for, and leaves the rest to the thread.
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
            // Whoever reads next sees the end, and reports it.
            self.cut();
            Flow::Idle
        })
    }

    /// Puts the next frame into the inbox, or the loss of the peer; whether there may be more.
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
            // Should the peer be alive after all, an end without a goodbye would look like this rank's death. All
            // other frames are dropped, so that no sender waits for room that will not come.
            LossReason::Silent => {
                let goodbye = Body::Goodbye(Cause::Lost(self.peer));
                self.outbox.end_with(Frame::new(
                    &self.common.membership,
                    0,
                    Step::default(),
                    goodbye,
                ));
            }
            // The peer uses no frame any more. The thread closes this half, which ends the peer's wait for this rank.
            _ => self.outbox.clear(),
        }
        self.wake();
    }

    /// Ends the connection at once.
    pub(super) fn cut(&self) {
        self.shut(Shutdown::Both);
        self.outbox.clear();
        self.wake();
    }

    pub(super) fn shut(&self, how: Shutdown) {
        for socket in &self.sockets {
            // It fails for one that has ended already.
            let _ = socket.shutdown(how);
        }
    }

    fn report(&self, event: Event) {
        // A closed inbox belongs to a group that leaves. The connection is read to its end all the same, so that the
        // group's own last frames are not lost in a reset.
        let _ = self
            .common
            .inbox
            .push(Membership::index(self.peer), event, WhenFull::Fail);
    }
}
