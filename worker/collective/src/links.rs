//! A rank's established connections, over sockets (`stream`) or shared memory (`shared`).
//!
//! - A rank that is waiting for frames performs the IO itself, because waking a thread takes longer
//!   than a small reduction. It spins, then yields, then sleeps. While it sleeps or computes, a
//!   fixed number of background threads (`pump`) take over.
//! - A link's *outbox* (its send queue) accepts the frames of a collective without blocking. These
//!   frames share memory with vectors that are live anyway, and the protocol bounds their number.
//! - The rank's *inbox* (its receive queue) has one bounded lane per peer. For backpressure, a link
//!   is not read while the rank is busy and that lane is full. A rank that is in an operation
//!   always drains its inbox, so ranks cannot deadlock.

mod context;
mod link;
mod outbox;
mod pump;
mod readiness;
mod shared;
pub(crate) mod silence;
mod stream;
mod waker;
mod wire;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use muster_cluster::RankId;

use crate::error::Error;
use crate::frame::{Body, Cause, Frame, PART_BYTES};
use crate::group::{Event, Inbox, Transport};
use crate::membership::Membership;
use crate::queue::{PushError, TakeStatus, WhenFull};
use crate::values::Pool;
use context::{LinkContext, RankActivity};
use link::Link;
use readiness::Readiness;
use waker::Waker;
use wire::SendStatus;

pub(crate) use context::Host;
pub(crate) use link::Connection;
pub(crate) use wire::NO_SIGNAL;

/// The time that a group waits on clean shutdown for its peers to read the remaining frames.
const LINGER: Duration = Duration::from_secs(10);
/// The linger time after a failure, just long enough to deliver the goodbye (disconnect notice). It
/// is longer in tests, which assert on the goodbye and may run on machines that stall.
const LINGER_AFTER_FAILURE: Duration = Duration::from_millis(if cfg!(test) { 6_000 } else { 300 });

/// The idle time after which a rank yields its CPU between polls instead of spinning.
const SPIN_DURATION: Duration = Duration::from_micros(5);
/// The idle time after which a rank goes to sleep.
const YIELD_DURATION: Duration = Duration::from_micros(500);

/// How long an idle rank on an oversubscribed host blocks on its sockets before it goes to sleep.
/// Blocking saves one link thread wakeup per frame, but can delay a cancellation by up to this
/// long.
const BLOCK_DURATION: Duration = Duration::from_millis(40);

/// The number of link threads if the host has spare cores. Otherwise there is one.
const MAX_THREADS: usize = 4;

/// The connections of one rank.
#[derive(Debug)]
pub(crate) struct Links {
    context: Arc<LinkContext>,
    /// The links, sorted by peer.
    links: Vec<Arc<Link>>,
    readiness: Option<Readiness>,
    /// The waker of each thread.
    wakers: Vec<Arc<Waker>>,
    threads: Vec<JoinHandle<()>>,
    /// Disconnects when the last thread exits. Nothing is ever sent on this channel.
    threads_exited: Receiver<()>,
    /// The time that `join` waits for the threads.
    linger: Duration,
}

impl Links {
    /// Starts the threads for `connections`, which are indexed by rank. Events go to `inbox`.
    pub(crate) fn start(
        membership: Membership,
        connections: Vec<Option<Connection>>,
        host: Host,
        detect_timeout: Duration,
        inbox: Arc<Inbox>,
    ) -> Result<Self, Error> {
        let (exit_guard, threads_exited) = mpsc::channel();
        let context = LinkContext {
            membership,
            host,
            detect_timeout,
            inbox,
            pool: Pool::default(),
            rank_waker: Waker::new()?,
            activity: AtomicU8::new(RankActivity::Busy as u8),
        };
        let mut links = Self {
            context: Arc::new(context),
            links: Vec::new(),
            readiness: None,
            wakers: Vec::new(),
            threads: Vec::new(),
            threads_exited,
            linger: Duration::ZERO,
        };
        let connections = membership.ranks().zip(connections);
        let connections = connections.filter_map(|(peer, connection)| Some((peer, connection?)));
        if let Err(error) = links.spawn(connections.collect(), &exit_guard) {
            links.context.inbox.clear();
            links.join();
            return Err(error);
        }
        Ok(links)
    }

    fn spawn(
        &mut self,
        connections: Vec<(RankId, Connection)>,
        exit_guard: &Sender<()>,
    ) -> Result<(), Error> {
        let max_threads = if self.context.host.has_spare_cpus() {
            MAX_THREADS
        } else {
            1
        };
        let num_links = connections.len();
        let num_threads = num_links.min(max_threads);
        for _ in 0..num_threads {
            self.wakers.push(Arc::new(Waker::new()?));
        }
        for ((peer, connection), waker) in connections.into_iter().zip(self.wakers.iter().cycle()) {
            let link = Link::new(peer, connection, &self.context, Arc::clone(waker))?;
            self.links.push(Arc::new(link));
        }
        self.readiness = Readiness::new(&self.links, &self.context.rank_waker)?;
        for (index, waker) in self.wakers.iter().cloned().enumerate() {
            let links = self.links.iter().skip(index).step_by(num_threads);
            let links: Vec<_> = links.cloned().collect();
            let exit_guard = exit_guard.clone();
            let thread = thread::Builder::new()
                .name("links".to_owned())
                .spawn(move || {
                    pump::serve(&links, &waker, num_links);
                    drop(exit_guard);
                });
            self.threads
                .push(thread.map_err(Error::system("start a thread for connections"))?);
        }
        Ok(())
    }

