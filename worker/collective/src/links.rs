//! The established connections of a rank, over sockets (`stream`) or through shared memory (`shared`).
//!
//! - A rank that waits for frames moves them itself: it spins, then yields, then sleeps. While it sleeps or computes,
//!   a thread of each link does that (`deputy`). Waking a thread takes longer than a small reduction.
//! - The *outbox* of a link takes frames of a collective without waiting: they share the memory of vectors that are
//!   alive anyway, and the protocol bounds their number.
//! - A link is not read while its rank is busy and the peer's lane of the *inbox* is full, so that the peer comes to
//!   wait. A rank in an operation always empties its inbox, so nobody waits in a circle.

mod common;
mod deputy;
mod link;
mod outbox;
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
use common::{Common, Presence};
use link::Link;
use wire::Flow;

pub(crate) use common::Host;
pub(crate) use link::Connection;
pub(crate) use wire::NO_SIGNAL;

/// How long a group that ends well waits for its peers to read what it still sends them.
const LINGER: Duration = Duration::from_secs(10);
/// The same for a group that has failed: long enough for the goodbye. Tests ask for the goodbye
/// itself, on machines that may stand still for longer.
const LINGER_AFTER_FAILURE: Duration = Duration::from_millis(if cfg!(test) { 6_000 } else { 300 });

/// When nothing has moved for so long, a rank lets others have its processor between two looks.
const SPIN: Duration = Duration::from_micros(5);
/// When nothing has moved for so long, it sleeps.
const YIELD: Duration = Duration::from_micros(500);

/// The connections of one rank.
#[derive(Debug)]
pub(crate) struct Links {
    common: Arc<Common>,
    /// In the order of their peers.
    links: Vec<Arc<Link>>,
    threads: Vec<JoinHandle<()>>,
    /// Disconnected when the last thread has ended; nothing is ever sent on it.
    running: Receiver<()>,
    /// How long `join` waits for them.
    linger: Duration,
}

impl Links {
    /// Starts the threads of all `connections`, which are by rank; what comes goes to `inbox`.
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
            presence: AtomicU8::new(Presence::Away as u8),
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
            deputy::serve(&link);
            drop(end);
        });
        self.threads
            .push(thread.map_err(Error::system("start a thread for a connection"))?);
        Ok(())
    }

    /// Moves a frame each way on every link, so that a piece is used while it is in a cache; whether any moved.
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
        let before = self.common.presence();
        self.common.set_presence(Presence::Asleep);
        for link in &self.links {
            link.flush();
            if link.is_resting.load(SeqCst) {
                link.wake();
            }
        }
        let taken = self.common.inbox.take(into, until);
        self.common.set_presence(before);
        taken
    }
}

impl Transport for Links {
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        let at = self.links.binary_search_by_key(&to, |link| link.peer);
        let link = &self.links[at.map_err(|_| PushError::Closed)?];
        let is_large = frame.num_bytes() >= PART_BYTES;
        link.outbox.push(frame, when_full)?;
        if is_large && link.works_beside {
            link.wake();
        } else if self.common.presence() == Presence::Away {
            link.flush();
        }
        Ok(())
    }

    fn attend(&self) {
        self.common.set_presence(Presence::Attending);
    }

    fn go_away(&self) {
        self.common.set_presence(Presence::Away);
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
            if idle >= YIELD || self.common.presence() == Presence::Away {
                return self.sleep(into, until);
            } else if idle >= SPIN || self.common.host.is_crowded() {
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
                // An outbox that is full or closed belongs to a connection that is over.
                let _ = link.outbox.push(frame.clone(), WhenFull::Fail);
                link.outbox.close();
                link.wake();
            } else {
                link.cut();
            }
        }
    }

    fn join(&mut self) {
        // Waits until all threads have ended, but not for ever.
        let _ = self.running.recv_timeout(self.linger);
        for link in self.links.drain(..) {
            link.cut();
        }
        for thread in self.threads.drain(..) {
            // A thread that panicked has written so to stderr; the connection is closed anyway.
            let _ = thread.join();
        }
    }
}
