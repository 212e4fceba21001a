//! A bounded multi-producer queue with a separate limit per lane. A rank's inbox has one lane per
//! peer.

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
    /// Blocks while the lane holds at least [`MAX_WAITING`] items, until there is space, the queue
    /// is closed, or the deadline passes (`None`: no deadline). Used for messages.
    Wait(Option<Instant>),
}

/// The hard limit of items per lane. An arena of 64 Gi elements on two ranks needs half of it.
pub(crate) const MAX_QUEUED: usize = 1 << 20;

/// The backpressure limit: a rank that is busy computing buffers 64 MiB of full pieces per peer.
pub(crate) const MAX_WAITING: usize = 256;

/// The reason why a push failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushError {
    Full,
    Closed,
}

/// The outcome of waiting for items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Taken {
    Items,
    Closed,
    Interrupted,
    TimedOut,
}

#[derive(Debug)]
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    arrived: Condvar,
    space: Condvar,
    interrupted: AtomicBool,
}

#[derive(Debug)]
struct State<T> {
    items: VecDeque<T>,
    /// The number of queued items per lane.
    queued: Vec<usize>,
    is_closed: bool,
    /// The number of waiting threads. Notifying costs a system call even if there are none.
    num_asleep: usize,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let state = State {
            items: VecDeque::new(),
            queued: Vec::new(),
            is_closed: false,
            num_asleep: 0,
        };
        Self {
            state: Mutex::new(state),
            arrived: Condvar::new(),
            space: Condvar::new(),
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
            let until = match when_full {
                WhenFull::Fail if state.queued[lane] >= MAX_QUEUED => return Err(PushError::Full),
                WhenFull::Wait(until) if state.queued[lane] >= MAX_WAITING => until,
                _ => {
                    state.items.push_back(item);
                    state.queued[lane] += 1;
                    notify(&self.arrived, state);
                    return Ok(());
                }
            };
            state = wait(&self.space, state, until).ok_or(PushError::Full)?;
        }
        Err(PushError::Closed)
    }

    /// Appends all queued items to `into`, waiting until there is at least one.
    pub(crate) fn take(&self, into: &mut VecDeque<T>, until: Option<Instant>) -> Taken {
        let mut state = self.lock();
        loop {
            state = match self.take_from(state, into) {
                Ok(taken) => return taken,
                Err(state) => state,
            };
            match wait(&self.arrived, state, until) {
                Some(again) => state = again,
                None => return Taken::TimedOut,
            }
        }
    }

    /// Like [`Self::take`], but returns `None` instead of blocking.
    pub(crate) fn try_take(&self, into: &mut VecDeque<T>) -> Option<Taken> {
        self.take_from(self.lock(), into).ok()
    }

    fn take_from<'a>(
        &self,
        mut state: MutexGuard<'a, State<T>>,
        into: &mut VecDeque<T>,
    ) -> Result<Taken, MutexGuard<'a, State<T>>> {
        if self.is_interrupted() {
            Ok(Taken::Interrupted)
        } else if !state.items.is_empty() {
            into.append(&mut state.items);
            state.queued.fill(0);
            notify(&self.space, state);
            Ok(Taken::Items)
        } else if state.is_closed {
            Ok(Taken::Closed)
        } else {
            Err(state)
        }
    }

    /// Returns whether a push to this lane would succeed without blocking.
    pub(crate) fn has_space(&self, lane: usize) -> bool {
        self.lock()
            .queued
            .get(lane)
            .is_none_or(|queued| *queued < MAX_WAITING)
    }

    /// Rejects further items and discards the queued ones.
    pub(crate) fn clear(&self) {
        let forgotten = {
            let mut state = self.lock();
            state.is_closed = true;
            state.queued.fill(0);
            std::mem::take(&mut state.items)
        };
        self.arrived.notify_all();
        self.space.notify_all();
        drop(forgotten);
    }

    /// Makes every current and future [`Self::take`] return [`Taken::Interrupted`].
    pub(crate) fn interrupt(&self) {
        // Hold the lock so that no waiter can miss the flag between checking it and sleeping.
        let state = self.lock();
        self.interrupted.store(true, Ordering::SeqCst);
        drop(state);
        self.arrived.notify_all();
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
    if state.num_asleep > 0 {
        drop(state);
        condition.notify_all();
    }
}

/// Waits for `condition`. Returns `None` if the deadline has already passed.
fn wait<'a, T>(
    condition: &Condvar,
    mut state: MutexGuard<'a, State<T>>,
    until: Option<Instant>,
) -> Option<MutexGuard<'a, State<T>>> {
    let left = time_left(until)?;
    state.num_asleep += 1;
    (state, _) = condition
        .wait_timeout(state, left)
        .unwrap_or_else(PoisonError::into_inner);
    state.num_asleep -= 1;
    Some(state)
}

/// Returns the time until the deadline, or `None` if it has passed.
pub(crate) fn time_left(until: Option<Instant>) -> Option<Duration> {
    let left = until.map_or(Duration::MAX, |until| {
        until.saturating_duration_since(Instant::now())
    });
    (!left.is_zero()).then_some(left)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::thread;

    #[test]
    fn blocking_push_resumes_when_its_lane_has_space() {
        let queue = Arc::new(Queue::new());
        for item in 0..MAX_WAITING {
            queue
                .push(0, item, WhenFull::Wait(None))
                .expect("the queue has space");
        }
        let now = Some(Instant::now());
        assert_eq!(queue.push(0, 0, WhenFull::Wait(now)), Err(PushError::Full));
        queue
            .push(1, MAX_WAITING, WhenFull::Wait(now))
            .expect("the other lane has space");
        let pusher = thread::spawn({
            let queue = Arc::clone(&queue);
            move || queue.push(0, MAX_WAITING + 1, WhenFull::Wait(None))
        });
        let mut items = VecDeque::new();
        while items.len() < MAX_WAITING + 2 {
            assert_eq!(queue.take(&mut items, None), Taken::Items);
        }
        assert_eq!(pusher.join().expect("no panic"), Ok(()));
        assert!(items.into_iter().eq(0..MAX_WAITING + 2));
    }

    #[test]
    fn closing_and_interrupting_end_a_wait() {
        let queue = Arc::new(Queue::<u8>::new());
        let waiter = thread::spawn({
            let queue = Arc::clone(&queue);
            move || queue.take(&mut VecDeque::new(), None)
        });
        queue.interrupt();
        assert_eq!(waiter.join().expect("no panic"), Taken::Interrupted);

        let queue = Queue::new();
        queue
            .push(0, 7, WhenFull::Fail)
            .expect("the queue has space");
        queue.clear();
        assert_eq!(queue.push(0, 8, WhenFull::Fail), Err(PushError::Closed));
        assert_eq!(queue.take(&mut VecDeque::new(), None), Taken::Closed);
    }
}
