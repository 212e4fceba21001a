//! The connection to one peer, shared by the rank and a link thread.

use std::io::{ErrorKind, Read};
use std::net::Shutdown;
use std::sync::{Arc, Mutex};

use muster_cluster::{RankId, Step};
use socket2::Socket;

use super::context::LinkContext;
use super::outbox::Outbox;
use super::waker::Waker;
use super::wire::{RecvHalf, SendHalf, SendStatus};
use super::{shared, stream};
use crate::error::{Error, LossReason};
use crate::frame::{Body, Cause, Frame, ReadError};
use crate::group::Event;
use crate::membership::Membership;
use crate::queue::WhenFull;
use crate::records::Cipher;
use crate::slots::Slots;

/// The non-blocking sockets between two ranks, and their shared memory if they have any.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    /// At least one socket, and exactly one if shared memory is used.
    pub(crate) sockets: Vec<Socket>,
    /// The cipher of each socket. Empty unless the connection is encrypted.
    pub(crate) ciphers: Vec<Cipher>,
    pub(crate) slots: Option<Slots>,
    /// Whether all of the connection's sockets are established.
    pub(crate) is_complete: bool,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: RankId,
    pub(super) context: Arc<LinkContext>,
    pub(super) sockets: Vec<Arc<Socket>>,
    pub(super) outbox: Outbox,
    pub(super) send_half: Mutex<Box<dyn SendHalf>>,
    /// The receive state. Frames are read and pushed to the inbox under this lock to keep them in
    /// order.
    pub(super) input: Mutex<Input>,
    waker: Arc<Waker>,
    /// Whether the link uses shared memory.
    pub(super) is_shared: bool,
    /// Whether the thread has a spare core on which to move large frames concurrently with the
    /// rank.
    pub(super) has_dedicated_core: bool,
}

#[derive(Debug)]
pub(super) struct Input {
    pub(super) recv_half: Box<dyn RecvHalf>,
    pub(super) state: InputState,
    /// The socket that the link thread is waiting on. If the rank switches to another socket, it
    /// must wake the thread.
    pub(super) watched_socket: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    Open,
    /// The peer sent a malformed frame, so its input is discarded. The connection stays open until
    /// this rank has sent its goodbye (disconnect notice). Closing it earlier would look like a
    /// crash.
    Discarding,
    Closed,
}

impl Link {
    pub(super) fn new(
        peer: RankId,
        connection: Connection,
        context: &Arc<LinkContext>,
        waker: Arc<Waker>,
    ) -> Result<Self, Error> {
        let sockets: Vec<_> = connection.sockets.into_iter().map(Arc::new).collect();
        let is_shared = connection.slots.is_some();
        let has_dedicated_core = !is_shared && context.host.has_spare_cpus();
        let (send_half, recv_half) = if let Some(slots) = connection.slots {
            shared::new_halves(&sockets[0], slots, context.pool.clone())
        } else {
            for socket in &sockets {
                socket
                    .set_tcp_nodelay(true)
                    .map_err(Error::system("set TCP_NODELAY"))?;
            }
            let heartbeat = Frame::new(&context.membership, 0, Step::default(), Body::Heartbeat);
            stream::new_halves(
                &sockets,
                connection.ciphers,
                heartbeat,
                context.pool.clone(),
            )
        };
        Ok(Self {
            context: Arc::clone(context),
            outbox: Outbox::default(),
            send_half: Mutex::new(send_half),
            input: Mutex::new(Input {
                recv_half,
                state: InputState::Open,
                watched_socket: None,
            }),
            waker,
            peer,
            sockets,
            is_shared,
            has_dedicated_core,
        })
    }

    pub(super) fn wake(&self) {
        self.waker.wake();
    }

    /// Sends a small batch from the rank's thread, unless the link thread is already sending.
    pub(super) fn try_send(&self) -> SendStatus {
        self.send_half
            .try_lock()
            .map_or(SendStatus::Blocked, |mut send_half| {
                self.send(&mut **send_half)
            })
    }

