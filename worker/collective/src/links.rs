//! A rank's established connections, over sockets (`stream`) or shared memory (`shared`).
//!
//! - A rank that is waiting for frames performs the IO itself, because waking a thread takes longer
//!   than a small reduction. It spins, then yields, then sleeps. While it sleeps or computes, a
//!   background thread per link (`pump`) takes over.
//! - A link's *outbox* accepts the frames of a collective without blocking. They share memory with
//!   vectors that are live anyway, and the protocol bounds their number.
//! - For backpressure, a link is not read while its rank is busy and the peer's lane of the *inbox*
//!   is full. A rank that is in an operation always drains its inbox, so ranks cannot deadlock.

mod common;
mod link;
mod outbox;
mod pump;
mod shared;
pub(crate) mod silence;
mod stream;
mod wire;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use muster_cluster::RankId;

use crate::error::Error;
use crate::frame::{Body, Cause, Frame, PART_BYTES};
use crate::group::{Event, Inbox, Transport};
use crate::membership::Membership;
use crate::queue::{PushError, Taken, WhenFull};
use crate::values::Pool;
use common::{Common, RankActivity};
use link::Link;
use wire::Flow;

pub(crate) use common::Host;
pub(crate) use link::Connection;
pub(crate) use wire::NO_SIGNAL;

/// The time that a group waits on clean shutdown for its peers to read the remaining frames.
const LINGER: Duration = Duration::from_secs(10);
/// The linger time after a failure, just long enough to deliver the goodbye. It is longer in tests,
/// which assert on the goodbye and may run on machines that stall.
const LINGER_AFTER_FAILURE: Duration = Duration::from_millis(if cfg!(test) { 6_000 } else { 300 });

/// The idle time after which a rank yields its CPU between polls instead of spinning.
const SPIN: Duration = Duration::from_micros(5);
/// The idle time after which a rank goes to sleep.
const YIELD: Duration = Duration::from_micros(500);

/// The connections of one rank.
#[derive(Debug)]
pub(crate) struct Links {
    common: Arc<Common>,
    /// The links, sorted by peer.
    links: Vec<Arc<Link>>,
    threads: Vec<JoinHandle<()>>,
    /// Disconnects when the last thread exits. Nothing is ever sent on this channel.
    running: Receiver<()>,
    /// The time that `join` waits for the threads.
    linger: Duration,
}

impl Links {
    /// Starts a thread for each of `connections`, which are indexed by rank. Events go to `inbox`.
    pub(crate) fn start(
        membership: Membership,
        connections: Vec<Option<Connection>>,
        host: Host,
        detect: Duration,
        inbox: Arc<Inbox>,
    ) -> Result<Self, Error> {
        let (end, running) = mpsc::channel();
        let common = Common {
            membership,
            host,
            detect,
            inbox,
            pool: Pool::default(),
            activity: AtomicU8::new(RankActivity::Busy as u8),
        };
        let mut links = Self {
            common: Arc::new(common),
            links: Vec::new(),
            threads: Vec::new(),
            running,
            linger: Duration::ZERO,
        };
        for (peer, connection) in membership.ranks().zip(connections) {
            if let Some(connection) = connection
                && let Err(error) = links.add(peer, connection, end.clone())
            {
                links.common.inbox.clear();
                links.join();
                return Err(error);
            }
        }
        Ok(links)
    }

    fn add(&mut self, peer: RankId, connection: Connection, end: Sender<()>) -> Result<(), Error> {
        let link = Arc::new(Link::new(peer, connection, &self.common)?);
        self.links.push(Arc::clone(&link));
        let name = format!("link {} to {peer}", self.common.membership.rank);
        let thread = thread::Builder::new().name(name).spawn(move || {
            pump::serve(&link);
            drop(end);
        });
        self.threads
            .push(thread.map_err(Error::system("start a thread for a connection"))?);
        Ok(())
    }

    /// Moves one frame in each direction on every link, so that pieces are consumed while they are
    /// still cached. Returns whether any frame moved.
    fn sweep(&self) -> bool {
        let mut has_moved = false;
        for link in &self.links {
            has_moved |= link.try_send() == Flow::Moved;
        }
        for link in &self.links {
            has_moved |= link.try_receive();
        }
        has_moved
    }

    fn sleep(&self, into: &mut VecDeque<Event>, until: Option<Instant>) -> Taken {
        let before = self.common.activity();
        self.common.set_activity(RankActivity::Asleep);
        for link in &self.links {
            link.flush();
            if link.needs_wakeup.load(SeqCst) {
                link.wake();
            }
        }
        let taken = self.common.inbox.take(into, until);
        self.common.set_activity(before);
        taken
    }
}

impl Transport for Links {
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        let at = self.links.binary_search_by_key(&to, |link| link.peer);
        let link = &self.links[at.map_err(|_| PushError::Closed)?];
        let is_large = frame.num_bytes() >= PART_BYTES;
        link.outbox.push(frame, when_full)?;
        if is_large && link.has_own_core {
            link.wake();
        } else if self.common.activity() == RankActivity::Busy {
            link.flush();
        }
        Ok(())
    }

    fn begin_polling(&self) {
        self.common.set_activity(RankActivity::Polling);
    }

    fn end_polling(&self) {
        self.common.set_activity(RankActivity::Busy);
        for link in &self.links {
            link.flush();
        }
    }

    fn take(&self, inbox: &Inbox, into: &mut VecDeque<Event>, until: Option<Instant>) -> Taken {
        let mut idle_since = None;
        loop {
            let has_moved = self.sweep();
            if let Some(taken) = inbox.try_take(into) {
                return taken;
            }
            let now = Instant::now();
            if until.is_some_and(|until| until <= now) {
                return Taken::TimedOut;
            }
            if has_moved {
                idle_since = None;
                continue;
            }
            let idle = now - *idle_since.get_or_insert(now);
            if idle >= YIELD || self.common.activity() == RankActivity::Busy {
                return self.sleep(into, until);
            } else if idle >= SPIN || self.common.host.is_oversubscribed() {
                thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
        }
    }

    fn leave(&mut self, goodbye: Option<Frame>) {
        self.linger = match goodbye.as_ref().map(|frame| &frame.body) {
            Some(Body::Goodbye(Cause::Done)) => LINGER,
            Some(_) => LINGER_AFTER_FAILURE,
            None => Duration::ZERO,
        };
        for link in &self.links {
            if let Some(frame) = &goodbye {
                // A full or closed outbox means that the connection has already ended.
                let _ = link.outbox.push(frame.clone(), WhenFull::Fail);
                link.outbox.close();
                link.wake();
            } else {
                link.cut();
            }
        }
    }

    fn join(&mut self) {
        // Wait a bounded time for all threads to exit.
        let _ = self.running.recv_timeout(self.linger);
        for link in self.links.drain(..) {
            link.cut();
        }
        for thread in self.threads.drain(..) {
            // A panic was already printed to stderr, and the connection is closed either way.
            let _ = thread.join();
        }
    }
}
