//! Receives a job's archives from the process that packs them under the job's account. The daemon only
//! reads a pipe, and does not trust that process. All operations block.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read as _};

use muster_filestore::chunks::CHUNK_BYTES;
use muster_filestore::space::{Margin, Reservation};
use muster_filestore::{FileStore, Incoming, names};
use muster_proto::v1;
use tokio::sync::mpsc;
use v1::packer_message::Message;

use super::wire;

/// The number of archives that one reply may name.
const MAX_ARCHIVES: usize = 80;

/// The progress of the packing.
pub(super) enum Event {
    Progress,
    /// The size of all archives.
    Total(u64),
    /// An archive is in this worker's store, or else in the bucket.
    Archive(v1::FileRef),
    Reply(v1::StoreOutputsReply),
}

/// The receiving end of one process's pipe.
pub(super) struct Packer {
    pub(super) store: FileStore,
    /// The folder in that store, unless the archives go to a bucket.
    pub(super) folder: Option<String>,
    /// The start of their names.
    pub(super) prefix: String,
    /// The limit for their total size.
    pub(super) max_bytes: u64,
}

/// An archive that is arriving.
struct Arrival {
    file: Incoming,
    remaining_bytes: u64,
    _reservation: Reservation,
}

impl Packer {
    /// Reads the pipe until the reply, or until `events` is closed.
    pub(super) fn receive(mut self, pipe: File, events: &mpsc::Sender<Event>) -> io::Result<()> {
        let mut pipe = BufReader::with_capacity(CHUNK_BYTES, pipe);
        let mut arrival = None;
        let mut num_archives = 0;
        loop {
            let message = wire::read::<v1::PackerMessage>(&mut pipe).map_err(|error| {
                io::Error::other(format!("the process that packs them failed: {error}"))
            })?;
            let event = match message.message {
                None => Event::Progress,
                Some(Message::TotalBytes(bytes)) => Event::Total(bytes),
                Some(Message::Begin(bytes)) => {
                    arrival = Some(self.begin(bytes)?);
                    Event::Progress
                }
                Some(Message::Data(bytes)) => {
                    let arrival = arrival.as_mut().ok_or(ErrorKind::InvalidData)?;
                    let remaining = arrival.remaining_bytes.checked_sub(bytes);
                    arrival.remaining_bytes = remaining.ok_or_else(has_grown)?;
                    io::copy(&mut (&mut pipe).take(bytes), &mut arrival.file)?;
                    Event::Progress
                }
                Some(Message::End(file)) if num_archives < MAX_ARCHIVES => {
                    num_archives += 1;
                    Event::Archive(self.end(file, arrival.take())?)
                }
                Some(Message::End(_)) => return Err(ErrorKind::InvalidData.into()),
                Some(Message::Reply(reply)) => Event::Reply(reply),
            };
            let is_last = matches!(event, Event::Reply(_));
            if events.blocking_send(event).is_err() || is_last {
                return Ok(());
            }
        }
    }

    fn begin(&mut self, bytes: u64) -> io::Result<Arrival> {
        self.max_bytes = self.max_bytes.checked_sub(bytes).ok_or_else(has_grown)?;
        let folder = self.folder.as_ref().ok_or(ErrorKind::InvalidData)?;
        Ok(Arrival {
            _reservation: self.store.reserve(bytes, Margin::Transit)?,
            file: self.store.begin(&names::key(folder, &self.prefix))?,
            remaining_bytes: bytes,
        })
    }

    fn end(&self, file: v1::FileRef, arrival: Option<Arrival>) -> io::Result<v1::FileRef> {
        let hash = blake3::Hash::from_hex(&file.hash).map_err(io::Error::other)?;
        let name = format!("{}-{}.tar", self.prefix, &hash.to_hex()[..16]);
        if self.folder.is_some() {
            let arrival = arrival.ok_or(ErrorKind::InvalidData)?;
            arrival.file.finish_as(&name)?;
        }
        Ok(v1::FileRef {
            name,
            holders: Vec::new(),
            ..file
        })
    }
}

fn has_grown() -> io::Error {
    io::Error::other("they grew while they were being packed")
}
