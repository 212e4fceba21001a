//! The JSON messages between the ranks of a script, along the edges of their spanning tree.

use std::time::Duration;

use muster_cluster::RankId;
use muster_collective::Group;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Queues a message. After an error, the group's next operation fails too and reports it.
pub(super) fn send(group: &mut Group, to: RankId, message: &impl Serialize) {
    if let Ok(bytes) = serde_json::to_vec(message) {
        // The wait for space ends when the world closes, and a timeout would close a healthy one.
        let _ = group.send(to, bytes, Duration::MAX);
    }
}

/// Returns a message that arrives within `timeout`.
pub(super) fn receive<T: DeserializeOwned>(
    group: &mut Group,
    from: RankId,
    timeout: Duration,
) -> Option<T> {
    serde_json::from_slice(&group.recv(from, timeout).ok()?).ok()
}
