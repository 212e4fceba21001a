//! The thread that owns a communicator (a connection among devices, as in NCCL), and the handle
//! through which other threads control that thread.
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

use super::{DeviceTransportError, Transfer};

pub use connecting::wait_connected;

/// A communicator and its stream, driven by the communicator thread.
pub trait TransferEngine {
    /// Returns whether all ranks are connected.
    fn is_connected(&mut self) -> Result<bool, DeviceTransportError>;

    /// Queues or executes a transfer. Returns early once `stop` is set.
    fn begin(&mut self, transfer: &Transfer, stop: &StopFlag) -> Result<(), DeviceTransportError>;

    /// Returns the number of completed transfers.
    fn num_completed(&mut self) -> Result<u64, DeviceTransportError>;

    /// Aborts the communicator, even if it is blocked. Returns `true` once nothing accesses the
    /// regions, or `false` if that takes too long.
    fn abort(self) -> bool;

    /// Shuts down the communicator together with the other ranks. Aborts instead if `stop` is set
    /// or `deadline` passes.
    fn close(self, stop: &StopFlag, deadline: Instant) -> bool;
}

/// A flag that is set when an abort is requested.
#[derive(Debug, Default)]
pub struct StopFlag(AtomicBool);

impl StopFlag {
    pub fn is_set(&self) -> bool {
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
pub struct PollBackoff {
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

    pub fn wait(&mut self) {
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
    Failed(DeviceTransportError),
    /// The communicator has shut down, and nothing accesses the regions of its transfers.
    Stopped,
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
    close_deadline: Option<Instant>,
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

    /// Waits for a state change or `deadline`. Returns the guard, and `false` if `deadline` had
    /// already passed.
    fn wait<'a>(
        &'a self,
        state: MutexGuard<'a, State>,
        deadline: Instant,
    ) -> (MutexGuard<'a, State>, bool) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return (state, false);
        }
        let waited = self.changed.wait_timeout(state, remaining);
        (waited.unwrap_or_else(PoisonError::into_inner).0, true)
    }
}

/// A handle to the thread. Dropping it aborts the communicator without joining the thread.
pub struct CommunicatorThread {
    shared: Arc<Shared>,
    num_started: u64,
    thread: Option<JoinHandle<()>>,
}

impl CommunicatorThread {
    /// Spawns the thread, which creates its engine by calling `create_engine`.
    pub fn start<E: TransferEngine>(
        create_engine: impl FnOnce(&StopFlag) -> Result<E, DeviceTransportError> + Send + 'static,
    ) -> Result<Self, DeviceTransportError> {
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                phase: Phase::Starting,
                queued: VecDeque::new(),
                num_completed: 0,
                close_deadline: None,
            }),
            changed: Condvar::new(),
            stop: StopFlag::default(),
        });
        let thread_shared = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("communicator".to_owned())
            .spawn(move || run(&thread_shared, create_engine))
            .map_err(|error| {
                DeviceTransportError::new(format!("could not start a thread: {error}"))
            })?;
        Ok(Self {
            shared,
            num_started: 0,
            thread: Some(thread),
        })
    }

    /// Waits up to `timeout` for all ranks to connect, and returns whether they have.
    pub fn wait_ready(&self, timeout: Duration) -> Result<bool, DeviceTransportError> {
        let deadline = Instant::now() + timeout;
        let mut state = self.shared.lock();
        loop {
            match &state.phase {
                Phase::Ready => return Ok(true),
                Phase::Starting => {}
                phase => return Err(phase_error(phase)),
            }
            let (guard, has_time) = self.shared.wait(state, deadline);
            state = guard;
            if !has_time {
                return Ok(false);
            }
        }
    }

    /// Submits a transfer and returns its sequence number.
    pub fn begin(&mut self, transfer: Transfer) -> Result<u64, DeviceTransportError> {
        let mut state = self.shared.lock();
        match &state.phase {
            Phase::Starting | Phase::Ready if state.close_deadline.is_none() => {}
            phase => return Err(phase_error(phase)),
        }
        state.queued.push_back(transfer);
        drop(state);
        self.shared.changed.notify_all();
        self.num_started += 1;
        Ok(self.num_started)
    }

    /// Waits up to `timeout` for a transfer, and returns whether it has completed.
    pub fn wait(&self, sequence: u64, timeout: Duration) -> Result<bool, DeviceTransportError> {
        let deadline = Instant::now() + timeout;
        let mut state = self.shared.lock();
        loop {
            if state.num_completed >= sequence {
                return Ok(true);
            }
            match &state.phase {
                Phase::Starting | Phase::Ready => {}
                phase => return Err(phase_error(phase)),
            }
            let (guard, has_time) = self.shared.wait(state, deadline);
            state = guard;
            if !has_time {
                return Ok(false);
            }
        }
    }

    /// Aborts and waits up to `timeout` for the regions to be released. Returns whether they were.
    pub fn abort(&mut self, timeout: Duration) -> bool {
        self.stop();
        self.join(timeout)
    }

    /// Shuts down the communicator cleanly, or aborts it if that takes longer than `timeout`.
    pub fn close(&mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        self.shared
            .update(|state| state.close_deadline = Some(deadline));
        if !self.join(timeout) {
            self.abort(timeout);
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

    fn join(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut state = self.shared.lock();
        let is_released = loop {
            match state.phase {
                Phase::Stopped => break true,
                Phase::Stuck => break false,
                _ => {}
            }
            let (guard, has_time) = self.shared.wait(state, deadline);
            state = guard;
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
        is_released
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
        let started = self.num_started;
        let completed = state.num_completed;
        write!(
            f,
            "CommunicatorThread({:?}, {completed} of {started} complete)",
            state.phase
        )
    }
}

/// Returns the error for a call made in a phase that accepts no calls.
fn phase_error(phase: &Phase) -> DeviceTransportError {
    match phase {
        Phase::Failed(error) => error.clone(),
        _ => DeviceTransportError::new("the communicator was shut down"),
    }
}

/// The thread's main function.
fn run<E: TransferEngine>(
    shared: &Shared,
    create_engine: impl FnOnce(&StopFlag) -> Result<E, DeviceTransportError>,
) {
    // The guard keeps other threads from waiting for this one after a panic.
    let _guard = PanicGuard(shared);
    let mut engine = match create_engine(&shared.stop) {
        Ok(engine) => engine,
        Err(error) => {
            shared.update(|state| state.phase = Phase::Failed(error));
            await_stop(shared);
            return shared.update(|state| state.phase = Phase::Stopped);
        }
    };
    let is_released = match serve(shared, &mut engine) {
        Ok(Some(deadline)) => engine.close(&shared.stop, deadline),
        Ok(None) => engine.abort(),
        Err(error) => {
            shared.update(|state| state.phase = Phase::Failed(error));
            // The regions count as in use until the caller requests a shutdown.
            await_stop(shared);
            engine.abort()
        }
    };
    let final_phase = if is_released {
        Phase::Stopped
    } else {
        Phase::Stuck
    };
    shared.update(|state| state.phase = final_phase);
}

/// Marks the communicator as stuck if the thread panics, because its regions may still be in use.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        self.0.update(|state| {
            if !matches!(state.phase, Phase::Stopped) {
                state.phase = Phase::Stuck;
            }
        });
    }
}

