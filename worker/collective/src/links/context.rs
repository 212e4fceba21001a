//! State that is shared by all of a rank's links (its connections to peers).

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::waker::Waker;
use crate::group::Inbox;
use crate::membership::Membership;
use crate::values::Pool;

/// The machine on which a rank runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Host {
    /// The number of this group's ranks that run on the machine.
    pub(crate) num_ranks: usize,
    pub(crate) num_cpus: usize,
}

impl Host {
    pub(super) fn has_spare_cpus(self) -> bool {
        self.num_cpus >= 2 * self.num_ranks
    }

    pub(super) fn is_oversubscribed(self) -> bool {
        self.num_ranks > self.num_cpus
    }

    /// Lengthens a polling interval in proportion to the ranks beyond 16 per CPU. Their wakeups
    /// would otherwise leave little time for anything else.
    pub(crate) fn scale_interval(self, interval: Duration) -> Duration {
        interval * self.num_ranks.div_ceil(16 * self.num_cpus).max(1) as u32
    }
}

/// The rank's current activity, which determines whether the link threads must perform the IO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RankActivity {
    /// The rank is doing other work, such as computing.
    Busy,
    /// The rank is polling the links and moves frames itself.
    Polling,
    /// The rank is blocked on its inbox.
    Asleep,
}

/// The configuration and state that all links of a rank share.
#[derive(Debug)]
pub(super) struct LinkContext {
    pub(super) membership: Membership,
    pub(super) host: Host,
    pub(super) detect_timeout: Duration,
    pub(super) inbox: Arc<Inbox>,
    /// The buffer pool for received vectors.
    pub(super) pool: Pool,
    /// Wakes the rank while it blocks on its sockets.
    pub(super) rank_waker: Waker,
    pub(super) activity: AtomicU8,
}

impl LinkContext {
    pub(super) fn activity(&self) -> RankActivity {
        [
            RankActivity::Busy,
            RankActivity::Polling,
            RankActivity::Asleep,
        ][usize::from(self.activity.load(SeqCst))]
    }

    pub(super) fn set_activity(&self, activity: RankActivity) {
        self.activity.store(activity as u8, SeqCst);
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Ignore poisoning: this crate never panics with the protected state partially updated.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
