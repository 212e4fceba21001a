//! Sends and receives checksummed frames over TCP streams, which may be encrypted.
//!
//! Vectors are sent in 256 KiB chunks called *pieces*. After each full piece, both ends switch to
//! the next stream. This keeps frames in order while the kernel has pieces in flight on all
//! streams.
//!
//! Socket buffer sizes are left to kernel autotuning, which reaches megabytes. An explicit size
//! would disable autotuning and be capped at 208 KiB by the Linux defaults.

use std::io::{self, BufReader, ErrorKind, IoSlice, Read};
use std::sync::Arc;

use rustix::event::PollFlags;
use socket2::Socket;

use super::outbox::Outbox;
use super::wire::{Halves, NO_SIGNAL, RecvHalf, SendHalf, SendStatus};
use crate::frame::{Frame, FrameDecoder, HEADER_BYTES, PART_BYTES, ReadError, RejectReason};
use crate::queue::WhenFull;
use crate::records::{Cipher, Opener, Sealer};
use crate::values::Pool;

/// The maximum number of frames per write (Linux accepts 1024 slices, and a frame uses two). A
/// batch also ends once it reaches the size of a piece, so that its data is still cached from
/// checksumming when the kernel copies it.
const MAX_BATCH_FRAMES: usize = 64;

/// The size of the read buffer for headers and small payloads. Larger payloads bypass it.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// The bytes that must arrive on another stream to excuse the active stream's silence. The heartbeats
/// of one failure detection timeout are fewer. They must not count, because a sender that has
/// written a piece to a dead stream sends its heartbeats on the next one.
const MIN_TRAFFIC_BYTES: u64 = 1024;

/// Creates the halves of a link. `ciphers` is empty, or has one cipher for each socket.
pub(super) fn new_halves(
    sockets: &[Arc<Socket>],
    ciphers: Vec<Cipher>,
    heartbeat: Frame,
    pool: Pool,
) -> Halves {
    let split = |cipher: Cipher| (cipher.sealer, cipher.opener);
    let (sealers, openers): (Vec<_>, Vec<_>) = ciphers.into_iter().map(split).unzip();
    let writer = Writer {
        sockets: sockets.to_vec(),
        active_stream: 0,
        batch: Vec::new(),
        sealers,
        records: Vec::new(),
        num_written: 0,
        heartbeat,
    };
    let sources = sockets.iter().cloned().map(|socket| Source {
        socket,
        has_received: false,
        num_unread: 0,
    });
    let inputs = sources
        .map(|source| BufReader::with_capacity(READ_BUFFER_BYTES, source))
        .collect();
    (
        Box::new(writer),
        Box::new(Reader {
            inputs,
            openers,
            active_stream: 0,
            decoder: FrameDecoder::new(),
            pool,
        }),
    )
}

/// Returns the index of the stream that carries the frame after `frame`.
fn next_stream(frame: &Frame, active_stream: usize, num_streams: usize) -> usize {
    (active_stream + usize::from(frame.num_bytes() >= PART_BYTES)) % num_streams
}

#[derive(Debug)]
struct Writer {
    sockets: Vec<Arc<Socket>>,
    active_stream: usize,
    /// The frames being written, with their headers. Only the last may be a full piece.
    batch: Vec<([u8; HEADER_BYTES], Frame)>,
    /// The sealer of each stream, if the link is encrypted.
    sealers: Vec<Sealer>,
    /// The encrypted batch.
    records: Vec<u8>,
    num_written: usize,
    heartbeat: Frame,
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
        if let Some(sealer) = self.sealers.get_mut(self.active_stream) {
            let payloads: Vec<_> = self
                .batch
                .iter()
                .map(|(_, frame)| frame.payload())
                .collect();
            let parts = self.batch.iter().zip(&payloads);
            let parts = parts.flat_map(|((header, _), payload)| [&header[..], &payload[..]]);
            self.records.clear();
            sealer.seal(parts, &mut self.records);
        }
    }

    /// Writes as much as the socket accepts. Returns whether the batch is complete.
    fn write(&mut self) -> io::Result<bool> {
        if !self.sealers.is_empty() {
            let rest = &self.records[self.num_written..];
            self.num_written +=
                self.sockets[self.active_stream].send_with_flags(rest, NO_SIGNAL)?;
            return Ok(self.num_written == self.records.len());
        }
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
        let len = self.sockets[self.active_stream].send_vectored_with_flags(rest, NO_SIGNAL)?;
        self.num_written += len;
        IoSlice::advance_slices(&mut rest, len);
        Ok(rest.is_empty())
    }
}

