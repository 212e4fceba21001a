//! Frames as the bytes of a socket, with checksums.
//!
//! The sizes of the kernel's buffers are left to its autotuning, which reaches megabytes; an explicit size would be
//! capped at 208 KiB by Linux's defaults and switch autotuning off.

use std::io::{self, BufReader, ErrorKind, IoSlice, Read};
use std::sync::Arc;

use rustix::event::PollFlags;
use socket2::Socket;

use super::NO_SIGNAL;
use super::outbox::Outbox;
use super::wire::{Flow, Halves, Inlet, Outlet};
use crate::frame::{Frame, HEADER_BYTES, PART_BYTES, ReadError, Reading};
use crate::queue::WhenFull;
use crate::values::Pool;

/// One write takes at most this many frames (Linux takes 1024 slices, two per frame), and no more once it has a
/// piece's worth: the kernel copies what the checksum has brought into the cache.
const MAX_BATCH_FRAMES: usize = 64;

/// Headers and notes are read through a buffer of this size; larger payloads go past it.
const READ_BUFFER_BYTES: usize = 16 * 1024;

pub(super) fn halves(socket: &Arc<Socket>, alive: Frame, pool: Pool) -> Halves {
    let writer = Writer {
        socket: Arc::clone(socket),
        batch: Vec::new(),
        num_written: 0,
        alive,
    };
    let source = Source {
        socket: Arc::clone(socket),
        has_heard: false,
    };
    let reader = Reader {
        input: BufReader::with_capacity(READ_BUFFER_BYTES, source),
        reading: Reading::new(),
        pool,
    };
    (Box::new(writer), Box::new(reader))
}

#[derive(Debug)]
struct Writer {
    socket: Arc<Socket>,
    /// The frames that are being written, with their headers.
    batch: Vec<([u8; HEADER_BYTES], Frame)>,
    num_written: usize,
    alive: Frame,
}

impl Writer {
    fn next_batch(&mut self, outbox: &Outbox) {
        self.num_written = 0;
        let mut num_bytes = 0;
        while self.batch.len() < MAX_BATCH_FRAMES
            && num_bytes < PART_BYTES
            && let Some(frame) = outbox.pop()
        {
            num_bytes += frame.num_bytes();
            self.batch.push((frame.header(&frame.payload()), frame));
        }
    }

    /// Writes what the socket takes; whether that was all.
    fn write(&mut self) -> io::Result<bool> {
        let parts: Vec<_> = self
            .batch
            .iter()
            .map(|(header, frame)| (header, frame.payload()))
            .collect();
        let mut slices: Vec<_> = parts
            .iter()
            .flat_map(|(header, payload)| [IoSlice::new(*header), IoSlice::new(payload)])
            .collect();
        let mut rest = slices.as_mut_slice();
        IoSlice::advance_slices(&mut rest, self.num_written);
        let len = self.socket.send_vectored_with_flags(rest, NO_SIGNAL)?;
        self.num_written += len;
        IoSlice::advance_slices(&mut rest, len);
        Ok(rest.is_empty())
    }
}

impl Outlet for Writer {
    fn send(&mut self, outbox: &Outbox) -> io::Result<Flow> {
        if self.batch.is_empty() {
            self.next_batch(outbox);
        }
        if self.batch.is_empty() {
            return Ok(Flow::Idle);
        }
        match self.write() {
            Ok(false) => Ok(Flow::Moved),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                Ok(Flow::Blocked)
            }
            ended => {
                self.batch.clear();
                ended.map(|_| Flow::Moved)
            }
        }
    }

    fn say_alive(&mut self, outbox: &Outbox) {
        if outbox.is_empty() {
            // An outbox that is closed has said its last.
            let _ = outbox.push(self.alive.clone(), WhenFull::Fail);
        }
    }

    fn ask_for_room(&mut self) -> PollFlags {
        PollFlags::OUT
    }
}

#[derive(Debug)]
struct Reader {
    input: BufReader<Source>,
    reading: Reading,
    pool: Pool,
}

#[derive(Debug)]
struct Source {
    socket: Arc<Socket>,
    has_heard: bool,
}

impl Read for Source {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (&*self.socket)
            .read(into)
            .inspect(|_| self.has_heard = true)
    }
}

impl Inlet for Reader {
    fn receive(&mut self) -> Result<Option<Frame>, ReadError> {
        self.reading.go_on(&mut self.input, &self.pool)
    }

    fn has_heard(&mut self) -> bool {
        std::mem::take(&mut self.input.get_mut().has_heard)
    }
}
