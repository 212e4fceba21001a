//! Sends and receives frames through shared memory ([`crate::slots`]).
//!
//! Each frame is written to a *slot*, a shared buffer. The socket serves only as a doorbell. A
//! packet means that the sender is alive and that the slots should be checked; EOF means that no
//! more slots will be filled. A rank rings the doorbell if the peer requested a wakeup, or if all
//! slots are full because the peer has not read them.

use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

use rustix::event::PollFlags;
use socket2::Socket;

use super::outbox::Outbox;
use super::wire::{Halves, NO_SIGNAL, RecvHalf, SendHalf, SendStatus};
use crate::frame::{Frame, ReadError};
use crate::slots::{Reader, Slots, Writer};
use crate::values::Pool;

pub(super) fn new_halves(socket: &Arc<Socket>, slots: Slots, pool: Pool) -> Halves {
    let (writer, reader) = slots.split();
    let sender = Sender {
        doorbell: Arc::clone(socket),
        writer,
        has_requested_space: false,
    };
    let receiver = Receiver {
        doorbell: Arc::clone(socket),
        reader,
        pool,
        has_received: false,
        close_reason: None,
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
    has_requested_space: bool,
}

impl SendHalf for Sender {
    fn send(&mut self, outbox: &Outbox) -> io::Result<SendStatus> {
        if outbox.is_empty() {
            return Ok(SendStatus::Idle);
        }
        if !self.writer.has_space() {
            // A stalled peer frees no slot, so put the goodbye (disconnect notice) in its reserved
            // space. Without it, the peer would mistake the close for a crash.
            if let Some(goodbye) = outbox.goodbye() {
                self.writer
                    .slots()
                    .store_goodbye(&goodbye.unchecksummed_header());
            }
            return Ok(SendStatus::Blocked);
        }
        if let Some(frame) = outbox.pop() {
            self.writer
                .write(&frame.unchecksummed_header(), &frame.payload())?;
            self.has_requested_space = false;
        }
        if self.writer.slots().take_wakeup_request() {
            ring(&self.doorbell);
        }
        Ok(SendStatus::Progress)
    }

    fn send_heartbeat(&mut self, _: &Outbox) {
        ring(&self.doorbell);
    }

    fn request_space(&mut self) -> (usize, PollFlags) {
        if !std::mem::replace(&mut self.has_requested_space, true) {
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
    close_reason: Option<ErrorKind>,
}

impl RecvHalf for Receiver {
    fn receive(&mut self) -> Result<Option<Frame>, ReadError> {
        let Some(slot) = self.reader.read() else {
            let Some(kind) = self.close_reason else {
                return Ok(None);
            };
            let goodbye = self
                .reader
                .slots()
                .take_goodbye()
                .ok_or(ReadError::Closed(kind))?;
            return Frame::from_unchecksummed_header(&goodbye)
                .map(Some)
                .map_err(ReadError::Refused);
        };
        let frame = Frame::from_slot(slot, &self.pool).map_err(ReadError::Refused)?;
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

    fn drain_doorbell(&mut self, wants_wakeup: bool) -> bool {
        while self.close_reason.is_none() {
            match (&*self.doorbell)
                .read(&mut [0])
                .map_err(|error| error.kind())
            {
                Ok(0) => self.close_reason = Some(ErrorKind::UnexpectedEof),
                Ok(_) => self.has_received = true,
                Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => break,
                Err(kind) => self.close_reason = Some(kind),
            }
        }
        self.reader.slots().request_wakeup(wants_wakeup);
        self.close_reason.is_some()
    }
}
