//! Sends and receives frames through shared memory ([`crate::slots`]).
//!
//! The socket serves only as a doorbell. A packet means that the sender is alive and that the slots
//! should be checked; EOF means that no more slots will be filled. A rank rings the doorbell if the
//! peer requested a wakeup, or if all slots are full because the peer has not read them.

use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

use rustix::event::PollFlags;
use socket2::Socket;

use super::outbox::Outbox;
use super::wire::{Flow, Halves, Inlet, NO_SIGNAL, Outlet};
use crate::frame::{Frame, ReadError};
use crate::slots::{Reader, Slots, Writer};
use crate::values::Pool;

pub(super) fn halves(socket: &Arc<Socket>, slots: Slots, pool: Pool) -> Halves {
    let (writer, reader) = slots.split();
    let sender = Sender {
        doorbell: Arc::clone(socket),
        writer,
        has_asked: false,
    };
    let receiver = Receiver {
        doorbell: Arc::clone(socket),
        reader,
        pool,
        has_received: false,
        end: None,
    };
    (Box::new(sender), Box::new(receiver))
}

fn ring(doorbell: &Socket) {
    // A full socket already signals the peer, and the reader detects a closed one.
    let _ = doorbell.send_with_flags(&[0], NO_SIGNAL);
}

#[derive(Debug)]
struct Sender {
    doorbell: Arc<Socket>,
    writer: Writer,
    /// Whether space was requested since the last frame. Without this flag, two ranks that are both
    /// out of space would wake each other forever.
    has_asked: bool,
}

impl Outlet for Sender {
    fn send(&mut self, outbox: &Outbox) -> io::Result<Flow> {
        if outbox.is_empty() {
            return Ok(Flow::Idle);
        }
        if !self.writer.has_space() {
            // A stalled peer frees no slot, and would mistake a close without a goodbye for a
            // crash.
            if let Some(goodbye) = outbox.goodbye() {
                self.writer.slots().leave_goodbye(&goodbye.bare_header());
            }
            return Ok(Flow::Blocked);
        }
        if let Some(frame) = outbox.pop() {
            self.writer.write(&frame.bare_header(), &frame.payload())?;
            self.has_asked = false;
        }
        if self.writer.slots().take_wakeup_request() {
            ring(&self.doorbell);
        }
        Ok(Flow::Moved)
    }

    fn send_heartbeat(&mut self, _: &Outbox) {
        ring(&self.doorbell);
    }

    fn request_space(&mut self) -> (usize, PollFlags) {
        if !std::mem::replace(&mut self.has_asked, true) {
            ring(&self.doorbell);
        }
        (0, PollFlags::IN)
    }
}

#[derive(Debug)]
struct Receiver {
    doorbell: Arc<Socket>,
    reader: Reader,
    pool: Pool,
    has_received: bool,
    end: Option<ErrorKind>,
}

impl Inlet for Receiver {
    fn receive(&mut self) -> Result<Option<Frame>, ReadError> {
        let Some(slot) = self.reader.read() else {
            let Some(kind) = self.end else {
                return Ok(None);
            };
            let goodbye = self
                .reader
                .slots()
                .take_goodbye()
                .ok_or(ReadError::Closed(kind))?;
            return Frame::of_bare_header(&goodbye)
                .map(Some)
                .map_err(ReadError::Refused);
        };
        let frame = Frame::of_slot(slot, &self.pool).map_err(ReadError::Refused)?;
        // A retained slot is later released without ringing the doorbell. However, a sender that is
        // out of space always has unread slots, so this code runs again.
        if self.reader.slots().take_wakeup_request() {
            ring(&self.doorbell);
        }
        Ok(Some(frame))
    }

    fn has_received(&mut self) -> bool {
        std::mem::take(&mut self.has_received)
    }

    fn listen(&mut self, wants_wakeup: bool) -> bool {
        while self.end.is_none() {
            match (&*self.doorbell)
                .read(&mut [0])
                .map_err(|error| error.kind())
            {
                Ok(0) => self.end = Some(ErrorKind::UnexpectedEof),
                Ok(_) => self.has_received = true,
                Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => break,
                Err(kind) => self.end = Some(kind),
            }
        }
        self.reader.slots().request_wakeup(wants_wakeup);
        self.end.is_some()
    }
}
