//! Background threads that send step records (the metrics of steps and evaluations) to the worker
//! and receive their acknowledgements.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, thread};

use muster_proto::{frame, v1};
use muster_trainer::log_warning;

use crate::daemon_connection::{Channel, DaemonEndpoint};
use crate::shared::{RecordMessage, Shared};

/// The interval at which the records of fast steps are batched. Each message wakes a worker, the
/// coordinators and any watching clients, which takes CPU time away from the ranks.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Every rank receives the acknowledgement, so a large world has a longer interval.
const BATCH_INTERVAL_PER_RANK: Duration = Duration::from_millis(4);
const MAX_BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the sender and receiver threads for the records connection.
pub(crate) fn start(
    shared: &Arc<Shared>,
    records: Receiver<RecordMessage>,
    bulk: TcpStream,
    daemon: DaemonEndpoint,
) -> io::Result<()> {
    let reader = bulk.try_clone()?;
    let reader_shared = Arc::clone(shared);
    thread::Builder::new()
        .name("acks".to_owned())
        .spawn(move || receive_acks(&reader_shared, reader, &daemon))?;
    thread::Builder::new()
        .name("records".to_owned())
        .spawn(move || send(&records, bulk))?;
    Ok(())
}

fn send(records: &Receiver<RecordMessage>, bulk: TcpStream) {
    let mut bulk = Some(bulk);
    // The first record is sent immediately, because the user is waiting to see the job run.
    let mut buffer = Vec::new();
    let mut flush_at = Instant::now();
    let mut interval = BATCH_INTERVAL;
    loop {
        let next = if buffer.is_empty() {
            records.recv().map_err(|_| RecvTimeoutError::Disconnected)
        } else {
            records.recv_timeout(flush_at.saturating_duration_since(Instant::now()))
        };
        let is_disconnected = matches!(next, Err(RecvTimeoutError::Disconnected));
        match next {
            Ok(RecordMessage::Connection(stream)) => {
                bulk = Some(stream);
                // The buffered records are resent along with all other unacknowledged records.
                buffer.clear();
                continue;
            }
            Ok(RecordMessage::Record(record)) => {
                if let Some(v1::step_record::Record::Applied(step)) = &record.record {
                    interval = BATCH_INTERVAL_PER_RANK * step.rank_timings.len() as u32;
                }
                let message = v1::FromRank {
                    message: Some(v1::from_rank::Message::Record(record)),
                };
                buffer.extend(frame::encode(&message));
                if Instant::now() < flush_at {
                    continue;
                }
            }
            Ok(RecordMessage::Flush) | Err(_) => {}
        }
        if !buffer.is_empty() {
            // A lost record is never acknowledged, so it is resent over the next connection.
            bulk = bulk.and_then(|mut stream| stream.write_all(&buffer).ok().map(|()| stream));
            buffer.clear();
            flush_at = Instant::now() + interval.clamp(BATCH_INTERVAL, MAX_BATCH_INTERVAL);
        }
        if is_disconnected {
            return;
        }
    }
}

/// Receives acknowledgements from the worker daemon, reconnecting whenever it restarts.
fn receive_acks(shared: &Shared, mut bulk: TcpStream, daemon: &DaemonEndpoint) {
    let mut connections = daemon.connections(Channel::Bulk);
    loop {
        read_acks(shared, &mut bulk);
        let next = connections.next(&shared.key());
        let next = next.and_then(|stream| Some((stream.try_clone().ok()?, stream)));
        let Some((writer, reader)) = next else {
            shared.exit_without_worker();
        };
        shared.reconnect_records(writer);
        bulk = reader;
    }
}

/// Receives acknowledgements until the connection ends.
fn read_acks(shared: &Shared, bulk: &mut TcpStream) {
    loop {
        match frame::read::<v1::ToRank>(bulk) {
            Ok(Some(v1::ToRank {
                message: Some(ack @ v1::to_rank::Message::Ack(_)),
            })) => shared.update(|control| control.handle_message(ack)),
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(error) => {
                log_warning!(Service, %error, "the records connection to the worker failed");
                return;
            }
        }
    }
}
