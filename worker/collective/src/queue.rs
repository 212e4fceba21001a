//! A bounded multi-producer queue. Each item belongs to a *lane*, and each lane has its own limit.
//! A rank's inbox has one lane per peer.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The behavior of a push when its lane is full.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WhenFull {
    /// Fails at [`MAX_QUEUED`] items. Used for the frames of a collective: they share memory with
    /// vectors that are live anyway, and the protocol bounds their number. A rank that blocked here
    /// would stop reading, so two ranks could deadlock.
    Fail,
    /// Blocks while the lane holds at least [`BACKPRESSURE_LIMIT`] items, until there is space, the
    /// queue is closed, or the deadline passes (`None`: no deadline). Used for messages.
    Wait(Option<Instant>),
}

/// The hard limit of items per lane. An all-reduce of 64 Gi elements on two ranks queues half this
/// many.
pub(crate) const MAX_QUEUED: usize = 1 << 20;

/// The number of items at which a lane applies backpressure. With full-size frames, a busy rank
/// buffers up to 64 MiB per peer.
pub(crate) const BACKPRESSURE_LIMIT: usize = 256;

/// The reason why a push failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushError {
    Full,
    Closed,
}

/// The outcome of waiting for items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakeStatus {
    Items,
    Closed,
    Interrupted,
    TimedOut,
}

#[derive(Debug)]
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    not_empty: Condvar,
    not_full: Condvar,
    interrupted: AtomicBool,
}

#[derive(Debug)]
struct State<T> {
    items: VecDeque<T>,
    /// The number of queued items per lane.
    queued: Vec<usize>,
    is_closed: bool,
    /// The number of waiting threads. Notifying costs a system call even if there are none.
    num_waiters: usize,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let state = State {
            items: VecDeque::new(),
            queued: Vec::new(),
            is_closed: false,
            num_waiters: 0,
        };
        Self {
            state: Mutex::new(state),
            not_empty: Condvar::new(),
            not_full: Condvar::new(),
            interrupted: AtomicBool::new(false),
        }
    }

    /// Appends an item, preserving the order within its lane.
    pub(crate) fn push(&self, lane: usize, item: T, when_full: WhenFull) -> Result<(), PushError> {
        let mut state = self.lock();
        if state.queued.len() <= lane {
            state.queued.resize(lane + 1, 0);
        }
        while !state.is_closed {
            let deadline = match when_full {
                WhenFull::Fail if state.queued[lane] >= MAX_QUEUED => return Err(PushError::Full),
                WhenFull::Wait(deadline) if state.queued[lane] >= BACKPRESSURE_LIMIT => deadline,
                _ => {
                    state.items.push_back(item);
                    state.queued[lane] += 1;
                    notify(&self.not_empty, state);
                    return Ok(());
                }
            };
            state = wait(&self.not_full, state, deadline).ok_or(PushError::Full)?;
        }
        Err(PushError::Closed)
    }

    /// Appends all queued items to `into`, waiting until there is at least one.
    pub(crate) fn take(&self, into: &mut VecDeque<T>, deadline: Option<Instant>) -> TakeStatus {
        let mut state = self.lock();
        loop {
            state = match self.take_from(state, into) {
                Ok(status) => return status,
                Err(state) => state,
            };
            match wait(&self.not_empty, state, deadline) {
                Some(guard) => state = guard,
                None => return TakeStatus::TimedOut,
            }
        }
    }

    /// Like [`Self::take`], but returns `None` instead of blocking.
    pub(crate) fn try_take(&self, into: &mut VecDeque<T>) -> Option<TakeStatus> {
        self.take_from(self.lock(), into).ok()
    }

    fn take_from<'a>(
        &self,
        mut state: MutexGuard<'a, State<T>>,
        into: &mut VecDeque<T>,
    ) -> Result<TakeStatus, MutexGuard<'a, State<T>>> {
        if self.is_interrupted() {
            Ok(TakeStatus::Interrupted)
        } else if !state.items.is_empty() {
            into.append(&mut state.items);
            state.queued.fill(0);
            notify(&self.not_full, state);
            Ok(TakeStatus::Items)
        } else if state.is_closed {
            Ok(TakeStatus::Closed)
        } else {
            Err(state)
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().items.is_empty()
    }

    /// Returns whether a push to this lane would succeed without blocking.
    pub(crate) fn has_space(&self, lane: usize) -> bool {
        self.lock()
            .queued
            .get(lane)
            .is_none_or(|queued| *queued < BACKPRESSURE_LIMIT)
    }

    /// Rejects further items and discards the queued ones.
    pub(crate) fn clear(&self) {
        let discarded = {
            let mut state = self.lock();
            state.is_closed = true;
            state.queued.fill(0);
            std::mem::take(&mut state.items)
        };
        self.not_empty.notify_all();
        self.not_full.notify_all();
        drop(discarded);
    }

    /// Makes every current and future [`Self::take`] return [`TakeStatus::Interrupted`].
    pub(crate) fn interrupt(&self) {
        // Hold the lock so that no waiter can miss the flag between checking it and sleeping.
        let state = self.lock();
        self.interrupted.store(true, Ordering::SeqCst);
        drop(state);
        self.not_empty.notify_all();
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::SeqCst)
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        // Ignore poisoning: this crate never panics with the protected state partially updated.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn notify<T>(condition: &Condvar, state: MutexGuard<'_, State<T>>) {
    if state.num_waiters > 0 {
        drop(state);
        condition.notify_all();
    }
}

