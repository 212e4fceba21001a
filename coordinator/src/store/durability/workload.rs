//! Generates the operations that the durability tests apply to a store. A seed and the initial
//! contents determine the sequence, so the writer only has to report its progress.

use muster_cluster::splitmix::SplitMix64;
use muster_coordinator_core::consensus::{
    Entry, EntryKind, HardState, Membership, Recovered, ReplicaId, SnapshotMeta,
};

use crate::store::{Store, StoreError};

/// Seeded pseudorandom numbers.
#[derive(Debug)]
pub(super) struct Random(SplitMix64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64::new(seed))
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Returns true with probability `1 / times`.
    pub(super) fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    fn bytes(&mut self, length: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < length {
            bytes.extend(self.next_u64().to_le_bytes());
        }
        bytes.truncate(length as usize);
        bytes
    }
}

/// One operation on a store.
#[derive(Debug)]
pub(super) enum Op {
    Append {
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        restore: Option<SnapshotMeta>,
    },
    SetSnapshot(SnapshotMeta),
    Discard(u64),
    Sync,
}

impl Op {
    pub(super) fn apply(&self, store: &mut Store) -> Result<(), StoreError> {
        match self {
            Self::Append {
                entries,
                hard_state,
                restore,
            } => store.append(entries, *hard_state, restore.as_ref()),
            Self::SetSnapshot(snapshot_meta) => {
                store.set_snapshot(snapshot_meta);
                Ok(())
            }
            Self::Discard(through) => {
                store.discard(*through);
                Ok(())
            }
            Self::Sync => store.sync(),
        }
    }
}

/// An infinite sequence of operations.
#[derive(Debug)]
pub(super) struct Workload {
    random: Random,
    /// Whether to generate only appends and syncs, for use with [`crate::store::thread`].
    only_batches: bool,
    /// The store's expected contents after the operations so far.
    content: Recovered,
    /// The number of operations so far.
    num_ops: u64,
    /// Number of operations left in the current burst, during which there is no sync.
    burst: u64,
}

impl Workload {
    pub(super) fn new(seed: u64, content: Recovered) -> Self {
        let random = Random::new(seed);
        Self {
            only_batches: false,
            random,
            content,
            num_ops: 0,
            burst: 0,
        }
    }

    pub(super) fn only_batches(mut self) -> Self {
        self.only_batches = true;
        self
    }

    pub(super) fn content(&self) -> &Recovered {
        &self.content
    }

    pub(super) fn num_ops(&self) -> u64 {
        self.num_ops
    }

    /// Returns the next operation and applies it to `content`.
    pub(super) fn step(&mut self) -> Op {
        self.num_ops += 1;
        let start = self.content.start.index;
        let last = self.last();
        if self.burst > 0 {
            self.burst -= 1;
        } else if self.random.one_in(3) {
            return Op::Sync;
        } else if self.random.one_in(200) {
            self.burst = 20 + self.random.below(200);
        }
        if !self.only_batches && last > start && self.random.one_in(40) {
            let index = start + 1 + self.random.below(last - start);
            let snapshot_meta = self.snapshot_meta(index);
            self.content.start = snapshot_meta.clone();
            return Op::SetSnapshot(snapshot_meta);
        }
        if !self.only_batches && self.random.one_in(40) {
            let through = start.saturating_sub(self.random.below(4));
            self.content.entries.retain(|entry| entry.index > through);
            return Op::Discard(through);
        }
        self.append()
    }

    fn append(&mut self) -> Op {
        let last = self.last();
        // Restore a snapshot when the log gets long, to keep long runs fast.
        let is_long = self.content.entries.len() > 600;
        let restore = (is_long || self.random.one_in(150)).then(|| {
            let index = last + self.random.below(20);
            self.snapshot_meta(index)
        });
        if let Some(snapshot_meta) = &restore {
            self.content.entries.clear();
            self.content.start = snapshot_meta.clone();
        }
        let start = self.content.start.index;
        let last = self.last();
        let mut first = last + 1;
        if self.random.one_in(10) {
            first = first.saturating_sub(self.random.below(30)).max(start + 1);
            let oldest = self
                .content
                .entries
                .first()
                .map_or(first, |entry| entry.index);
            first = first.max(oldest);
        }
        let num_entries = match self.random.below(40) {
            0..5 => 0,
            39 => self.random.below(300),
            _ => 1 + self.random.below(4),
        };
        let entries: Vec<_> = (first..first + num_entries)
            .map(|index| self.entry(index))
            .collect();
        if let Some(first) = entries.first() {
            let first = first.index;
            self.content.entries.retain(|entry| entry.index < first);
            self.content.entries.extend(entries.iter().cloned());
        }
        let hard_state = (entries.is_empty() || !self.random.one_in(3)).then(|| HardState {
            term: self.num_ops,
            vote: self.random.below(4),
            commit: self.last(),
        });
        self.content.hard_state = hard_state.unwrap_or(self.content.hard_state);
        Op::Append {
            entries,
            hard_state,
            restore,
        }
    }

    fn entry(&mut self, index: u64) -> Entry {
        let length = match self.random.below(100) {
            0 => (100 << 10) + self.random.below(200 << 10),
            1..3 => self.random.below(16 << 10),
            _ => self.random.below(600),
        };
        Entry {
            index,
            term: self.num_ops,
            kind: [EntryKind::Normal, EntryKind::Config][self.random.one_in(9) as usize],
            data: self.random.bytes(length),
        }
    }

    fn snapshot_meta(&mut self, index: u64) -> SnapshotMeta {
        let mut ids = |bound| (0..self.random.below(bound)).map(ReplicaId).collect();
        SnapshotMeta {
            index,
            term: 1,
            membership: Membership {
                voters: ids(6),
                learners: ids(3),
            },
        }
    }

    fn last(&self) -> u64 {
        let last = self.content.entries.last().map_or(0, |entry| entry.index);
        last.max(self.content.start.index)
    }
}
