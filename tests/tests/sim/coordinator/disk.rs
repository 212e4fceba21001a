//! A coordinator's simulated disk, which survives process crashes. It holds the log, the snapshots
//! and the event files, and models `coordinator/src/{store,snapshots,event_files}.rs`. Writes are
//! applied in order. Each is atomic, like the transactions of the real store.

use std::collections::{BTreeMap, VecDeque};

use muster_coordinator_core::Snapshot;
use muster_coordinator_core::consensus::{Entry, HardState, Recovered, ReplicaId, SnapshotMeta};
use muster_proto::event::Event;

use crate::job::resolver;

/// The number of snapshot files to keep.
const NUM_SNAPSHOTS: usize = 2;

/// An event and its line in the event file.
pub(crate) type EventLine = (Event, String);

/// A write that may not be durable yet.
#[derive(Clone, Debug)]
pub(crate) enum Write {
    Batch {
        batch: u64,
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        restore: Option<SnapshotMeta>,
    },
    /// Compacts the log, so that it starts just after this snapshot.
    LogStart(SnapshotMeta),
    /// Discards the entries up to this index.
    Discard(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) store_id: [u8; 16],
    /// The initial members, including this one. Empty if this member joins an existing group.
    pub(crate) initial_members: Vec<u64>,
    hard_state: HardState,
    start: SnapshotMeta,
    log: Vec<Entry>,
    snapshots: BTreeMap<u64, Vec<u8>>,
    pub(crate) events: Vec<EventLine>,
    /// The number of event lines that survive any crash.
    pub(crate) num_durable: usize,
    /// Event lines received with each snapshot, by snapshot index. Each batch is stored with the
    /// number of lines that precede it.
    staged: BTreeMap<u64, (usize, Vec<EventLine>)>,
}

impl Disk {
    /// Creates a blank disk.
    pub(crate) fn new(store_id: [u8; 16], initial_members: Vec<u64>) -> Self {
        let genesis = if initial_members.is_empty() {
            Recovered::default()
        } else {
            Recovered::genesis(initial_members.iter().copied().map(ReplicaId))
        };
        Self {
            store_id,
            initial_members,
            hard_state: genesis.hard_state,
            start: genesis.start,
            log: Vec::new(),
            snapshots: BTreeMap::new(),
            events: Vec::new(),
            num_durable: 0,
            staged: BTreeMap::new(),
        }
    }

    pub(crate) fn write(&mut self, write: Write) {
        match write {
            Write::Batch {
                batch: _,
                entries,
                hard_state,
                restore,
            } => {
                if let Some(snapshot_meta) = restore {
                    self.log.clear();
                    self.start = snapshot_meta;
                }
                if let Some(first) = entries.first().map(|first| first.index) {
                    self.log.retain(|entry| entry.index < first);
                }
                self.log.extend(entries);
                self.hard_state = hard_state.unwrap_or(self.hard_state);
            }
            // A snapshot received in the meantime may cover more entries. If so, the log already
            // starts after that snapshot.
            Write::LogStart(snapshot_meta) if snapshot_meta.index <= self.start.index => {}
            Write::LogStart(snapshot_meta) => self.start = snapshot_meta,
            Write::Discard(through) => {
                let through = through.min(self.start.index);
                self.log.retain(|entry| entry.index > through);
            }
        }
    }

    /// Returns the log that a process reads at startup.
    pub(crate) fn recover(&self) -> Recovered {
        Recovered {
            hard_state: self.hard_state,
            start: self.start.clone(),
            entries: self.log.clone(),
        }
    }

    /// Returns the snapshot that covers the compacted entries, or `None` if the log holds all
    /// entries.
    pub(crate) fn snapshot(&self) -> Result<Option<Snapshot>, String> {
        let index = self.start.index;
        if index <= SnapshotMeta::genesis([]).index {
            return Ok(None);
        }
        let file = self.file(index);
        let file = file.ok_or_else(|| format!("the file of snapshot {index} is missing"))?;
        Snapshot::decode(file, &resolver()).map(Some)
    }

    /// Returns the contents of a snapshot file.
    pub(crate) fn file(&self, index: u64) -> Option<&Vec<u8>> {
        self.snapshots.get(&index)
    }

    /// Stores a snapshot taken by this coordinator.
    pub(crate) fn save_local_snapshot(&mut self, index: u64, file: Vec<u8>) {
        self.snapshots.insert(index, file);
        while self.snapshots.len() > NUM_SNAPSHOTS {
            self.snapshots.pop_first();
        }
    }

    /// Stores a snapshot received from another member.
    pub(crate) fn save_received_snapshot(&mut self, index: u64, file: Vec<u8>) {
        self.snapshots.insert(index, file);
    }

    /// Holds the event lines received with a snapshot, and the number of lines that precede them,
    /// until the snapshot is installed.
    pub(crate) fn stage(&mut self, index: u64, lines: (usize, Vec<EventLine>)) {
        self.staged.insert(index, lines);
    }

    /// Appends the staged events of a snapshot and truncates the event file to `num_bytes`.
    pub(crate) fn install(&mut self, index: u64, num_bytes: u64) -> Result<(), String> {
        if let Some((count, lines)) = self.staged.remove(&index) {
            if self.events.len() < count {
                return Err(format!("fewer than {count} events precede the staged ones"));
            }
            self.events.truncate(count);
            self.events.extend(lines);
        }
        self.staged.clear();
        let count = num_lines(&self.events, num_bytes)?;
        self.events.truncate(count);
        self.num_durable = count;
        Ok(())
    }

    /// Simulates a crash in which only the first `num_writes` pending writes and the first
    /// `num_lines` event lines survive.
    pub(crate) fn crash(&mut self, writes: VecDeque<Write>, num_writes: usize, num_lines: usize) {
        for write in writes.into_iter().take(num_writes) {
            self.write(write);
        }
        self.events.truncate(num_lines);
    }
}

/// Returns the number of leading lines whose lengths add up to `num_bytes`.
pub(crate) fn num_lines(lines: &[EventLine], num_bytes: u64) -> Result<usize, String> {
    let mut remaining = num_bytes;
    for (count, (_, line)) in lines.iter().enumerate() {
        if remaining == 0 {
            return Ok(count);
        }
        let rest = remaining.checked_sub(line.len() as u64);
        remaining = rest.ok_or_else(|| {
            format!("offset {num_bytes} of the event file is inside line {count}")
        })?;
    }
    match remaining {
        0 => Ok(lines.len()),
        remaining => Err(format!(
            "{remaining} bytes of the events covered by a snapshot are missing"
        )),
    }
}
