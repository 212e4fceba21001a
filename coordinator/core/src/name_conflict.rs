//! Detects two running workers with the same name.

use muster_cluster::Timeouts;
use muster_cluster::command::Node;
use muster_cluster::ids::WorkerName;

use crate::io::Now;
use crate::links::Links;

/// How long after its last message a worker may still reconnect. This allows for the old connection
/// to time out, and for the pauses between connection attempts.
const RECONNECT_WINDOW_MS: u64 = 10_000;

/// An existing worker whose name a new worker is trying to register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameConflict {
    /// The host that the existing worker registered with.
    pub host: String,
    /// The time of the worker's last message, on the leader's monotonic clock. If the worker's
    /// stream has closed, this is the time at which the leader lost contact.
    pub last_seen_ms: u64,
    /// Whether the worker's stream is open.
    pub is_connected: bool,
}

impl NameConflict {
    /// Returns the error message for the worker that is refused.
    #[must_use]
    pub fn error_message(&self, name: &str) -> String {
        format!(
            "a worker named {name} is already running at {}, and worker names must be \
             unique: choose another name with --name, or stop that worker first",
            self.host
        )
    }

    /// Returns the worker on another machine that has just registered this name, if any. This
    /// happens if two workers connect at the same time.
    pub(crate) fn concurrent(
        links: &Links,
        name: &WorkerName,
        node: &Node,
        timeouts: Timeouts,
        now: Now,
    ) -> Option<Self> {
        let link = links.get_by_worker(name).map(|(_, link)| link);
        let link = link.filter(|link| link.node.host != node.host)?;
        may_reconnect(link.last_seen_ms, timeouts, now).then(|| Self {
            host: link.node.host.clone(),
            last_seen_ms: link.last_seen_ms,
            is_connected: true,
        })
    }
}

/// Whether a worker whose last message arrived at `last_seen_ms` may still reconnect.
pub(crate) fn may_reconnect(last_seen_ms: u64, timeouts: Timeouts, now: Now) -> bool {
    let silent_ms = now.monotonic_ms.saturating_sub(last_seen_ms);
    silent_ms <= timeouts.detect_ms.max(RECONNECT_WINDOW_MS)
}
