//! Sends records to the worker and hears which of them are durable, beside training.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, thread};

use muster_proto::{frame, v1};

use crate::daemon_connection::{DaemonEndpoint, Side};
use crate::shared::{Shared, ToBulk};

/// Quick steps are told together, so often: each message wakes a worker, coordinators, and whoever watches, on processors
/// that ranks need.
const TOGETHER: Duration = Duration::from_millis(100);

/// Starts the two threads on the connection for records.
pub(crate) fn start(
    shared: &Arc<Shared>,
    records: Receiver<ToBulk>,
    bulk: TcpStream,
    daemon: DaemonEndpoint,
) -> io::Result<()> {
    let reading = bulk.try_clone()?;
    let of_reader = Arc::clone(shared);
    thread::Builder::new()
        .name("acks".to_owned())
        .spawn(move || hear(&of_reader, reading, &daemon))?;
    thread::Builder::new()
        .name("records".to_owned())
        .spawn(move || send(&records, bulk))?;
    Ok(())
}

fn send(records: &Receiver<ToBulk>, bulk: TcpStream) {
    let mut bulk = Some(bulk);
    // The first record goes at once: somebody waits to see that the job runs.
    let (mut waiting, mut due) = (Vec::new(), Instant::now());
    loop {
        let next = if waiting.is_empty() {
            records.recv().map_err(|_| RecvTimeoutError::Disconnected)
        } else {
            records.recv_timeout(due.saturating_duration_since(Instant::now()))
        };
        let is_over = matches!(next, Err(RecvTimeoutError::Disconnected));
        match next {
            Ok(ToBulk::Connection(stream)) => {
                bulk = Some(stream);
                // They come again, with all others that nobody has acknowledged.
                waiting.clear();
                continue;
            }
            Ok(ToBulk::Record(record)) => {
                let message = v1::FromRank {
                    message: Some(v1::from_rank::Message::Record(record)),
                };
                waiting.extend(frame::encode(&message));
                if Instant::now() < due {
                    continue;
                }
            }
            Ok(ToBulk::AtOnce) | Err(_) => {}
        }
        if !waiting.is_empty() {
            // A record that does not arrive is not acknowledged, and is sent again over the next connection.
            bulk = bulk.and_then(|mut stream| stream.write_all(&waiting).ok().map(|()| stream));
            waiting.clear();
            due = Instant::now() + TOGETHER;
        }
        if is_over {
            return;
        }
    }
}

/// Hears acknowledgements from one daemon of the worker after another.
fn hear(shared: &Shared, mut bulk: TcpStream, daemon: &DaemonEndpoint) {
    let mut connections = daemon.connections(Side::Bulk);
    loop {
        read_acks(shared, &mut bulk);
        let next = connections.next(&shared.key());
        let next = next.and_then(|stream| Some((stream.try_clone().ok()?, stream)));
        let Some((writing, reading)) = next else {
            shared.end_without_worker();
        };
        shared.record_to(writing);
        bulk = reading;
    }
}

/// Hears acknowledgements until the connection ends.
fn read_acks(shared: &Shared, bulk: &mut TcpStream) {
    loop {
        match frame::read::<v1::ToRank>(bulk) {
            Ok(Some(v1::ToRank {
                message: Some(ack @ v1::to_rank::Message::Ack(_)),
            })) => shared.tell(|control| control.take(ack)),
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%error, "the worker's connection for records failed");
                return;
            }
        }
    }
}
