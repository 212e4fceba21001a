//! The thread that owns a communicator, and the handle through which other threads control it.
//!
//! All communicator calls are made from one thread, on which the device's context is current. The
//! thread polls instead of blocking in a call, so it reacts to an abort within microseconds. It
//! makes no decisions itself.
//!
//! ```text
//! Starting --connected--> Ready --close--> Ended
//!     \                     |                ^
//!      \---- a failure ---> Failed --abort--/
//! ```

mod connecting;

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{BulkError, Transfer};

pub(crate) use connecting::connected;

/// A communicator and its stream, driven by the communicator thread.
pub(crate) trait TransferEngine {
    /// Returns whether all ranks are connected.
    fn is_connected(&mut self) -> Result<bool, BulkError>;

    /// Queues or executes a transfer. Returns early once `stop` is set.
    fn begin(&mut self, transfer: &Transfer, stop: &StopFlag) -> Result<(), BulkError>;

    /// Returns the number of completed transfers.
    fn num_completed(&mut self) -> Result<u64, BulkError>;

    /// Aborts the communicator, even if it is blocked. Returns `true` once nothing accesses the
    /// regions, or `false` if that takes too long.
    fn abort(self) -> bool;

    /// Shuts down the communicator together with the other ranks. Aborts instead if `stop` is set
    /// or `until` passes.
    fn close(self, stop: &StopFlag, until: Instant) -> bool;
}

/// A flag that is set when an abort is requested.
#[derive(Debug, Default)]
pub(crate) struct StopFlag(AtomicBool);

impl StopFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// The number of initial polls without sleeping. A transfer between devices on one host takes tens
/// of microseconds, about as long as waking a sleeping thread.
const NUM_BUSY_POLLS: u32 = 200;

/// The sleep between later polls. A new transfer interrupts it.
const POLL_SLEEP: Duration = Duration::from_micros(50);

/// Backoff for a polling thread: busy-polls first, then sleeps between polls.
#[derive(Debug, Default)]
pub(crate) struct PollBackoff {
    num_polls: u32,
}

impl PollBackoff {
    /// Returns the time to sleep before the next poll.
    fn delay(&mut self) -> Duration {
        self.num_polls = self.num_polls.saturating_add(1);
        if self.num_polls <= NUM_BUSY_POLLS {
            Duration::ZERO
        } else {
            POLL_SLEEP
        }
    }

    pub(crate) fn wait(&mut self) {
        match self.delay() {
            Duration::ZERO => thread::yield_now(),
            delay => thread::park_timeout(delay),
        }
    }
}

#[derive(Debug)]
enum Phase {
    Starting,
    Ready,
    Failed(BulkError),
    /// The communicator has shut down, and nothing accesses the regions of its transfers.
    Ended,
    /// The library did not shut down and may still access the regions.
    Stuck,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    /// The transfers that the thread has not started yet.
    queued: VecDeque<Transfer>,
    num_completed: u64,
    /// The deadline of a clean shutdown, once one is requested.
    close: Option<Instant>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    stop: StopFlag,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    /// Waits for a state change or `until`. The flag is `false` if `until` had already passed.
    fn wait<'a>(
        &'a self,
        state: MutexGuard<'a, State>,
        until: Instant,
    ) -> (MutexGuard<'a, State>, bool) {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return (state, false);
        }
        let waited = self.changed.wait_timeout(state, left);
        (waited.unwrap_or_else(PoisonError::into_inner).0, true)
    }
}

/// A handle to the thread. Dropping it aborts the communicator without joining the thread.
pub(crate) struct CommunicatorThread {
    shared: Arc<Shared>,
    num_begun: u64,
    thread: Option<JoinHandle<()>>,
}

impl CommunicatorThread {
    /// Spawns the thread, which creates its engine by calling `make`.
    pub(crate) fn start<E: TransferEngine>(
        make: impl FnOnce(&StopFlag) -> Result<E, BulkError> + Send + 'static,
    ) -> Result<Self, BulkError> {
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                phase: Phase::Starting,
                queued: VecDeque::new(),
                num_completed: 0,
                close: None,
            }),
            changed: Condvar::new(),
            stop: StopFlag::default(),
        });
        let theirs = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("communicator".to_owned())
            .spawn(move || run(&theirs, make))
            .map_err(|error| BulkError::new(format!("could not start a thread: {error}")))?;
        Ok(Self {
            shared,
            num_begun: 0,
            thread: Some(thread),
        })
    }

    /// Waits up to `at_most` for all ranks to connect, and returns whether they have.
    pub(crate) fn wait_ready(&self, at_most: Duration) -> Result<bool, BulkError> {
        let until = Instant::now() + at_most;
        let mut state = self.shared.lock();
        loop {
            match &state.phase {
                Phase::Ready => return Ok(true),
                Phase::Starting => {}
                phase => return Err(ended(phase)),
            }
            let (again, has_time) = self.shared.wait(state, until);
            state = again;
            if !has_time {
                return Ok(false);
            }
        }
    }

    /// Submits a transfer and returns its sequence number.
    pub(crate) fn begin(&mut self, transfer: Transfer) -> Result<u64, BulkError> {
        let mut state = self.shared.lock();
        match &state.phase {
            Phase::Starting | Phase::Ready if state.close.is_none() => {}
            phase => return Err(ended(phase)),
        }
        state.queued.push_back(transfer);
        drop(state);
        self.shared.changed.notify_all();
        self.num_begun += 1;
        Ok(self.num_begun)
    }

    /// Waits up to `at_most` for a transfer, and returns whether it has completed.
    pub(crate) fn wait(&self, number: u64, at_most: Duration) -> Result<bool, BulkError> {
        let until = Instant::now() + at_most;
        let mut state = self.shared.lock();
        loop {
            if state.num_completed >= number {
                return Ok(true);
            }
            match &state.phase {
                Phase::Starting | Phase::Ready => {}
                phase => return Err(ended(phase)),
            }
            let (again, has_time) = self.shared.wait(state, until);
            state = again;
            if !has_time {
                return Ok(false);
            }
        }
    }

    /// Aborts and waits up to `at_most` for the regions to be released. Returns whether they were.
    pub(crate) fn abort(&mut self, at_most: Duration) -> bool {
        self.stop();
        self.join(at_most)
    }

    /// Shuts down the communicator cleanly, or aborts it if that takes longer than `at_most`.
    pub(crate) fn close(&mut self, at_most: Duration) {
        let until = Instant::now() + at_most;
        self.shared.update(|state| state.close = Some(until));
        if !self.join(at_most) {
            self.abort(at_most);
        }
    }

    fn stop(&self) {
        // Hold the lock so that the thread cannot miss the flag between checking it and sleeping.
        let state = self.shared.lock();
        self.shared.stop.0.store(true, Ordering::SeqCst);
        drop(state);
        self.shared.changed.notify_all();
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    fn join(&mut self, at_most: Duration) -> bool {
        let until = Instant::now() + at_most;
        let mut state = self.shared.lock();
        let is_free = loop {
            match state.phase {
                Phase::Ended => break true,
                Phase::Stuck => break false,
                _ => {}
            }
            let (again, has_time) = self.shared.wait(state, until);
            state = again;
            if !has_time {
                // Do not join the thread: it is stuck in a library call.
                return false;
            }
        };
        drop(state);
        if let Some(thread) = self.thread.take() {
            // The thread has set its final phase, which also reflects a panic.
            let _ = thread.join();
        }
        is_free
    }
}

