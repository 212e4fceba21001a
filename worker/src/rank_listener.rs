//! The rank listener: a loopback port that this worker's processes connect to. Each process
//! authenticates with its token and then exchanges messages with the worker.

use std::io;
use std::time::Duration;

use muster_proto::{frame, v1};
use muster_worker_core::agent::process_key;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::task;
use crate::task_event::{EventSender, TaskEvent};

/// The timeout for a connection to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay after a failed accept, which avoids a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Passes on the connections for the file store, which authenticates them itself.
pub(crate) type FileRequestSender = mpsc::UnboundedSender<(v1::RankHello, TcpStream)>;

/// Accepts connections until `cancel` is cancelled.
pub(crate) async fn accept(
    listener: TcpListener,
    events: EventSender,
    file_requests: FileRequestSender,
    cancel: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            () = cancel.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let events = events.clone();
                let cancel = cancel.clone();
                let file_requests = file_requests.clone();
                task::spawn(async move {
                    tokio::select! {
                        () = cancel.cancelled() => {}
                        () = serve(stream, events, file_requests) => {}
                    }
                });
            }
            Err(error) => {
                // Usually too many open files, and there is no notification when one is closed.
                tracing::warn!("cannot accept a connection from a rank: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, events: EventSender, file_requests: FileRequestSender) {
    let reject = |reason: String| {
        tracing::warn!("rejected a connection to the rank listener: {reason}");
        let _ = events.send(TaskEvent::ConnectionRejected);
    };
    let _ = stream.set_nodelay(true);
    let (mut reader, writer) = stream.into_split();
    let hello = match tokio::time::timeout(HELLO_TIMEOUT, read(&mut reader)).await {
        Ok(Ok(Some(v1::FromRank {
            message: Some(v1::from_rank::Message::Hello(hello)),
        }))) => hello,
        Ok(Ok(_)) => return reject("its first message was not a hello".to_owned()),
        Ok(Err(error)) => return reject(error.to_string()),
        Err(_) => {
            return reject(format!(
                "it sent no hello within {} s",
                HELLO_TIMEOUT.as_secs()
            ));
        }
    };
    if hello.is_for_files {
        if let Ok(stream) = reader.reunite(writer) {
            // Sending fails only if the worker is exiting.
            let _ = file_requests.send((hello, stream));
        }
        return;
    }
    let (Some(key), is_bulk) = (hello.key.clone(), hello.bulk) else {
        return reject("its hello does not identify a rank".to_owned());
    };
    let (sender, messages) = mpsc::unbounded_channel();
    let (admitted, admission) = oneshot::channel();
    let rank_hello = TaskEvent::RankHello {
        key: key.clone(),
        token: hello.token,
        is_bulk,
        is_new: hello.is_new,
        sender,
        admitted,
    };
    if events.send(rank_hello).is_err() || !admission.await.unwrap_or(false) {
        return reject(format!(
            "no process {} of job {} with this token was started here",
            key.process, key.job
        ));
    }
    task::spawn(write(writer, messages));
    // The other fields of the key change when the job's ranks change, so compare only the job and
    // process number.
    let is_own_key = |other: Option<&v1::RankKey>| {
        other.is_some_and(|other| process_key(other) == process_key(&key))
    };
    loop {
        let message = match read(&mut reader).await {
            Ok(Some(message)) => message.message,
            Ok(None) => return,
            Err(error) => {
                return reject(format!(
                    "process {} of job {:?}: {error}",
                    key.process, key.job
                ));
            }
        };
        let event = match message {
            Some(v1::from_rank::Message::Report(report)) if is_own_key(report.key.as_ref()) => {
                TaskEvent::FromRank(report)
            }
            Some(v1::from_rank::Message::Record(record)) if is_own_key(record.key.as_ref()) => {
                TaskEvent::Record(record)
            }
            _ => {
                let _ = events.send(TaskEvent::ConnectionRejected);
                continue;
            }
        };
        if events.send(event).is_err() {
            return;
        }
    }
}

/// Writes messages to the connection, and closes it once all senders are dropped.
async fn write(
    mut writer: OwnedWriteHalf,
    mut messages: mpsc::UnboundedReceiver<v1::to_rank::Message>,
) {
    while let Some(message) = messages.recv().await {
        let bytes = frame::encode(&v1::ToRank {
            message: Some(message),
        });
        if writer.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn read(stream: &mut OwnedReadHalf) -> io::Result<Option<v1::FromRank>> {
    let mut prefix = [0; 4];
    if stream.read(&mut prefix[..1]).await? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut prefix[1..]).await?;
    let len = frame::check_len(prefix)?;
    // Allocate as bytes arrive instead of trusting the declared length.
    let mut bytes = Vec::new();
    let read = stream.take(len as u64).read_to_end(&mut bytes).await?;
    if read < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    v1::FromRank::decode(&bytes[..])
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
