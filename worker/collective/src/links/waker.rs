//! [`Waker`], which interrupts a link thread's wait.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use rustix::event::{EventfdFlags, eventfd};

use crate::error::Error;

/// Wakes one link thread, which then checks all its links.
#[derive(Debug)]
pub(super) struct Waker {
    event: OwnedFd,
    /// Whether the thread might miss an incoming frame, so the rank must wake it before sleeping.
    is_needed: AtomicBool,
}

impl Waker {
    pub(super) fn new() -> Result<Self, Error> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        Ok(Self {
            event: event.map_err(|error| Error::system("create an eventfd")(error.into()))?,
            is_needed: AtomicBool::new(true),
        })
    }

    pub(super) fn wake(&self) {
        // The write fails only if a wakeup is already pending.
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }

    /// Wakes the thread unless it is already watching all its links for a sleeping rank.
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
