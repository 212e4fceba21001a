//! Pauses ranks at known points. This is the test side of `worker/rank/src/failpoints.rs`: a rank
//! started with [`Failpoints::variable`] reports each failpoint and waits for permission to
//! continue.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;

use crate::wait::eventually;

/// A failpoint that a rank has reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    /// The process number, which starts at 1 and never changes.
    pub process: u64,
    /// The process's rank in its world.
    pub rank: u64,
    /// The world's generation, or 0 if the process is not in a world.
    pub generation: u64,
    /// The number of steps that the process has applied.
    pub step: u64,
    /// The operating system's process id.
    pub pid: u32,
    /// The failpoint's name in the rank's code, such as `reduce`.
    pub place: String,
}

type Condition = Box<dyn Fn(&Point) -> bool + Send>;

#[derive(Default)]
struct Inner {
    /// The failpoints that have not triggered yet, with their ids.
    armed: Vec<(u64, Condition)>,
    num_failpoints: u64,
    held: Vec<(u64, HeldRank)>,
    passed: Vec<Point>,
}

#[derive(Default)]
struct Shared {
    inner: Mutex<Inner>,
    changed: Condvar,
}

/// A TCP server that ranks ask for permission to continue.
pub struct Failpoints {
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// A paused thread of a rank. Dropping this resumes the thread, if its process is still alive.
#[derive(Debug)]
pub struct HeldRank {
    /// The point at which the thread is paused.
    pub point: Point,
    _release: Release,
}

/// Resumes the thread at the other end of the connection when dropped.
#[derive(Debug)]
struct Release(Arc<TcpStream>);

impl Drop for Release {
    fn drop(&mut self) {
        // The process may have been killed already.
        let _ = (&*self.0).write_all(b"\n");
    }
}

/// An armed failpoint, which holds the first matching rank. Dropping it disarms it.
pub struct Failpoint<'a> {
    failpoints: &'a Failpoints,
    number: u64,
}

