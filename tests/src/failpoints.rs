//! Pauses ranks at known points. This is the test side of `worker/rank/src/failpoints.rs`: a rank
//! started with [`Failpoints::env_var`] reports each failpoint and waits for permission to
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
    /// The world's generation number, or 0 if the process is not in a world.
    pub generation: u64,
    /// The number of steps that the process has applied.
    pub step: u64,
    /// The operating system's process id.
    pub pid: u32,
    /// The failpoint's name in the rank's code, such as `reduce`.
    pub name: String,
}

type Condition = Box<dyn Fn(&Point) -> bool + Send>;

#[derive(Default)]
struct Inner {
    /// The failpoints that have not triggered yet, with their ids.
    armed: Vec<(u64, Condition)>,
    num_failpoints: u64,
    paused_ranks: Vec<(u64, PausedRank)>,
    reached: Vec<Point>,
    is_closed: bool,
}

#[derive(Default)]
struct Shared {
    inner: Mutex<Inner>,
    changed: Condvar,
}

/// A TCP server that tells each rank when it may continue.
pub struct Failpoints {
    address: SocketAddr,
    shared: Arc<Shared>,
}

/// A paused thread of a rank. Dropping this resumes the thread, if its process is still alive.
#[derive(Debug)]
pub struct PausedRank {
    /// The point at which the thread is paused.
    pub point: Point,
    _resume_guard: ResumeGuard,
}

/// Resumes the thread at the other end of the connection when dropped.
#[derive(Debug)]
struct ResumeGuard(Arc<TcpStream>);

impl Drop for ResumeGuard {
    fn drop(&mut self) {
        // The process may have been killed already.
        let _ = (&*self.0).write_all(b"\n");
    }
}

