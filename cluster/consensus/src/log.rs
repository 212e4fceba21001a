//! The in-memory log, which implements the raft-rs `Storage` trait.
//!
//! The log holds the entries after the compaction point (`base`), including those that are not
//! durable yet. The caller persists the entries, and raft-rs tracks which ones are durable
//! (`on_persist_ready`).

use raft::eraftpb;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::types::{Entry, EntryKind, HardState, Membership, Recovered, ReplicaId, SnapshotMeta};

/// The log entries, plus the hard state and snapshot position that raft-rs needs.
pub(crate) struct Log {
    /// The index and term of the entry just before the first one in `entries`.
    base: (u64, u64),
    entries: Vec<eraftpb::Entry>,
    hard_state: eraftpb::HardState,
    /// The end of the latest durable snapshot.
    snapshot: SnapshotMeta,
}

impl Log {
    /// Builds the log from recovered state that has already been validated.
    pub(crate) fn new(recovered: Recovered) -> Self {
        let Recovered {
            hard_state,
            start,
            mut entries,
        } = recovered;
        let mut base = (start.index, start.term);
        if entries
            .first()
            .is_some_and(|first| first.index <= start.index)
        {
            // The term before the first entry is unknown, so that entry serves as the base.
            let first = entries.remove(0);
            base = (first.index, first.term);
        }
        Self {
            base,
            entries: entries.into_iter().map(to_raft).collect(),
            hard_state: hard_state_to_raft(hard_state),
            snapshot: start,
        }
    }

    /// Returns the end of the latest snapshot.
    pub(crate) fn snapshot_metadata(&self) -> &SnapshotMeta {
        &self.snapshot
    }

    /// Stores entries at their indexes and removes existing entries at the same or later indexes.
    /// raft-rs always passes the end of its log, so any later entry came from a deposed leader.
    pub(crate) fn append(&mut self, entries: &[eraftpb::Entry]) {
        if let Some(first) = entries.first() {
            let retained_len = self.position(first.index);
            let retained_len =
                retained_len.expect("entries covered by a snapshot are never rewritten");
            assert!(
                retained_len <= self.entries.len(),
                "raft-rs appends without gaps"
            );
            self.entries.truncate(retained_len);
            self.entries.extend_from_slice(entries);
        }
    }

    /// Replaces the whole log with a received snapshot.
    pub(crate) fn restore(&mut self, snapshot_meta: SnapshotMeta) {
        self.base = (snapshot_meta.index, snapshot_meta.term);
        self.entries.clear();
        self.snapshot = snapshot_meta;
    }

    /// Drops the entries covered by a new snapshot, except for the last `num_kept`. Returns the
    /// index of the last dropped entry.
    pub(crate) fn compact(&mut self, snapshot_meta: SnapshotMeta, num_kept: u64) -> Option<u64> {
        if snapshot_meta.index <= self.snapshot.index {
            return None;
        }
        let through = snapshot_meta.index.saturating_sub(num_kept);
        self.snapshot = snapshot_meta;
        let last = self.position(through)?;
        let term = self.entries.get(last)?.term;
        self.entries.drain(..=last);
        self.base = (through, term);
        Some(through)
    }

    /// Returns the position of `index` in `entries`, or `None` if it is at or before the base.
    fn position(&self, index: u64) -> Option<usize> {
        let offset = index.checked_sub(self.base.0)?;
        usize::try_from(offset.checked_sub(1)?).ok()
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let conf_state = membership_to_raft(&self.snapshot.membership);
        Ok(RaftState::new(self.hard_state.clone(), conf_state))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low <= self.base.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        let range = self.position(low).zip(self.position(high));
        let entries = range.and_then(|(low, high)| self.entries.get(low..high));
        let mut entries = entries
            .ok_or(raft::Error::Store(StorageError::Unavailable))?
            .to_vec();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.0 {
            return Ok(self.base.1);
        }
        let Some(position) = self.position(index) else {
            return Err(raft::Error::Store(StorageError::Compacted));
        };
        match self.entries.get(position) {
            Some(entry) => Ok(entry.term),
            None => Err(raft::Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + self.entries.len() as u64)
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        if self.snapshot.index == 0 || self.snapshot.index < request_index {
            let unavailable = StorageError::SnapshotTemporarilyUnavailable;
            return Err(raft::Error::Store(unavailable));
        }
        // Metadata only: the snapshot's contents are transferred separately as a file.
        let mut snapshot = eraftpb::Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.snapshot.index;
        metadata.term = self.snapshot.term;
        metadata.set_conf_state(membership_to_raft(&self.snapshot.membership));
        Ok(snapshot)
    }
}

fn membership_to_raft(membership: &Membership) -> eraftpb::ConfState {
    let ids = |ids: &std::collections::BTreeSet<ReplicaId>| -> Vec<u64> {
        ids.iter().map(|id| id.0).collect()
    };
    eraftpb::ConfState::from((ids(&membership.voters), ids(&membership.learners)))
}

/// Converts a raft-rs membership. Returns `None` for a joint (two-phase) configuration.
pub(crate) fn membership_from_raft(conf_state: &eraftpb::ConfState) -> Option<Membership> {
    let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
    let is_simple = conf_state.voters_outgoing.is_empty()
        && conf_state.learners_next.is_empty()
        && !conf_state.auto_leave;
    is_simple.then(|| Membership {
        voters: ids(&conf_state.voters),
        learners: ids(&conf_state.learners),
    })
}

fn to_raft(entry: Entry) -> eraftpb::Entry {
    let kind = match entry.kind {
        EntryKind::Normal => eraftpb::EntryType::EntryNormal,
        EntryKind::Config => eraftpb::EntryType::EntryConfChange,
    };
    eraftpb::Entry {
        entry_type: kind,
        index: entry.index,
        term: entry.term,
        data: entry.data.into(),
        ..Default::default()
    }
}

/// Converts a raft-rs entry to an [`Entry`].
pub(crate) fn from_raft(entry: &eraftpb::Entry) -> Entry {
    let kind = match entry.entry_type {
        eraftpb::EntryType::EntryNormal => EntryKind::Normal,
        eraftpb::EntryType::EntryConfChange | eraftpb::EntryType::EntryConfChangeV2 => {
            EntryKind::Config
        }
    };
    Entry {
        index: entry.index,
        term: entry.term,
        kind,
        data: entry.data.to_vec(),
    }
}

fn hard_state_to_raft(hard_state: HardState) -> eraftpb::HardState {
    eraftpb::HardState {
        term: hard_state.term,
        vote: hard_state.vote,
        commit: hard_state.commit,
        ..Default::default()
    }
}

/// Converts a raft-rs hard state to a [`HardState`].
pub(crate) fn hard_state_from_raft(hard_state: &eraftpb::HardState) -> HardState {
    HardState {
        term: hard_state.term,
        vote: hard_state.vote,
        commit: hard_state.commit,
    }
}