impl std::fmt::Debug for Failpoints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Failpoints").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Failpoint<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Failpoint").finish_non_exhaustive()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a point, and holds the rank if an armed failpoint matches. Otherwise releases it.
    fn arrive(&self, point: Point, release: Release) {
        let mut inner = self.lock();
        inner.passed.push(point.clone());
        if let Some(at) = inner
            .armed
            .iter()
            .position(|(_, predicate)| predicate(&point))
        {
            let (number, _) = inner.armed.remove(at);
            let held = HeldRank {
                point,
                _release: release,
            };
            inner.held.push((number, held));
        }
        drop(inner);
        self.changed.notify_all();
    }

    /// Waits until `poll` returns `Some`.
    #[track_caller]
    fn wait<T>(
        &self,
        what: &str,
        deadline: Duration,
        mut poll: impl FnMut(&mut Inner) -> Option<T>,
    ) -> T {
        let start = Instant::now();
        let mut inner = self.lock();
        loop {
            if let Some(found) = poll(&mut inner) {
                return found;
            }
            let left = deadline.saturating_sub(start.elapsed());
            if left.is_zero() {
                let last = inner.passed.iter().rev().take(24).collect::<Vec<_>>();
                panic!(
                    "timed out after {deadline:?} waiting for {what}; the last points: {last:#?}"
                );
            }
            let waited = self.changed.wait_timeout(inner, left);
            inner = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Receives the points that one thread of a rank reaches, until the thread exits or is killed.
fn listen(shared: &Weak<Shared>, stream: TcpStream) {
    // Otherwise each of the thousands of closed connections stays in TIME_WAIT for a minute.
    let _ = set_socket_linger(&stream, Some(Duration::ZERO));
    let stream = Arc::new(stream);
    for line in BufReader::new(&*stream).lines() {
        let point = line.ok().and_then(|line| parse(&line));
        let (Some(point), Some(shared)) = (point, shared.upgrade()) else {
            return;
        };
        shared.arrive(point, Release(Arc::clone(&stream)));
    }
}

fn parse(line: &str) -> Option<Point> {
    let mut words = line.splitn(6, '\t');
    let mut number = || words.next()?.parse::<u64>().ok();
    Some(Point {
        process: number()?,
        rank: number()?,
        generation: number()?,
        step: number()?,
        pid: u32::try_from(number()?).ok()?,
        place: words.next()?.to_owned(),
    })
}

impl Failpoints {
    /// Listens on a loopback port. Ranks pass all points until [`hold`](Self::hold) is called.
    ///
    /// # Panics
    /// Panics if no port is free.
    #[must_use]
    pub fn new() -> Self {
        Self::at("127.0.0.1")
    }

    /// Like [`new`](Self::new), but listens on an address that other machines can reach.
    ///
    /// # Panics
    /// Panics if the address does not belong to this machine.
    #[must_use]
    pub fn at(ip: &str) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("bind a port");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::new(Shared::default());
        let weak = Arc::downgrade(&shared);
        // The thread exits on the first connection after `Failpoints` is dropped, or with the test
        // process.
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept()
                && weak.strong_count() > 0
            {
                let shared = Weak::clone(&weak);
                thread::spawn(move || listen(&shared, stream));
            }
        });
        Self { address, shared }
    }

    /// Returns the environment variable that points ranks to this server.
    #[must_use]
    pub fn variable(&self) -> (&'static str, String) {
        ("MUSTER_RANK_HALT", self.address.to_string())
    }

    /// Arms a failpoint that holds the next thread to reach a point that `predicate` accepts.
    #[must_use]
    pub fn hold(&self, predicate: impl Fn(&Point) -> bool + Send + 'static) -> Failpoint<'_> {
        let mut inner = self.shared.lock();
        inner.num_failpoints += 1;
        let number = inner.num_failpoints;
        inner.armed.push((number, Box::new(predicate)));
        let failpoints = self;
        Failpoint { failpoints, number }
    }

    /// Holds the first process with this rank once it has applied `step` steps and computed its
    /// contributions to the next. Its world cannot advance while it is held.
    #[must_use]
    pub fn hold_at(&self, rank: u64, step: u64) -> Failpoint<'_> {
        self.hold(move |point| (point.rank, point.step) == (rank, step) && point.place == "reduce")
    }

    /// Calls `poll` until it returns `Some`. The job advances one step between calls, however long
    /// they take, so it cannot finish before the awaited condition holds.
    ///
    /// # Panics
    /// Panics if the deadline passes. The message includes `what`.
    #[track_caller]
    pub fn step_until<T>(
        &self,
        what: &str,
        deadline: Duration,
        mut poll: impl FnMut() -> Option<T>,
    ) -> T {
        let next = || self.hold(|point| point.rank == 0 && point.place == "reduce");
        let (mut hold, mut held) = (next(), None);
        eventually(deadline, what, || {
            // No rank reaches a step while a new world is forming.
            if let Some(rank) = hold.held() {
                held = Some(rank);
            }
            let found = poll();
            if found.is_none() && held.is_some() {
                hold = next();
                held = None;
            }
            found
        })
    }

    /// Waits until a rank has reached a point that `predicate` accepts, including before this call.
    ///
    /// # Panics
    /// Panics if the deadline passes. The message includes `what`.
    #[track_caller]
    pub fn wait_for(&self, what: &str, deadline: Duration, predicate: impl Fn(&Point) -> bool) {
        self.shared.wait(what, deadline, |inner| {
            inner.passed.iter().any(&predicate).then_some(())
        });
    }

    /// Returns the points that ranks have reached, in the order received.
    #[must_use]
    pub fn passed(&self) -> Vec<Point> {
        self.shared.lock().passed.clone()
    }
}

impl Default for Failpoints {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Failpoint<'_> {
    fn drop(&mut self) {
        let mut inner = self.failpoints.shared.lock();
        inner.armed.retain(|(number, _)| *number != self.number);
        inner.held.retain(|(number, _)| *number != self.number);
    }
}

impl Failpoint<'_> {
    /// Returns the held rank, if one has arrived.
    fn held(&self) -> Option<HeldRank> {
        let mut inner = self.failpoints.shared.lock();
        let at = inner.held.iter().position(|(of, _)| *of == self.number)?;
        Some(inner.held.remove(at).1)
    }

    /// Waits until a rank is held.
    ///
    /// # Panics
    /// Panics if no rank arrives before the deadline. The message includes `what`.
    #[must_use]
    #[track_caller]
    pub fn wait(self, what: &str, deadline: Duration) -> HeldRank {
        self.failpoints.shared.wait(what, deadline, |inner| {
            let at = inner.held.iter().position(|(of, _)| *of == self.number)?;
            Some(inner.held.remove(at).1)
        })
    }
}