/// Waits for `condition`. Returns `None` if the deadline has already passed.
fn wait<'a, T>(
    condition: &Condvar,
    mut state: MutexGuard<'a, State<T>>,
    deadline: Option<Instant>,
) -> Option<MutexGuard<'a, State<T>>> {
    let remaining = time_left(deadline)?;
    state.num_waiters += 1;
    (state, _) = condition
        .wait_timeout(state, remaining)
        .unwrap_or_else(PoisonError::into_inner);
    state.num_waiters -= 1;
    Some(state)
}

/// Returns the time until the deadline, or `None` if it has passed.
pub(crate) fn time_left(deadline: Option<Instant>) -> Option<Duration> {
    let remaining = deadline.map_or(Duration::MAX, |deadline| {
        deadline.saturating_duration_since(Instant::now())
    });
    (!remaining.is_zero()).then_some(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::thread;

    #[test]
    fn blocking_push_resumes_when_its_lane_has_space() {
        let queue = Arc::new(Queue::new());
        for item in 0..BACKPRESSURE_LIMIT {
            queue
                .push(0, item, WhenFull::Wait(None))
                .expect("the queue has space");
        }
        let now = Some(Instant::now());
        assert_eq!(queue.push(0, 0, WhenFull::Wait(now)), Err(PushError::Full));
        queue
            .push(1, BACKPRESSURE_LIMIT, WhenFull::Wait(now))
            .expect("the other lane has space");
        let pusher = thread::spawn({
            let queue = Arc::clone(&queue);
            move || queue.push(0, BACKPRESSURE_LIMIT + 1, WhenFull::Wait(None))
        });
        let mut items = VecDeque::new();
        while items.len() < BACKPRESSURE_LIMIT + 2 {
            assert_eq!(queue.take(&mut items, None), TakeStatus::Items);
        }
        assert_eq!(pusher.join().expect("no panic"), Ok(()));
        assert!(items.into_iter().eq(0..BACKPRESSURE_LIMIT + 2));
    }

    #[test]
    fn closing_and_interrupting_end_a_wait() {
        let queue = Arc::new(Queue::<u8>::new());
        let waiter = thread::spawn({
            let queue = Arc::clone(&queue);
            move || queue.take(&mut VecDeque::new(), None)
        });
        queue.interrupt();
        assert_eq!(waiter.join().expect("no panic"), TakeStatus::Interrupted);

        let queue = Queue::new();
        queue
            .push(0, 7, WhenFull::Fail)
            .expect("the queue has space");
        queue.clear();
        assert_eq!(queue.push(0, 8, WhenFull::Fail), Err(PushError::Closed));
        assert_eq!(queue.take(&mut VecDeque::new(), None), TakeStatus::Closed);
    }
}
