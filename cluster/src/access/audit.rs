//! The audit log. It is derived from the Raft log, so every coordinator has the same one.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::Actor;

/// The number of records that are kept. Older records are dropped.
pub(super) const MAX_RECORDS: usize = 100_000;

/// The number of records that are kept per user or machine, so that nobody can displace the records
/// of others by making requests.
pub(super) const MAX_RECORDS_PER_NAME: usize = 10_000;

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

/// The latest records. Clones share the records.
#[derive(Clone, Debug, Default)]
pub struct AuditLog {
    records: BTreeMap<u64, Arc<AuditRecord>>,
    /// The sequence numbers of each name's records, oldest first.
    by_name: BTreeMap<String, VecDeque<u64>>,
}

impl AuditLog {
    /// Returns the sequence number of the next record.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        let last = self.records.last_key_value();
        last.map_or(1, |(seq, _)| seq.saturating_add(1))
    }

    /// Appends a record. If that exceeds a limit, drops the oldest record under that limit.
    pub fn push(&mut self, record: AuditRecord) {
        let own = self.by_name.entry(record.actor.name.clone()).or_default();
        own.push_back(record.seq);
        let displaced = own
            .front()
            .copied()
            .filter(|_| own.len() > MAX_RECORDS_PER_NAME);
        self.records.insert(record.seq, Arc::new(record));
        let oldest = self.records.keys().next().copied();
        let displaced = displaced.or(oldest.filter(|_| self.records.len() > MAX_RECORDS));
        if let Some(record) = displaced.and_then(|seq| self.records.remove(&seq))
            && let Some(own) = self.by_name.get_mut(&record.actor.name)
        {
            own.pop_front();
            if own.is_empty() {
                self.by_name.remove(&record.actor.name);
            }
        }
    }

    /// Iterates over the records whose sequence numbers are greater than `seq`, oldest first.
    pub fn after(&self, seq: u64) -> impl Iterator<Item = &AuditRecord> {
        let later = self.records.range((Bound::Excluded(seq), Bound::Unbounded));
        later.map(|(_, record)| record.as_ref())
    }
}