impl Drop for CommunicatorThread {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for CommunicatorThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.shared.lock();
        let (begun, completed) = (self.num_begun, state.num_completed);
        write!(
            f,
            "CommunicatorThread({:?}, {completed} of {begun} complete)",
            state.phase
        )
    }
}

/// Returns the error for a call made in a phase that accepts no calls.
fn ended(phase: &Phase) -> BulkError {
    match phase {
        Phase::Failed(error) => error.clone(),
        _ => BulkError::new("the communicator was shut down"),
    }
}

/// Runs the thread's main function.
fn run<E: TransferEngine>(shared: &Shared, make: impl FnOnce(&StopFlag) -> Result<E, BulkError>) {
    // The guard keeps other threads from waiting for this one after a panic.
    let _guard = PanicGuard(shared);
    let mut engine = match make(&shared.stop) {
        Ok(engine) => engine,
        Err(error) => {
            shared.update(|state| state.phase = Phase::Failed(error));
            await_stop(shared);
            return shared.update(|state| state.phase = Phase::Ended);
        }
    };
    let is_free = match serve(shared, &mut engine) {
        Ok(Some(until)) => engine.close(&shared.stop, until),
        Ok(None) => engine.abort(),
        Err(error) => {
            shared.update(|state| state.phase = Phase::Failed(error));
            // The transfers own the regions until the caller requests a shutdown.
            await_stop(shared);
            engine.abort()
        }
    };
    let last = if is_free { Phase::Ended } else { Phase::Stuck };
    shared.update(|state| state.phase = last);
}

/// Marks the communicator as stuck if the thread panics, because its regions may still be in use.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        self.0.update(|state| {
            if !matches!(state.phase, Phase::Ended) {
                state.phase = Phase::Stuck;
            }
        });
    }
}

fn await_stop(shared: &Shared) {
    let mut state = shared.lock();
    while !shared.stop.is_set() && state.close.is_none() {
        let waited = shared.changed.wait(state);
        state = waited.unwrap_or_else(PoisonError::into_inner);
    }
}

/// Connects, then executes transfers until a shutdown is requested. Returns the deadline of a clean
/// shutdown, or `None` for an abort.
fn serve<E: TransferEngine>(shared: &Shared, engine: &mut E) -> Result<Option<Instant>, BulkError> {
    let mut backoff = PollBackoff::default();
    while !engine.is_connected()? {
        if shared.stop.is_set() {
            return Ok(None);
        }
        backoff.wait();
    }
    shared.update(|state| state.phase = Phase::Ready);
    let (mut num_begun, mut num_completed) = (0, 0);
    let mut backoff = PollBackoff::default();
    loop {
        if shared.stop.is_set() {
            return Ok(None);
        }
        let mut state = shared.lock();
        if let Some(transfer) = state.queued.pop_front() {
            drop(state);
            engine.begin(&transfer, &shared.stop)?;
            num_begun += 1;
            backoff = PollBackoff::default();
            continue;
        }
        if num_completed == num_begun {
            if let Some(until) = state.close {
                return Ok(Some(until));
            }
            if !shared.stop.is_set() {
                // Nothing is in flight, so sleep until a new transfer or a shutdown request
                // arrives.
                drop(shared.changed.wait(state));
            }
            continue;
        }
        drop(state);
        let now_completed = engine.num_completed()?;
        if now_completed > num_completed {
            num_completed = now_completed;
            shared.update(|state| state.num_completed = now_completed);
            backoff = PollBackoff::default();
            continue;
        }
        match backoff.delay() {
            Duration::ZERO => thread::yield_now(),
            delay => {
                let state = shared.lock();
                if state.queued.is_empty() && !shared.stop.is_set() {
                    drop(shared.changed.wait_timeout(state, delay));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
