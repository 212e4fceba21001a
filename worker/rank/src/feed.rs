//! The server for the feed, a replication stream from a rank to its followers. Each follower is
//! served on dedicated threads. [`muster_rank_engine::feed`] decides what each follower receives.

pub(crate) mod wire;

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use muster_cluster::ids::ProcessId;
use muster_collective::tcp::Credentials;
use muster_collective::tcp::channel::{Acceptor, Channel, Writer};
use muster_rank_engine::OutgoingPart;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::{Feed, Item};
use muster_rank_engine::wire::{PartHeader, StepHeader};

use wire::{Frame, Hello, PROTOCOL};

/// The time limit for a follower's handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// A follower that reads nothing for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 256;

/// The bounds of a follower's queue length. Within these bounds, the queue holds as many steps as
/// fit in `MAX_QUEUED_BYTES`.
const MAX_QUEUED_STEPS: usize = 64;
const MIN_QUEUED_STEPS: usize = 4;
const MAX_QUEUED_BYTES: usize = 512 << 20;

/// The identity that a process presents and checks in feed handshakes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedIdentity {
    pub(crate) credentials: Credentials,
    pub(crate) history: u64,
    pub(crate) process: u64,
    /// The failure detection timeout. A follower receives at least four frames in this period.
    pub(crate) detect_timeout: Duration,
}

/// Serves the followers of this process. Shared by the server's threads.
#[derive(Debug)]
pub(crate) struct FeedServer {
    feed: Mutex<Feed<OutgoingPart, Arc<AppliedStep>>>,
    changed: Condvar,
    acceptor: Acceptor,
    num_connections: AtomicU64,
    num_accepted: AtomicU64,
    num_refused: AtomicU64,
}

impl FeedServer {
    /// Starts listening on `host`. Returns the server and its address.
    pub(crate) fn start(
        host: IpAddr,
        identity: FeedIdentity,
        num_elements: usize,
    ) -> io::Result<(Arc<Self>, SocketAddr)> {
        let bytes = num_elements.saturating_mul(size_of::<f32>()).max(1);
        let max_queued = (MAX_QUEUED_BYTES / bytes).clamp(MIN_QUEUED_STEPS, MAX_QUEUED_STEPS);
        let server = Arc::new(Self {
            feed: Mutex::new(Feed::new(max_queued)),
            changed: Condvar::new(),
            acceptor: Acceptor::new(PROTOCOL, identity.credentials, HELLO_TIMEOUT),
            num_connections: AtomicU64::new(0),
            num_accepted: AtomicU64::new(0),
            num_refused: AtomicU64::new(0),
        });
        let address = server.listen(host, identity)?;
        Ok((server, address))
    }

    /// Accepts followers on `host` too, and returns that address.
    pub(crate) fn listen(
        self: &Arc<Self>,
        host: IpAddr,
        identity: FeedIdentity,
    ) -> io::Result<SocketAddr> {
        let listener = muster_collective::ports::listen(host)?;
        let address = listener.local_addr()?;
        let server = Arc::clone(self);
        thread::Builder::new()
            .name("feed".to_owned())
            .spawn(move || server.accept(&listener, identity))?;
        Ok(address)
    }