fn await_stop(shared: &Shared) {
    let mut state = shared.lock();
    while !shared.stop.is_set() && state.close_deadline.is_none() {
        let waited = shared.changed.wait(state);
        state = waited.unwrap_or_else(PoisonError::into_inner);
    }
}

/// Connects, then executes transfers until a shutdown is requested. Returns the deadline of a clean
/// shutdown, or `None` for an abort.
fn serve<E: TransferEngine>(
    shared: &Shared,
    engine: &mut E,
) -> Result<Option<Instant>, DeviceTransportError> {
    let mut backoff = PollBackoff::default();
    while !engine.is_connected()? {
        if shared.stop.is_set() {
            return Ok(None);
        }
        backoff.wait();
    }
    shared.update(|state| state.phase = Phase::Ready);
    let mut num_started = 0;
    let mut num_completed = 0;
    let mut backoff = PollBackoff::default();
    loop {
        if shared.stop.is_set() {
            return Ok(None);
        }
        let mut state = shared.lock();
        if let Some(transfer) = state.queued.pop_front() {
            drop(state);
            engine.begin(&transfer, &shared.stop)?;
            num_started += 1;
            backoff = PollBackoff::default();
            continue;
        }
        if num_completed == num_started {
            if let Some(deadline) = state.close_deadline {
                return Ok(Some(deadline));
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
