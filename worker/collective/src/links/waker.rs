//! [`Waker`], which interrupts a thread that waits on sockets.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use rustix::event::{EventfdFlags, eventfd};

use crate::error::Error;

/// Wakes one thread, which then checks all its links.
#[derive(Debug)]
pub(super) struct Waker {
    event: OwnedFd,
    /// Whether the thread would miss a frame unless another thread wakes it.
    is_needed: AtomicBool,
}

impl Waker {
    pub(super) fn new() -> Result<Self, Error> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        Ok(Self {
            event: event.map_err(|error| Error::system("create an eventfd")(error.into()))?,
            is_needed: AtomicBool::new(false),
        })
    }

    pub(super) fn wake(&self) {
        // The write fails only if a wakeup is already pending.
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }

    /// Wakes the thread if it has requested a wakeup with [`Self::set_needed`].
    pub(super) fn wake_if_needed(&self) {
        if self.is_needed.load(SeqCst) {
            self.wake();
        }
    }

    pub(super) fn set_needed(&self, is_needed: bool) {
        self.is_needed.store(is_needed, SeqCst);
    }

    /// Consumes the pending wakeups.
    pub(super) fn reset(&self) {
        let _ = rustix::io::read(&self.event, &mut [0; 8]);
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}