    fn lock(&self) -> MutexGuard<'_, Feed<OutgoingPart, Arc<AppliedStep>>> {
        self.feed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` to the feed and wakes the sender threads.
    pub(crate) fn update<T>(
        &self,
        change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T,
    ) -> T {
        let changed = change(&mut self.lock());
        self.changed.notify_all();
        changed
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener, identity: FeedIdentity) {
        loop {
            let Ok((stream, _)) = listener.accept() else {
                thread::sleep(ACCEPT_RETRY_DELAY);
                continue;
            };
            let count = self.num_connections.fetch_add(1, Ordering::SeqCst);
            let connection = self.num_accepted.fetch_add(1, Ordering::SeqCst) + 1;
            let server = Arc::clone(self);
            let is_served = count < MAX_CONNECTIONS as u64
                && thread::Builder::new()
                    .name("follower".to_owned())
                    .spawn(move || {
                        server.serve(connection, stream, identity);
                        server.num_connections.fetch_sub(1, Ordering::SeqCst);
                    })
                    .is_ok();
            if !is_served {
                self.num_connections.fetch_sub(1, Ordering::SeqCst);
                self.refuse(&io::Error::other("too many connections"));
            }
        }
    }

    fn refuse(&self, error: &dyn std::error::Error) {
        let count = self.num_refused.fetch_add(1, Ordering::SeqCst) + 1;
        tracing::debug!(%error, count, "refused a feed connection");
    }

    /// Serves one follower until its connection ends.
    fn serve(self: &Arc<Self>, connection: u64, stream: TcpStream, identity: FeedIdentity) {
        let (channel, follower) = match self.authenticate(stream, identity) {
            Ok(accepted) => accepted,
            Err(error) => return self.refuse(&error),
        };
        self.lock().add_follower(connection);
        let Channel {
            stream,
            mut reader,
            writer,
        } = channel;
        let server = Arc::clone(self);
        let thread_stream = Arc::clone(&stream);
        let sender = thread::Builder::new()
            .name("feeding".to_owned())
            .spawn(move || {
                if let Err(error) = server.send(connection, writer, identity.detect_timeout / 4) {
                    tracing::debug!(%error, "lost a follower");
                }
                let _ = thread_stream.shutdown(Shutdown::Both);
            });
        if sender.is_ok() {
            while let Ok(Frame::Request(request)) = Frame::read(&mut reader, follower) {
                self.lock().on_request(connection, request);
                self.changed.notify_all();
            }
        }
        self.lock().remove_follower(connection);
        self.changed.notify_all();
        let _ = stream.shutdown(Shutdown::Both);
    }

    /// Accepts a follower of the same job and history that addresses this process.
    fn authenticate(
        &self,
        stream: TcpStream,
        identity: FeedIdentity,
    ) -> io::Result<(Channel, ProcessId)> {
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        self.acceptor.accept(stream, |body| {
            let Hello { history, from, to } = Hello::decode(body)?;
            ((history, to) == (identity.history, identity.process)).then_some(ProcessId(from))
        })
    }

    /// Sends queued items, and a heartbeat whenever the queue stays empty for `heartbeat_interval`.
    fn send(
        &self,
        connection: u64,
        mut stream: Writer,
        heartbeat_interval: Duration,
    ) -> io::Result<()> {
        loop {
            let item = {
                let mut feed = self.lock();
                loop {
                    if !feed.has(connection) {
                        return Ok(());
                    }
                    if let Some(item) = feed.next(connection) {
                        break Some(item);
                    }
                    let waited = self.changed.wait_timeout(feed, heartbeat_interval);
                    let (guard, wait_result) = waited.unwrap_or_else(PoisonError::into_inner);
                    feed = guard;
                    if wait_result.timed_out() {
                        break None;
                    }
                }
            };
            match item {
                None => Frame::Heartbeat.write(&mut stream)?,
                Some(Item::Refused(request)) => Frame::Refused(request).write(&mut stream)?,
                Some(Item::CaughtUp { step }) => Frame::CaughtUp { step }.write(&mut stream)?,
                Some(Item::Part(part)) => {
                    let header = PartHeader {
                        attempt: part.attempt,
                        progress: part.progress,
                        num_values: part.values.iter().map(|slice| slice.len() as u64).sum(),
                        acked: part.acked,
                        records: part.records,
                    };
                    Frame::Part(header).write(&mut stream)?;
                    // Drop each slice once it is sent, so that the next update need not copy it.
                    for slice in part.values {
                        wire::write_slice(&mut stream, &slice)?;
                    }
                }
                Some(Item::Step(applied)) => {
                    Frame::Step(StepHeader::from_step(&applied)).write(&mut stream)?;
                    let vector = applied.vector.view().host().map_err(io::Error::other)?;
                    wire::write_values(&mut stream, &vector)?;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
