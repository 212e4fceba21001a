//! Detects two running workers with the same name.

use muster_cluster::command::Node;
use muster_cluster::ids::WorkerName;
use muster_proto::v1;

use crate::coordinator::{Coordinator, Now};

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
}

impl Coordinator {
    /// Returns another worker that has the same name as the connecting one and may still be
    /// running. Returns `None` if there is no such worker, or if its last message is older than the
    /// reconnect window.
    #[must_use]
    pub fn find_name_conflict(&self, hello: &v1::RegisterWorker, now: Now) -> Option<NameConflict> {
        let name = WorkerName::new(&hello.worker).ok()?;
        let is_other =
            |node: &Node| (node.incarnation.0, &node.host) != (hello.incarnation, &hello.host);
        let link = self.leader.worker_link(&name);
        let (host, last_seen_ms) = if let Some(link) = link {
            is_other(&link.node).then(|| (link.node.host.clone(), link.last_seen_ms))?
        } else {
            // The registered worker may still be connecting to this leader. If it is on the same
            // machine, however, the new worker is the same daemon after a restart.
            let node = self
                .state()
                .nodes
                .get(&name)
                .filter(|node| is_other(node))?;
            let since = self.leader.silent_since_ms(&name)?;
            (node.host != hello.host).then(|| (node.host.clone(), since))?
        };
        self.may_reconnect(last_seen_ms, now)
            .then_some(NameConflict {
                host,
                last_seen_ms,
                is_connected: link.is_some(),
            })
    }

    /// Returns the worker on another machine that has just registered this name, if any. This
    /// happens if two workers connect at the same time.
    pub(crate) fn concurrent_name_conflict(
        &self,
        name: &WorkerName,
        node: &Node,
        now: Now,
    ) -> Option<NameConflict> {
        let link = self.leader.worker_link(name);
        let link = link.filter(|link| link.node.host != node.host)?;
        self.may_reconnect(link.last_seen_ms, now)
            .then(|| NameConflict {
                host: link.node.host.clone(),
                last_seen_ms: link.last_seen_ms,
                is_connected: true,
            })
    }

    /// Whether a worker whose last message arrived at `last_seen_ms` may still reconnect.
    fn may_reconnect(&self, last_seen_ms: u64, now: Now) -> bool {
        let silent_ms = now.monotonic_ms.saturating_sub(last_seen_ms);
        silent_ms <= self.detect_ms().max(RECONNECT_WINDOW_MS)
    }
}