/// An armed failpoint, which pauses the first matching rank. Dropping it disarms it.
pub struct Failpoint<'a> {
    failpoints: &'a Failpoints,
    id: u64,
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

    /// Records a point, and pauses the rank if an armed failpoint matches. Otherwise lets the rank
    /// continue.
    fn on_point_reached(&self, point: Point, release: ResumeGuard) {
        let mut inner = self.lock();
        inner.reached.push(point.clone());
        if let Some(index) = inner
            .armed
            .iter()
            .position(|(_, predicate)| predicate(&point))
        {
            let (id, _) = inner.armed.remove(index);
            let paused_rank = PausedRank {
                point,
                _resume_guard: release,
            };
            inner.paused_ranks.push((id, paused_rank));
        }
        drop(inner);
        self.changed.notify_all();
    }

    /// Waits until `poll` returns `Some`.
    #[track_caller]
    fn wait<T>(
        &self,
        description: &str,
        timeout: Duration,
        mut poll: impl FnMut(&mut Inner) -> Option<T>,
    ) -> T {
        let start = Instant::now();
        let mut inner = self.lock();
        loop {
            if let Some(found) = poll(&mut inner) {
                return found;
            }
            let remaining = timeout.saturating_sub(start.elapsed());
            if remaining.is_zero() {
                let last = inner.reached.iter().rev().take(24).collect::<Vec<_>>();
                panic!(
                    "timed out after {timeout:?} waiting for {description}; the last points: {last:#?}"
                );
            }
            let waited = self.changed.wait_timeout(inner, remaining);
            inner = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Receives the points that one thread of a rank reaches, until the thread exits or is killed.
fn serve_connection(shared: &Weak<Shared>, stream: TcpStream) {
    // Otherwise each of the thousands of closed connections stays in TIME_WAIT for a minute.
    let _ = set_socket_linger(&stream, Some(Duration::ZERO));
    let stream = Arc::new(stream);
    for line in BufReader::new(&*stream).lines() {
        let point = line.ok().and_then(|line| parse_point(&line));
        let (Some(point), Some(shared)) = (point, shared.upgrade()) else {
            return;
        };
        shared.on_point_reached(point, ResumeGuard(Arc::clone(&stream)));
    }
}

fn parse_point(line: &str) -> Option<Point> {
    let mut fields = line.splitn(6, '\t');
    let mut next_number = || fields.next()?.parse::<u64>().ok();
    Some(Point {
        process: next_number()?,
        rank: next_number()?,
        generation: next_number()?,
        step: next_number()?,
        pid: u32::try_from(next_number()?).ok()?,
        name: fields.next()?.to_owned(),
    })
}

impl Failpoints {
    /// Listens on a loopback port. Ranks pass all points until [`pause_when`](Self::pause_when) is
    /// called.
    ///
    /// # Panics
    /// Panics if no port is free.
    #[must_use]
    pub fn new() -> Self {
        Self::bind("127.0.0.1")
    }

    /// Like [`new`](Self::new), but listens on an address that other machines can reach.
    ///
    /// # Panics
    /// Panics if the address does not belong to this machine.
    #[must_use]
    pub fn bind(ip: &str) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("bind a port");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::new(Shared::default());
        let weak = Arc::downgrade(&shared);
        // The thread exits on the first connection after `Failpoints` is closed or dropped, or with
        // the test process.
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept()
                && weak
                    .upgrade()
                    .is_some_and(|shared| !shared.lock().is_closed)
            {
                let shared = Weak::clone(&weak);
                thread::spawn(move || serve_connection(&shared, stream));
            }
        });
        Self { address, shared }
    }

    /// Refuses new connections. A rank on another machine connects once per point, which is slow.
    /// From now on, such a rank passes all points without reporting them.
    pub fn close(&self) {
        self.shared.lock().is_closed = true;
    }

    /// Returns the environment variable that points ranks to this server.
    #[must_use]
    pub fn env_var(&self) -> (&'static str, String) {
        ("MUSTER_RANK_HALT", self.address.to_string())
    }

    /// Arms a failpoint that pauses the next thread to reach a point that `predicate` accepts.
    #[must_use]
    pub fn pause_when(&self, predicate: impl Fn(&Point) -> bool + Send + 'static) -> Failpoint<'_> {
        let mut inner = self.shared.lock();
        inner.num_failpoints += 1;
        let id = inner.num_failpoints;
        inner.armed.push((id, Box::new(predicate)));
        let failpoints = self;
        Failpoint { failpoints, id }
    }

    /// Pauses the first process with this rank once it has applied `step` steps and computed its
    /// gradients for the next step. The job cannot advance while the process is paused.
    #[must_use]
    pub fn pause_at(&self, rank: u64, step: u64) -> Failpoint<'_> {
        self.pause_when(move |point| {
            (point.rank, point.step) == (rank, step) && point.name == "reduce"
        })
    }

    /// Calls `poll` until it returns `Some`. The job advances only one step between calls, however
    /// long they take, so the job cannot finish before the awaited condition holds.
    ///
    /// # Panics
    /// Panics if the timeout expires. The message includes `description`.
    #[track_caller]
    pub fn step_until<T>(
        &self,
        description: &str,
        timeout: Duration,
        mut poll: impl FnMut() -> Option<T>,
    ) -> T {
        let next = || self.pause_when(|point| point.rank == 0 && point.name == "reduce");
        let mut pause = next();
        let mut paused_rank = None;
        eventually(timeout, description, || {
            // No rank reaches a step while a new world is forming.
            if let Some(rank) = pause.try_take() {
                paused_rank = Some(rank);
            }
            let found = poll();
            if found.is_none() && paused_rank.is_some() {
                pause = next();
                paused_rank = None;
            }
            found
        })
    }

    /// Waits until a rank has reached a point that `predicate` accepts, including before this call.
    ///
    /// # Panics
    /// Panics if the timeout expires. The message includes `description`.
    #[track_caller]
    pub fn wait_for(
        &self,
        description: &str,
        timeout: Duration,
        predicate: impl Fn(&Point) -> bool,
    ) {
        self.shared.wait(description, timeout, |inner| {
            inner.reached.iter().any(&predicate).then_some(())
        });
    }

    /// Returns the points that ranks have reached, in the order received.
    #[must_use]
    pub fn reached_points(&self) -> Vec<Point> {
        self.shared.lock().reached.clone()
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
        inner.armed.retain(|(id, _)| *id != self.id);
        inner.paused_ranks.retain(|(id, _)| *id != self.id);
    }
}

impl Failpoint<'_> {
    /// Returns the paused rank, if one has arrived.
    fn try_take(&self) -> Option<PausedRank> {
        let mut inner = self.failpoints.shared.lock();
        let index = inner
            .paused_ranks
            .iter()
            .position(|(id, _)| *id == self.id)?;
        Some(inner.paused_ranks.remove(index).1)
    }

    /// Waits until a rank is paused.
    ///
    /// # Panics
    /// Panics if no rank arrives before the timeout. The message includes `description`.
    #[must_use]
    #[track_caller]
    pub fn wait(self, description: &str, timeout: Duration) -> PausedRank {
        self.failpoints.shared.wait(description, timeout, |inner| {
            let index = inner
                .paused_ranks
                .iter()
                .position(|(id, _)| *id == self.id)?;
            Some(inner.paused_ranks.remove(index).1)
        })
    }
}
