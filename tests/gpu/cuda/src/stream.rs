//! Streams: queues of work, each run by its own thread.
//!
//! A stream starts work only when something waits for it or polls it. That is the latest moment
//! that CUDA allows. A consumer that does not wait for its producer therefore reads stale data on
//! every run, whatever the thread scheduling.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};

use crate::faults;
use crate::handles::lock;
use crate::status::{Status, Trap, violation};

/// Queueing more work than this blocks the host, as a full launch queue does.
const MAX_QUEUED: u64 = 1024;

/// One operation. It receives the stream's clock in nanoseconds, and adds its own duration.
type Work = Box<dyn FnOnce(&mut u64) -> Result<(), Trap> + Send>;

/// The first error of a context's work. It is sticky: no later work runs, and later calls fail.
pub(crate) type StickyError = Arc<OnceLock<Status>>;

pub(crate) struct Stream {
    pub(crate) gpu: usize,
    error: StickyError,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    work: VecDeque<Work>,
    num_queued: u64,
    /// The number of operations that something has waited for.
    num_demanded: u64,
    num_done: u64,
    is_closed: bool,
}

/// A point in a stream's work.
#[derive(Clone)]
pub(crate) struct Mark {
    stream: Arc<Stream>,
    position: u64,
}

impl Stream {
    pub(crate) fn start(gpu: usize, error: StickyError) -> Arc<Self> {
        let stream = Arc::new(Self {
            gpu,
            error,
            queue: Mutex::default(),
            changed: Condvar::new(),
        });
        let runner = Arc::clone(&stream);
        std::thread::spawn(move || runner.run());
        stream
    }

    /// Queues work, and returns the point after it.
    pub(crate) fn push(
        self: &Arc<Self>,
        work: impl FnOnce(&mut u64) -> Result<(), Trap> + Send + 'static,
    ) -> Mark {
        let mut queue = lock(&self.queue);
        queue.work.push_back(Box::new(work));
        queue.num_queued += 1;
        let position = queue.num_queued;
        let num_done = queue.num_done;
        drop(queue);
        if position - num_done > MAX_QUEUED {
            // The next call reports an error.
            let _ = self.mark(position - MAX_QUEUED / 2).wait();
        }
        self.mark(position)
    }

    /// Returns the point after all work that is queued now.
    pub(crate) fn end(self: &Arc<Self>) -> Mark {
        self.mark(lock(&self.queue).num_queued)
    }

    fn mark(self: &Arc<Self>, position: u64) -> Mark {
        let stream = Arc::clone(self);
        Mark { stream, position }
    }

    /// Lets the thread finish the queued work and exit.
    pub(crate) fn close(&self) {
        let mut queue = lock(&self.queue);
        queue.is_closed = true;
        queue.num_demanded = queue.num_queued;
        self.changed.notify_all();
    }

    pub(crate) fn has_exited(&self) -> bool {
        let queue = lock(&self.queue);
        queue.is_closed && queue.num_done == queue.num_queued
    }

    fn wait_until(&self, condition: impl Fn(&Queue) -> bool) -> MutexGuard<'_, Queue> {
        let queue = self
            .changed
            .wait_while(lock(&self.queue), |queue| !condition(queue));
        queue.expect("no thread has panicked")
    }

    fn run(&self) {
        let mut clock_ns = 0;
        loop {
            let mut queue = self.wait_until(|q| q.num_done < q.num_demanded || q.is_closed);
            let Some(work) = queue.work.pop_front() else {
                return;
            };
            drop(queue);
            if let Err(status) = self.execute(work, &mut clock_ns) {
                self.error.get_or_init(|| status);
            }
            lock(&self.queue).num_done += 1;
            self.changed.notify_all();
        }
    }

    fn execute(&self, work: Work, clock_ns: &mut u64) -> Result<(), Status> {
        self.check()?;
        faults::before_work(self.gpu)?;
        work(clock_ns)
            .map_err(|trap| violation(trap.status, format!("GPU {}: {}", self.gpu, trap.detail)))
    }

    fn check(&self) -> Result<(), Status> {
        self.error.get().copied().map_or(Ok(()), Err)
    }
}

impl Mark {
    /// Starts the work before this point. Returns `NotReady` if it has not completed yet.
    pub(crate) fn poll(&self) -> Result<(), Status> {
        let mut queue = lock(&self.stream.queue);
        if queue.num_demanded < self.position {
            queue.num_demanded = self.position;
            self.stream.changed.notify_all();
        }
        self.stream.check()?;
        if queue.num_done >= self.position {
            Ok(())
        } else {
            Err(Status::NotReady)
        }
    }

    /// Waits for the work before this point.
    pub(crate) fn wait(&self) -> Result<(), Status> {
        if self.poll() == Err(Status::NotReady) {
            drop(
                self.stream
                    .wait_until(|queue| queue.num_done >= self.position),
            );
        }
        self.stream.check()
    }
}
