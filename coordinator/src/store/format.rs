//! The on-disk encoding of the store's values, format version 4. Earlier versions used sled.
//!
//! Numbers are little-endian. Each value contains a CRC-32 (IEEE) of the bytes after the checksum.
//! The checksums of raft-engine are not sufficient: they cover whole batches, and are verified only
//! when a batch is read, not when it is assembled.
//!
//! ```text
//! entry   crc32  index: u64  version: u8  kind: u8  term: u64  data
//! "head"  version: u32  crc32  cluster id: 16 bytes  batches: u64  last: u64
//!         term: u64  vote: u64  commit: u64  start
//!         start: index: u64  term: u64  voters  learners; each is a count: u64, then ids: u64
//! ```
//!
//! The engine requires protobuf messages, so each entry is wrapped in one with a single bytes
//! field. The head is written with every batch, so it is always in the engine's last file.

use std::collections::BTreeSet;

use muster_coordinator_core::consensus::{
    Entry, EntryKind, HardState, Membership, ReplicaId, SnapshotMeta,
};
use protobuf::well_known_types::BytesValue;

/// The store's format version.
pub(super) const VERSION: u32 = 4;
pub(super) const LAST_VERSION_IN_SLED: u32 = 3;

/// The format version of an entry.
const ENTRY_VERSION: u8 = 1;

pub(super) const KEY_HEAD: &[u8] = b"head";

/// All of a store's state other than its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) cluster_id: [u8; 16],
    /// Number of batches ever written, which is also the number of the last batch.
    pub(super) num_batches: u64,
    /// The index of the last entry, or the snapshot's index if the log has no entries.
    pub(super) last: u64,
    pub(super) hard_state: HardState,
    /// The position of the log's base snapshot, or the default value if there is none.
    pub(super) start: SnapshotMeta,
}

impl Head {
    /// Returns the head of an empty store.
    pub(super) fn new(cluster_id: [u8; 16]) -> Self {
        Self {
            cluster_id,
            num_batches: 0,
            last: 0,
            hard_state: HardState::default(),
            start: SnapshotMeta::default(),
        }
    }
}

/// Lets the engine extract the index from an encoded entry.
#[derive(Clone, Debug)]
pub(super) struct EntryCodec;

impl raft_engine::MessageExt for EntryCodec {
    type Entry = BytesValue;

    fn index(value: &BytesValue) -> u64 {
        let index = value.value.get(4..).and_then(|rest| rest.first_chunk());
        index.copied().map_or(0, u64::from_le_bytes)
    }
}

/// Verifies the checksum at the start of a value, and returns the bytes after it.
fn verify_checksum(value: &[u8]) -> Result<&[u8], String> {
    let (crc, rest) = value
        .split_first_chunk()
        .ok_or("it is too short for a checksum")?;
    let stored = u32::from_le_bytes(*crc);
    let computed = crc32fast::hash(rest);
    if stored != computed {
        return Err(format!(
            "its checksum is {stored:08x}, but its contents hash to {computed:08x}"
        ));
    }
    Ok(rest)
}

/// Takes `N` bytes from the front of `rest`. If there are too few, the error names `field`.
fn take<'a, const N: usize>(rest: &mut &'a [u8], field: &str) -> Result<&'a [u8; N], String> {
    let (front, after) = rest
        .split_first_chunk()
        .ok_or_else(|| format!("it is too short for {field}"))?;
    *rest = after;
    Ok(front)
}

pub(super) fn encode_entry(entry: &Entry) -> BytesValue {
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::Config => 1,
    };
    let mut bytes = Vec::with_capacity(22 + entry.data.len());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&entry.index.to_le_bytes());
    bytes.extend_from_slice(&[ENTRY_VERSION, kind]);
    bytes.extend_from_slice(&entry.term.to_le_bytes());
    bytes.extend_from_slice(&entry.data);
    let crc = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    let mut value = BytesValue::new();
    value.set_value(bytes);
    value
}

/// Decodes an entry and checks that it has the expected index.
pub(super) fn decode_entry(index: u64, value: &BytesValue) -> Result<Entry, String> {
    let mut rest = verify_checksum(value.get_value())?;
    let found = u64::from_le_bytes(*take(&mut rest, "an entry")?);
    if found != index {
        return Err(format!("it contains the data of entry {found}"));
    }
    let [version, kind] = *take(&mut rest, "an entry")?;
    if version != ENTRY_VERSION {
        return Err(format!(
            "it has version {version}, but this build reads version {ENTRY_VERSION}"
        ));
    }
    let kind = match kind {
        0 => EntryKind::Normal,
        1 => EntryKind::Config,
        other => return Err(format!("it has the unknown kind {other}")),
    };
    let term = u64::from_le_bytes(*take(&mut rest, "an entry")?);
    Ok(Entry {
        index,
        term,
        kind,
        data: rest.to_vec(),
    })
}

pub(super) fn encode_head(head: &Head) -> Vec<u8> {
    let HardState { term, vote, commit } = head.hard_state;
    let SnapshotMeta {
        index,
        term: start_term,
        membership: Membership { voters, learners },
    } = &head.start;
    let mut numbers = vec![head.num_batches, head.last, term, vote, commit];
    numbers.extend([index, start_term]);
    for ids in [voters, learners] {
        numbers.push(ids.len() as u64);
        numbers.extend(ids.iter().map(|id| id.0));
    }
    let mut payload = head.cluster_id.to_vec();
    payload.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    let mut bytes = VERSION.to_le_bytes().to_vec();
    bytes.extend(crc32fast::hash(&payload).to_le_bytes());
    bytes.extend(payload);
    bytes
}

/// Returns the format version of an encoded head, which may differ from this build's.
pub(super) fn decode_version(head: &[u8]) -> Result<u32, String> {
    let mut rest = head;
    Ok(u32::from_le_bytes(*take(&mut rest, "a version")?))
}

/// Decodes a head in this build's format version.
pub(super) fn decode_head(value: &[u8]) -> Result<Head, String> {
    let mut rest = value;
    take::<4>(&mut rest, "a version")?;
    let mut rest = verify_checksum(rest)?;
    let cluster_id = *take(&mut rest, "a cluster id")?;
    let mut next = || take(&mut rest, "a head").map(|bytes| u64::from_le_bytes(*bytes));
    let num_batches = next()?;
    let last = next()?;
    let hard_state = HardState {
        term: next()?,
        vote: next()?,
        commit: next()?,
    };
    let index = next()?;
    let term = next()?;
    let mut ids = || -> Result<BTreeSet<ReplicaId>, String> {
        let count = next()?;
        (0..count).map(|_| next().map(ReplicaId)).collect()
    };
    let voters = ids()?;
    let learners = ids()?;
    if !rest.is_empty() {
        return Err("it has trailing bytes".to_owned());
    }
    Ok(Head {
        cluster_id,
        num_batches,
        last,
        hard_state,
        start: SnapshotMeta {
            index,
            term,
            membership: Membership { voters, learners },
        },
    })
}