    /// Moves one frame in each direction on every link, so that data is consumed while it is still
    /// in the CPU cache. Returns whether any frame moved. If there is nothing to send, waits up to
    /// `timeout` for a frame on a TCP link.
    fn poll_links(&self, mut timeout: Duration) -> bool {
        let mut made_progress = false;
        for link in &self.links {
            let status = link.try_send();
            made_progress |= status == SendStatus::Progress;
            if status != SendStatus::Idle {
                timeout = Duration::ZERO;
            }
        }
        let Some(readiness) = &self.readiness else {
            return (self.links.iter()).fold(made_progress, |any, link| link.try_receive() | any);
        };
        for link in self.links.iter().filter(|link| link.is_shared) {
            made_progress |= link.try_receive();
        }
        // A link thread may read a frame first. Either that thread sees the flag and wakes this
        // rank, or the frame is already in the inbox.
        let waker = &self.context.rank_waker;
        waker.set_needed(!timeout.is_zero());
        if !self.context.inbox.is_empty() {
            timeout = Duration::ZERO;
        }
        let is_woken = readiness.wait(timeout, |index| {
            waker.set_needed(false);
            made_progress |= self.links[index].try_receive();
        });
        waker.set_needed(false);
        if is_woken {
            waker.reset();
        }
        made_progress
    }

    /// Returns whether an idle rank should block on its sockets instead of yielding.
    fn prefers_blocking(&self) -> bool {
        self.readiness.is_some()
            && self.context.host.is_oversubscribed()
            && self.links.iter().all(|link| !link.is_shared)
    }

    fn sleep(&self, into: &mut VecDeque<Event>, deadline: Option<Instant>) -> TakeStatus {
        let previous_activity = self.context.activity();
        self.context.set_activity(RankActivity::Asleep);
        self.links.iter().for_each(|link| link.flush());
        self.wakers.iter().for_each(|waker| waker.wake_if_needed());
        let taken = self.context.inbox.take(into, deadline);
        self.context.set_activity(previous_activity);
        taken
    }
}

impl Transport for Links {
    fn send(&self, to: RankId, frame: Frame, when_full: WhenFull) -> Result<(), PushError> {
        let index = self.links.binary_search_by_key(&to, |link| link.peer);
        let link = &self.links[index.map_err(|_| PushError::Closed)?];
        let is_large = frame.num_bytes() >= PART_BYTES;
        link.outbox.push(frame, when_full)?;
        if is_large && link.has_dedicated_core {
            link.wake();
        } else if self.context.activity() == RankActivity::Busy {
            link.flush();
        }
        Ok(())
    }

    fn begin_polling(&self) {
        self.context.set_activity(RankActivity::Polling);
    }

    fn end_polling(&self) {
        self.context.set_activity(RankActivity::Busy);
        for link in &self.links {
            link.flush();
        }
    }

    fn take(
        &self,
        inbox: &Inbox,
        into: &mut VecDeque<Event>,
        deadline: Option<Instant>,
    ) -> TakeStatus {
        let prefers_blocking = self.prefers_blocking();
        let max_idle = if prefers_blocking {
            self.context.host.scale_interval(BLOCK_DURATION)
        } else {
            YIELD_DURATION
        };
        let mut idle_since = None;
        let mut timeout = Duration::ZERO;
        loop {
            let made_progress = self.poll_links(std::mem::take(&mut timeout));
            if let Some(taken) = inbox.try_take(into) {
                return taken;
            }
            let now = Instant::now();
            if deadline.is_some_and(|deadline| deadline <= now) {
                return TakeStatus::TimedOut;
            }
            if made_progress {
                idle_since = None;
                continue;
            }
            let is_first_attempt = idle_since.is_none();
            let idle = now - *idle_since.get_or_insert(now);
            if idle >= max_idle || self.context.activity() == RankActivity::Busy {
                return self.sleep(into, deadline);
            }
            if prefers_blocking {
                let remaining = deadline.map_or(Duration::MAX, |deadline| deadline - now);
                timeout = remaining.min(max_idle - idle);
            }
            if prefers_blocking && is_first_attempt {
                continue;
            }
            if idle >= SPIN_DURATION || self.context.host.is_oversubscribed() {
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
                link.abort();
            }
        }
    }

    fn join(&mut self) {
        // Wait a bounded time for all threads to exit.
        let _ = self.threads_exited.recv_timeout(self.linger);
        for link in self.links.drain(..) {
            link.abort();
        }
        for thread in self.threads.drain(..) {
            // A panic was already printed to stderr, and the connection is closed either way.
            let _ = thread.join();
        }
    }
}
