//! Files as streams of gRPC messages, in bounded memory. The last chunk is marked, so a broken
//! stream is never taken for a short file.

use std::io::{self, ErrorKind, Write};

use muster_proto::v1::FileChunk;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Status};

/// The maximum size of a chunk's data.
pub const CHUNK_BYTES: usize = 1 << 20;

/// The number of chunks that a reader may be ahead of its writer.
pub const QUEUED_CHUNKS: usize = 4;

/// Streams `header`, if there is one, and then the content of `source`.
pub fn send(
    header: Option<FileChunk>,
    mut source: impl AsyncRead + Send + Unpin + 'static,
) -> ReceiverStream<FileChunk> {
    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
    if let Some(header) = header {
        // The channel is empty.
        let _ = sender.try_send(header);
    }
    tokio::spawn(async move {
        loop {
            let mut chunk = FileChunk::default();
            chunk.data.reserve(CHUNK_BYTES);
            let mut limited = (&mut source).take(CHUNK_BYTES as u64);
            match limited.read_to_end(&mut chunk.data).await {
                Ok(bytes) => chunk.is_last = bytes < CHUNK_BYTES,
                Err(error) => chunk.error = error.to_string(),
            }
            let is_end = chunk.is_last || !chunk.error.is_empty();
            if sender.send(chunk).await.is_err() || is_end {
                return;
            }
        }
    });
    ReceiverStream::new(receiver)
}

/// Writes a streamed file of at most `max_bytes` to `destination`, and returns `destination`.
///
/// # Errors
/// Returns the stream's status if it breaks, and `ResourceExhausted` if the disk is full.
pub async fn receive<W: Write + Send + 'static>(
    mut chunks: impl Stream<Item = Result<FileChunk, Status>> + Unpin,
    mut destination: W,
    mut max_bytes: u64,
) -> Result<W, Status> {
    while let Some(chunk) = chunks.next().await.transpose()? {
        if !chunk.error.is_empty() {
            return Err(Status::aborted(chunk.error));
        }
        let remaining = max_bytes.checked_sub(chunk.data.len() as u64);
        let too_long = || Status::invalid_argument("the file grew while it was being sent");
        max_bytes = remaining.ok_or_else(too_long)?;
        let write = move || destination.write_all(&chunk.data).map(|()| destination);
        let written = tokio::task::spawn_blocking(write).await;
        let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
        destination = written.map_err(|error| to_status(&error))?;
        if chunk.is_last {
            return Ok(destination);
        }
    }
    Err(Status::unavailable("the transfer was interrupted"))
}

/// Converts an error of a file store into a status that callers do not retry.
#[must_use]
pub fn to_status(error: &io::Error) -> Status {
    let code = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Code::ResourceExhausted,
        ErrorKind::InvalidInput | ErrorKind::InvalidData => Code::InvalidArgument,
        _ => Code::Aborted,
    };
    Status::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_complete_stream_within_the_limit_is_received() {
        for len in [0, 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
            let content: Vec<u8> = (0..len).map(|index| (index % 251) as u8).collect();
            let chunks = || send(None, io::Cursor::new(content.clone())).map(Ok);
            let received = receive(chunks(), Vec::new(), len as u64).await.unwrap();
            assert!(received == content, "{len} bytes");
            let cut = receive(chunks().take(len / CHUNK_BYTES), Vec::new(), u64::MAX).await;
            assert_eq!(cut.unwrap_err().code(), Code::Unavailable);
            let limited = receive(chunks(), Vec::new(), 0).await;
            assert_eq!(limited.is_err(), len > 0);
        }
    }
}
