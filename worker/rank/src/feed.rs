//! How a process feeds those that follow it: it listens, and serves each follower from threads of their
//! own. What is given to whom is decided in [`muster_rank_engine::feed`].

pub(crate) mod wire;

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use muster_cluster::ids::ProcessId;
use muster_collective::tcp::Token;
use muster_collective::tcp::seal::HANDSHAKE_BYTES;
use muster_rank_engine::OutgoingPart;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::{Feed, Item};
use muster_rank_engine::wire::{PartHeader, StepHeader};

use wire::{BadBytes, Frame, Handshake, Kind};

/// A follower says hello at once; a connection that is silent for longer is a stranger's.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// A follower that takes nothing at all for so long is let go.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause when the system gives no connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// More connections than this are refused.
const MAX_CONNECTIONS: usize = 256;

/// The steps that may wait for a follower: so many at most, and at least these few, and in between so
/// many bytes.
const MAX_WAITING: usize = 64;
const MIN_WAITING: usize = 4;
const MAX_WAITING_BYTES: usize = 512 << 20;

/// What the handshakes of one process compare.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Badge {
    pub(crate) token: Token,
    pub(crate) history: u64,
    pub(crate) process: u64,
    /// A follower hears something four times in so long.
    pub(crate) detect: Duration,
}

/// Serves the followers of this process; its threads share it.
#[derive(Debug)]
pub(crate) struct FeedServer {
    feed: Mutex<Feed<OutgoingPart, Arc<AppliedStep>>>,
    changed: Condvar,
    num_connections: AtomicU64,
    num_refused: AtomicU64,
}

impl FeedServer {
    /// Listens on `host`; the second value is the address.
    pub(crate) fn start(
        host: IpAddr,
        badge: Badge,
        num_elements: usize,
    ) -> io::Result<(Arc<Self>, SocketAddr)> {
        let listener = TcpListener::bind((host, 0))?;
        let address = listener.local_addr()?;
        let bytes = num_elements.saturating_mul(size_of::<f32>()).max(1);
        let max_waiting = (MAX_WAITING_BYTES / bytes).clamp(MIN_WAITING, MAX_WAITING);
        let server = Arc::new(Self {
            feed: Mutex::new(Feed::new(max_waiting)),
            changed: Condvar::new(),
            num_connections: AtomicU64::new(0),
            num_refused: AtomicU64::new(0),
        });
        let of_thread = Arc::clone(&server);
        thread::Builder::new()
            .name("feed".to_owned())
            .spawn(move || of_thread.accept(&listener, badge))?;
        Ok((server, address))
    }

    fn lock(&self) -> MutexGuard<'_, Feed<OutgoingPart, Arc<AppliedStep>>> {
        self.feed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes what followers are given, and sends what is new.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T,
    ) -> T {
        let changed = change(&mut self.lock());
        self.changed.notify_all();
        changed
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener, badge: Badge) {
        let mut connection = 0;
        loop {
            let Ok((stream, _)) = listener.accept() else {
                thread::sleep(ACCEPT_PAUSE);
                continue;
            };
            let count = self.num_connections.fetch_add(1, Ordering::SeqCst);
            connection += 1;
            let server = Arc::clone(self);
            let is_served = count < MAX_CONNECTIONS as u64
                && thread::Builder::new()
                    .name("follower".to_owned())
                    .spawn(move || {
                        server.serve(connection, &stream, badge);
                        server.num_connections.fetch_sub(1, Ordering::SeqCst);
                    })
                    .is_ok();
            if !is_served {
                self.num_connections.fetch_sub(1, Ordering::SeqCst);
                self.refuse(&BadBytes::Foreign);
            }
        }
    }

    fn refuse(&self, error: &dyn std::error::Error) {
        let count = self.num_refused.fetch_add(1, Ordering::SeqCst) + 1;
        tracing::debug!(%error, count, "a connection to the feed is refused");
    }

    /// Serves one follower until its connection ends.
    fn serve(self: &Arc<Self>, connection: u64, stream: &TcpStream, badge: Badge) {
        let follower = match admit(stream, badge) {
            Ok(follower) => follower,
            Err(error) => return self.refuse(&error),
        };
        self.lock().connected(connection);
        let sender = stream.try_clone().and_then(|stream| {
            let server = Arc::clone(self);
            thread::Builder::new()
                .name("feeding".to_owned())
                .spawn(move || {
                    if let Err(error) = server.send(connection, &stream, badge.detect / 4) {
                        tracing::debug!(%error, "a follower is lost");
                    }
                    let _ = stream.shutdown(Shutdown::Both);
                })
        });
        if sender.is_ok() {
            let mut reading = stream;
            while let Ok(Frame::Ask(ask)) = Frame::read(&mut reading, follower) {
                self.lock().asked(connection, ask);
                self.changed.notify_all();
            }
        }
        self.lock().gone(connection);
        self.changed.notify_all();
        let _ = stream.shutdown(Shutdown::Both);
    }

    /// Sends what there is, and at least a sign of life every `beat`.
    fn send(&self, connection: u64, mut stream: &TcpStream, beat: Duration) -> io::Result<()> {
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
                    let waited = self.changed.wait_timeout(feed, beat);
                    let (again, time) = waited.unwrap_or_else(PoisonError::into_inner);
                    feed = again;
                    if time.timed_out() {
                        break None;
                    }
                }
            };
            match item {
                None => Frame::Alive.write(&mut stream)?,
                Some(Item::Refused(ask)) => Frame::Refused(ask).write(&mut stream)?,
                Some(Item::Level { step }) => Frame::Level { step }.write(&mut stream)?,
                Some(Item::Part(part)) => {
                    let header = PartHeader {
                        attempt: part.attempt,
                        head: part.head,
                        num_values: part.values.len() as u64,
                        acked: part.acked,
                        records: part.records,
                    };
                    Frame::Part(header).write(&mut stream)?;
                    wire::write_values(&mut stream, &part.values)?;
                }
                Some(Item::Step(last)) => {
                    Frame::Step(StepHeader::of(&last)).write(&mut stream)?;
                    let vector = last.vector.view().host().map_err(io::Error::other)?;
                    wire::write_values(&mut stream, &vector)?;
                }
            }
            stream.flush()?;
        }
    }
}

/// Lets a follower of the job in.
fn admit(mut stream: &TcpStream, badge: Badge) -> io::Result<ProcessId> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(HELLO_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let mut first = stream.take(HANDSHAKE_BYTES as u64);
    let hello = Handshake::read(&mut first, badge.token)?;
    let expected = Handshake {
        kind: Kind::Hello,
        history: badge.history,
        from: hello.from,
        to: badge.process,
    };
    if hello != expected {
        return Err(BadBytes::Stranger.into());
    }
    let welcome = Handshake {
        kind: Kind::Welcome,
        history: badge.history,
        from: badge.process,
        to: hello.from,
    };
    stream.write_all(&welcome.encode(badge.token))?;
    stream.set_read_timeout(None)?;
    Ok(ProcessId(hello.from))
}

#[cfg(test)]
mod tests;
