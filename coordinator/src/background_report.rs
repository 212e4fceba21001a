//! Reports that background threads and tasks send to the driver, the task that owns the
//! coordinator's state machine.

use muster_coordinator_core::consensus::{ReplicaId, SnapshotMeta};

use crate::event_files::EventFilesError;
use crate::snapshots::SnapshotError;
use crate::store::thread::StoreReport;

/// A report to the driver.
#[derive(Debug)]
pub(crate) enum BackgroundReport {
    /// A report from the log store thread.
    Store(StoreReport),
    /// Writing the event files failed.
    EventFilesFailed(EventFilesError),
    /// A snapshot write finished. Holds the snapshot's log position and its file size in bytes.
    SnapshotWritten(Result<(SnapshotMeta, u64), SnapshotError>),
    /// The connection to a member failed.
    Unreachable(ReplicaId),
    /// A snapshot transfer to a member finished; `delivered` is true if the snapshot arrived.
    SnapshotSent { to: ReplicaId, delivered: bool },
    /// Another member refused this member's connection.
    Refused(ReplicaId, PeerRefusal),
}

/// The reason why another member refused this member's connection.
#[derive(Clone, Debug)]
pub(crate) struct PeerRefusal {
    pub(crate) reason: String,
    /// Whether the problem is with this member, which must then exit.
    pub(crate) is_fatal: bool,
}
