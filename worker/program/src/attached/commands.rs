//! The JSON messages to a program that keeps its state and gradients on its device. They extend the
//! protocol in [`super::wire`]. The program answers a [`Command`] with a status, or with
//! payloads after a successful reduction or search for a bad link.
//!
//! A set of segments (fixed slices of the optimizer state) is a bit mask.

use std::io;
use std::ops::Range;

use muster_training::resident::Holdings;
use serde::Serialize;

use super::audit::Purpose;
use super::snapshot_plan::SnapshotPlan;

/// [`Holdings`], with each node as its first shard and its end.
pub(super) type HoldingPairs = Vec<Vec<(u32, u32)>>;

/// The part of the welcome that selects this mode.
#[derive(Debug, Serialize)]
pub(super) struct ResidentSettings {
    /// The address at which other ranks reach this machine.
    pub(super) host: String,
    /// Whether to use the backend's own all-reduce.
    pub(super) is_fast: bool,
    pub(super) abort_pipe: String,
    /// The newest generation that was aborted before the program started.
    pub(super) aborted: u64,
    /// The segments to hold, or `None` if the optimizer state is not sharded.
    pub(super) segments: Option<u32>,
    /// Whether the initial state stays on the device. See [`super::pieces`].
    pub(super) moves_in_pieces: bool,
}

/// The body of a request to compute a shard. Other programs get it only if it affects them.
#[derive(Debug, Default, Serialize)]
pub(super) struct ShardPlan {
    /// Whether to discard the partial sums first.
    pub(super) is_first: bool,
    /// The reduction to start during the backward pass.
    pub(super) overlap: Option<HoldingPairs>,
    /// Whether the rank stands in for others, so that its partial sums may not fit on its device.
    pub(super) has_extra_shards: bool,
    /// Whether a program with a host copy should send its gradient during the backward pass.
    pub(super) sends_parts: bool,
    /// Whether the last parts that it sent in that way differed from its final gradient.
    pub(super) were_parts_changed: bool,
    /// Set if the program must return the checksum of the gradient.
    pub(super) audit: Option<Purpose>,
}

/// An instruction that leaves the program at the same point of its training loop.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "name", rename_all = "snake_case")]
pub(super) enum Command {
    Connect {
        generation: u64,
        rank: u32,
        size: u32,
        store: String,
    },
    FindBadLink {
        generation: u64,
        rank: u32,
        size: u32,
        store: String,
    },
    Reduce {
        holdings: HoldingPairs,
    },
    /// End a reduction that has started during a backward pass, and keep the partial sums.
    Cancel,
    /// Exchange the updated parameters. `segments` is indexed by rank.
    Gather {
        segments: Vec<Option<u32>>,
    },
    /// Load the new ones of these segments from the shared memory, and free all others.
    Hold {
        segments: u32,
    },
    LocateSegments,
    CopyToHost,
    /// Move these ranges of a state that is being loaded to the device, and free their memory.
    Upload {
        ranges: Vec<Range<usize>>,
    },
    /// Write a snapshot to the file `memory`.
    Snapshot {
        memory: String,
        plan: SnapshotPlan,
    },
    UseHostCopy,
}

pub(super) fn to_pairs(holdings: &Holdings) -> HoldingPairs {
    let ranks = holdings.iter();
    ranks
        .map(|nodes| nodes.iter().map(|node| (node.start, node.end)).collect())
        .collect()
}

/// Splits a sequence of payloads, each of which starts with its length as a u32.
pub(super) fn split_payloads(mut bytes: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut payloads = Vec::new();
    while !bytes.is_empty() {
        let split = bytes
            .split_first_chunk()
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_le_bytes(*length) as usize));
        let (payload, rest) = split.ok_or_else(|| io::Error::other("a payload is truncated"))?;
        payloads.push(payload.to_vec());
        bytes = rest;
    }
    Ok(payloads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_split_unless_one_is_truncated() {
        let bytes = [1, 0, 0, 0, 7, 0, 0, 0, 0];
        assert_eq!(split_payloads(&bytes).unwrap(), [vec![7], vec![]]);
        assert!(split_payloads(&bytes[..4]).is_err());
        assert!(split_payloads(&bytes[..7]).is_err());
    }
}
