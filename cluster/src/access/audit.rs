//! The audit log. It is derived from the Raft log, so every coordinator has the same one.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Actor;

/// The number of records that are kept. Older records are dropped.
pub const MAX_AUDIT_RECORDS: usize = 100_000;

/// One request of a user or a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRecord {
    /// The position in the log, counted from 1.
    pub seq: u64,
    /// The time on the leader's clock, in milliseconds since the epoch.
    pub stamp_ms: u64,
    /// The identity that made the request.
    pub actor: Actor,
    /// The kind of request, such as `cancel`.
    pub action: String,
    /// The job, worker, token or member that the request refers to. May be empty.
    pub target: String,
    /// Whether the request was refused.
    pub is_refused: bool,
}

/// The latest records, oldest first. Clones share the records.
#[derive(Clone, Debug, Default)]
pub struct AuditLog(VecDeque<Arc<AuditRecord>>);

impl AuditLog {
    /// Returns the sequence number of the next record.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.0.back().map_or(1, |last| last.seq.saturating_add(1))
    }

    /// Appends a record, and drops the oldest one if the log is full.
    pub fn push(&mut self, record: AuditRecord) {
        if self.0.len() == MAX_AUDIT_RECORDS {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(record));
    }

    /// Iterates over the records whose sequence numbers are greater than `seq`.
    pub fn after(&self, seq: u64) -> impl Iterator<Item = &AuditRecord> {
        let start = self.0.partition_point(|record| record.seq <= seq);
        self.0.range(start..).map(Arc::as_ref)
    }
}