impl SendHalf for Writer {
    fn send(&mut self, outbox: &Outbox) -> io::Result<SendStatus> {
        if self.batch.is_empty() {
            self.next_batch(outbox);
        }
        if self.batch.is_empty() {
            return Ok(SendStatus::Idle);
        }
        match self.write() {
            Ok(false) => Ok(SendStatus::Progress),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                Ok(SendStatus::Blocked)
            }
            result => {
                if let Some((_, last)) = self.batch.drain(..).next_back() {
                    self.active_stream = next_stream(&last, self.active_stream, self.sockets.len());
                }
                result.map(|_| SendStatus::Progress)
            }
        }
    }

    fn send_heartbeat(&mut self, outbox: &Outbox) {
        if outbox.is_empty() {
            // A closed outbox needs no more heartbeats.
            let _ = outbox.push(self.heartbeat.clone(), WhenFull::Fail);
        }
    }

    fn request_space(&mut self) -> (usize, PollFlags) {
        (self.active_stream, PollFlags::OUT)
    }
}

#[derive(Debug)]
struct Reader {
    inputs: Vec<BufReader<Source>>,
    /// The opener of each stream, if the link is encrypted. It replaces the input's buffer.
    openers: Vec<Opener>,
    active_stream: usize,
    decoder: FrameDecoder,
    pool: Pool,
}

#[derive(Debug)]
struct Source {
    socket: Arc<Socket>,
    has_received: bool,
    /// The number of unread bytes in the kernel that have already counted as traffic.
    num_unread: u64,
}

impl Source {
    /// Returns whether more than heartbeats has arrived since this last returned `true`.
    fn has_grown(&mut self) -> bool {
        let num_unread = rustix::io::ioctl_fionread(&self.socket).unwrap_or(0);
        let has_grown = num_unread >= self.num_unread + MIN_TRAFFIC_BYTES;
        if has_grown {
            self.num_unread = num_unread;
        }
        has_grown
    }
}

impl Read for Source {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (&*self.socket).read(into).inspect(|_| {
            self.has_received = true;
            self.num_unread = 0;
        })
    }
}

/// The decrypted data of a stream.
struct Decrypted<'a>(&'a mut Opener, &'a mut Source);

impl Read for Decrypted<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(self.1, into)
    }
}

impl RecvHalf for Reader {
    fn receive(&mut self) -> Result<Option<Frame>, ReadError> {
        let input = &mut self.inputs[self.active_stream];
        let frame = match self.openers.get_mut(self.active_stream) {
            None => self.decoder.read_more(input, &self.pool)?,
            Some(opener) => {
                let mut decrypted = Decrypted(opener, input.get_mut());
                let frame = self.decoder.read_more(&mut decrypted, &self.pool);
                if opener.has_failed() {
                    return Err(ReadError::Refused(RejectReason::Authentication));
                }
                frame?
            }
        };
        Ok(frame.inspect(|frame| {
            self.active_stream = next_stream(frame, self.active_stream, self.inputs.len());
        }))
    }

    fn has_buffered(&self) -> bool {
        match self.openers.get(self.active_stream) {
            Some(opener) => opener.has_buffered(),
            None => !self.inputs[self.active_stream].buffer().is_empty(),
        }
    }

    fn active_socket(&self) -> usize {
        self.active_stream
    }

    fn has_received(&mut self) -> bool {
        let mut has_received = false;
        for (index, input) in self.inputs.iter_mut().enumerate() {
            let source = input.get_mut();
            // On a slow link, the other streams may use all the bandwidth for a while, so count
            // their traffic too.
            has_received |= std::mem::take(&mut source.has_received)
                || index != self.active_stream && source.has_grown();
        }
        has_received
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::{Generation, History, RankId, Step};
    use socket2::{Domain, Type};

    use super::*;
    use crate::frame::Body;

    #[test]
    fn data_on_an_inactive_stream_counts_as_activity_once_and_heartbeats_do_not() {
        let pair =
            |_| Socket::pair(Domain::UNIX, Type::STREAM.nonblocking(), None).expect("sockets");
        let (local, remote): (Vec<_>, Vec<_>) = (0..2)
            .map(pair)
            .map(|(local, remote)| (Arc::new(local), remote))
            .unzip();
        let heartbeat = Frame {
            history: History(0),
            generation: Generation(0),
            from: RankId(0),
            sequence: 0,
            step: Step(0),
            body: Body::Heartbeat,
        };
        let (_, mut recv_half) = new_halves(&local, Vec::new(), heartbeat, Pool::default());
        let send = |num_bytes| {
            let bytes = vec![0; num_bytes];
            remote[1].send(&bytes).expect("the queue has space");
        };
        for _ in 0..2 {
            // These are the heartbeats of two failure detection timeouts.
            for _ in 0..8 {
                send(HEADER_BYTES);
                assert!(!recv_half.has_received());
            }
            // This is the payload of one Ethernet frame.
            send(1448);
            assert!(matches!(recv_half.receive(), Ok(None)));
            assert!(recv_half.has_received());
        }
    }
}
