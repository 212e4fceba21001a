//! The state that all links of a rank share.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::group::Inbox;
use crate::membership::Membership;
use crate::values::Pool;

/// The machine of a rank.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Host {
    /// Of this world.
    pub(crate) num_ranks: usize,
    pub(crate) num_processors: usize,
}

impl Host {
    pub(super) fn has_spare_processors(self) -> bool {
        self.num_processors >= 2 * self.num_ranks
    }

    pub(super) fn is_crowded(self) -> bool {
        self.num_ranks > self.num_processors
    }
}

/// What the rank is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// Something else.
    Away,
    /// It moves frames.
    Attending,
    /// It waits for its inbox.
    Asleep,
}

/// What all links of a rank know.
#[derive(Debug)]
pub(super) struct Common {
    pub(super) membership: Membership,
    pub(super) host: Host,
    pub(super) detect: Duration,
    pub(super) inbox: Arc<Inbox>,
    /// For what they receive.
    pub(super) pool: Pool,
    pub(super) presence: AtomicU8,
}

impl Common {
    pub(super) fn presence(&self) -> Presence {
        [Presence::Away, Presence::Attending, Presence::Asleep]
            [usize::from(self.presence.load(SeqCst))]
    }

    pub(super) fn set_presence(&self, presence: Presence) {
        self.presence.store(presence as u8, SeqCst);
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code of ours panics while it holds a lock on a state that is half changed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
