//! Frames through shared memory ([`crate::slots`]).
//!
//! The socket is a bell: a packet on it alone says that its sender is alive, and that the slots are worth a look, and its end
//! that no slot will be filled any more. It is rung for a peer that wishes to be woken, and for one that leaves all
//! slots full.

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
        bell: Arc::clone(socket),
        writer,
        has_asked: false,
    };
    let receiver = Receiver {
        bell: Arc::clone(socket),
        reader,
        pool,
        has_heard: false,
        end: None,
    };
    (Box::new(sender), Box::new(receiver))
}

fn ring(bell: &Socket) {
    // A socket that is full rings already, and the end of one is found by its reader.
    let _ = bell.send_with_flags(&[0], NO_SIGNAL);
}

#[derive(Debug)]
struct Sender {
    bell: Arc<Socket>,
    writer: Writer,
    /// For room, since the last frame. Two ranks that both lack room would else wake each other for ever.
    has_asked: bool,
}

impl Outlet for Sender {
    fn send(&mut self, outbox: &Outbox) -> io::Result<Flow> {
        if outbox.is_empty() {
            return Ok(Flow::Idle);
        }
        if !self.writer.has_room() {
            // A peer that stands still frees no slot, and would take an end without a goodbye for a death.
            if let Some(goodbye) = outbox.goodbye() {
                self.writer.slots().leave_goodbye(&goodbye.bare_header());
            }
            return Ok(Flow::Blocked);
        }
        if let Some(frame) = outbox.pop() {
            self.writer.write(&frame.bare_header(), &frame.payload())?;
            self.has_asked = false;
        }
        if self.writer.slots().take_wish() {
            ring(&self.bell);
        }
        Ok(Flow::Moved)
    }

    fn say_alive(&mut self, _: &Outbox) {
        ring(&self.bell);
    }

    fn ask_for_room(&mut self) -> (usize, PollFlags) {
        if !std::mem::replace(&mut self.has_asked, true) {
            ring(&self.bell);
        }
        (0, PollFlags::IN)
    }
}

#[derive(Debug)]
struct Receiver {
    bell: Arc<Socket>,
    reader: Reader,
    pool: Pool,
    has_heard: bool,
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
        // A slot that is kept goes back without a ring. But of a sender without room some slots are unread, so that
        // this place is reached again.
        if self.reader.slots().take_wish() {
            ring(&self.bell);
        }
        Ok(Some(frame))
    }

    fn has_heard(&mut self) -> bool {
        std::mem::take(&mut self.has_heard)
    }

    fn listen(&mut self, to_be_woken: bool) -> bool {
        while self.end.is_none() {
            match (&*self.bell).read(&mut [0]).map_err(|error| error.kind()) {
                Ok(0) => self.end = Some(ErrorKind::UnexpectedEof),
                Ok(_) => self.has_heard = true,
                Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => break,
                Err(kind) => self.end = Some(kind),
            }
        }
        self.reader.slots().wish(to_be_woken);
        self.end.is_some()
    }
}