    /// Calls [`Self::receive`] from the rank's thread, unless the link thread is already receiving.
    pub(super) fn try_receive(&self) -> bool {
        let Ok(mut input) = self.input.try_lock() else {
            return false;
        };
        let made_progress = self.receive(&mut input);
        let active_socket = input.recv_half.active_socket();
        if input
            .watched_socket
            .take_if(|watched_socket| *watched_socket != active_socket)
            .is_some()
        {
            self.wake();
        }
        made_progress
    }

    /// Sends as much as possible without blocking, and leaves the rest to the link thread.
    pub(super) fn flush(&self) {
        loop {
            match self.try_send() {
                SendStatus::Progress => {}
                SendStatus::Idle => return,
                SendStatus::Blocked => return self.wake(),
            }
        }
    }

    pub(super) fn send(&self, send_half: &mut dyn SendHalf) -> SendStatus {
        send_half.send(&self.outbox).unwrap_or_else(|_| {
            // The next read sees the closed connection and reports the loss.
            self.abort();
            SendStatus::Idle
        })
    }

    /// Delivers the next frame, or the loss of the peer, to the inbox, along with any small frames
    /// that were read with it. Returns whether more may follow.
    pub(super) fn receive(&self, input: &mut Input) -> bool {
        let made_progress = self.receive_one(input);
        while made_progress
            && input.state == InputState::Open
            && input.recv_half.has_buffered()
            && self.receive_one(input)
        {}
        made_progress
    }

    fn receive_one(&self, input: &mut Input) -> bool {
        match input.state {
            InputState::Open => match input.recv_half.receive() {
                Ok(None) => return false,
                Ok(Some(Frame {
                    body: Body::Heartbeat,
                    ..
                })) => {}
                Ok(Some(frame)) => self.report(Event::Frame {
                    from: self.peer,
                    frame,
                }),
                Err(ReadError::Closed(kind)) => self.report_loss(input, LossReason::Closed(kind)),
                Err(ReadError::Refused(reject_reason)) => {
                    self.report_loss(input, LossReason::Malformed(reject_reason));
                }
            },
            InputState::Discarding => {
                match (&*self.sockets[input.recv_half.active_socket()]).read(&mut [0; 4096]) {
                    Ok(1..) => {}
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                    Ok(0) | Err(_) => {
                        input.state = InputState::Closed;
                        self.abort();
                    }
                }
            }
            InputState::Closed => return false,
        }
        true
    }

    pub(super) fn report_loss(&self, input: &mut Input, reason: LossReason) {
        self.report(Event::Lost {
            rank: self.peer,
            reason,
        });
        input.state = InputState::Closed;
        match reason {
            LossReason::Malformed(_) => input.state = InputState::Discarding,
            // The peer may still be alive, and would mistake a close without a goodbye for a crash.
            // Drop all other frames, so that no sender waits for space that will never free up.
            LossReason::Silent => {
                let goodbye = Body::Goodbye(Cause::Lost(self.peer));
                self.outbox.close_with(Frame::new(
                    &self.context.membership,
                    0,
                    Step::default(),
                    goodbye,
                ));
            }
            // The peer will not read any more frames. The link thread closes the write side, so
            // that the peer stops waiting for this rank.
            _ => self.outbox.clear(),
        }
        self.wake();
    }

    /// Closes the connection immediately.
    pub(super) fn abort(&self) {
        self.shutdown(Shutdown::Both);
        self.outbox.clear();
        self.wake();
    }

    pub(super) fn shutdown(&self, how: Shutdown) {
        for socket in &self.sockets {
            // This fails if the socket is already closed.
            let _ = socket.shutdown(how);
        }
    }

    fn report(&self, event: Event) {
        // The inbox is closed if the group is leaving. Keep reading to EOF anyway, so that a TCP
        // reset does not discard the group's own final frames.
        let _ = self
            .context
            .inbox
            .push(Membership::index(self.peer), event, WhenFull::Fail);
        self.context.rank_waker.wake_if_needed();
    }
}
