//! The blocking exchange of one `StoreRequest` and its reply, shared by ranks and other workers.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Write};

use muster_filestore::chunks::CHUNK_BYTES;
use muster_proto::{frame, v1};
use muster_storage::is_out_of_space;

/// Reads a message that must be there.
pub(super) fn read<M: prost::Message + Default>(stream: &mut impl Read) -> io::Result<M> {
    frame::read(stream)?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
}

/// Writes a message, followed by the content of `file` if there is one.
pub(super) fn write(
    stream: &mut impl Write,
    message: &impl prost::Message,
    file: Option<File>,
) -> io::Result<()> {
    stream.write_all(&frame::encode(message))?;
    if let Some(file) = file {
        io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, file), stream)?;
    }
    stream.flush()
}

/// Returns the reply that reports an error.
pub(super) fn failure(error: &io::Error) -> v1::StoreReply {
    v1::StoreReply {
        error: error.to_string(),
        is_out_of_space: is_out_of_space(error),
        ..v1::StoreReply::default()
    }
}

/// Runs `receive` on the next `bytes` bytes of a stream, and then skips those that it has not read.
/// The sender reads the reply only after it has sent them all.
pub(super) fn receive_all<R: Read>(
    stream: &mut R,
    bytes: u64,
    receive: impl FnOnce(&mut io::Take<&mut R>) -> io::Result<()>,
) -> io::Result<()> {
    let mut content = stream.take(bytes);
    let received = receive(&mut content);
    io::copy(&mut content, &mut io::sink())?;
    received
}
