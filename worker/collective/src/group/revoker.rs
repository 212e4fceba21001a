//! [`Revoker`], which cancels a group's operations from another thread.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::Inbox;
use crate::queue::Queue;

/// A handle that permanently cancels (revokes) one group from any thread.
#[derive(Clone)]
pub struct Revoker {
    inbox: Arc<Inbox>,
    is_claimed: Arc<AtomicBool>,
}

impl Default for Revoker {
    fn default() -> Self {
        Self {
            inbox: Arc::new(Queue::new()),
            is_claimed: Arc::default(),
        }
    }
}

impl Revoker {
    /// Makes the current operation and all later ones return
    /// [`Error::Revoked`](crate::Error::Revoked).
    pub fn revoke(&self) {
        self.inbox.interrupt();
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.inbox.is_interrupted()
    }

    pub(crate) fn inbox(&self) -> Arc<Inbox> {
        Arc::clone(&self.inbox)
    }

    /// Claims the revoker for a group. Returns `false` if another group already claimed it.
    pub(crate) fn claim(&self) -> bool {
        !self.is_claimed.swap(true, Ordering::SeqCst)
    }
}

impl fmt::Debug for Revoker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Revoker(revoked: {})", self.is_revoked())
    }
}
