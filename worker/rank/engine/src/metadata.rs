//! The metadata that each rank sends to all others in every step, along with its gradients.
//!
//! ```text
//! step    = flags: u8 (1 stop, 2 pause, 4 contributes the audited shard, 8 audits it, 16 tickets,
//!           32 leaving, 64 uploading, 128 timed checkpoints),
//!           acked step: u64, acked evaluation: u8, timings,
//!           the milliseconds until a checkpoint (u64) if they are timed,
//!           the pause reason (u16 length, UTF-8) if pausing,
//!           32 bytes for each hash of the audited shard,
//!           tickets (u16 count) if there are any, shard metadata
//! timings = the six u32 fields of RankTimings, in order
//! ticket  = process: u64, attempt: u64, part: u8, parts: u8
//! ```
//! All numbers are little-endian.

use crate::audit::AuditHashes;
use crate::feed::Ticket;
use muster_cluster::ids::ProcessId;
use muster_proto::v1;
use muster_trainer::{MetadataError, ShardMetadata};

/// One rank's metadata for a step, or the merged metadata of all ranks.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StepMetadata {
    /// Whether a rank was ordered to stop. All ranks then stop after this step.
    pub(crate) stop: bool,
    /// The reason to close the process group after this step, if a rank was ordered to close it.
    pub(crate) pause: Option<String>,
    /// The number of ranks that were asked to exit; 0 or 1 in a single rank's metadata.
    pub(crate) num_leaving: u32,
    /// Whether a rank is still writing a checkpoint that is timed or goes to a bucket. All ranks
    /// then postpone the next.
    pub(crate) is_uploading: bool,
    /// The shortest time until a rank's checkpoint timer expires, if checkpoints are timed.
    pub(crate) checkpoint_in_ms: Option<u64>,
    /// The newest metrics record known to be durable: its step, and whether it is an evaluation.
    pub(crate) acked: (u64, bool),
    /// The timings of each rank; one entry in a single rank's metadata.
    pub(crate) rank_timings: Vec<RankTimings>,
    /// The two hashes of the audited shard (one that is computed twice to detect faulty hardware),
    /// from the contributing rank and the auditing rank.
    pub(crate) audit: AuditHashes,
    /// Requests from standby processes for parts of the training state.
    pub(crate) tickets: Vec<Ticket>,
    /// The metadata of the shards that the rank contributes.
    pub(crate) shards: Vec<ShardMetadata>,
}

/// The timings of one rank, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RankTimings {
    /// The mean time to compute one shard, or 0 if the rank computed none.
    pub(crate) shard: u32,
    /// The total time spent reading samples.
    pub(crate) data: u32,
    /// The time spent before the step waiting to take a snapshot.
    pub(crate) checkpoint: u32,
    /// The duration of the previous step's update.
    pub(crate) update: u32,
    /// The peer that the previous step's reduction waited for longest, and the duration of that
    /// wait.
    pub(crate) straggler: u32,
    pub(crate) straggler_wait: u32,
}

/// An error in decoding step metadata.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StepMetadataError {
    #[error("a rank's step metadata is truncated")]
    Truncated,
    #[error("a rank's step metadata contains invalid shard metadata")]
    Shard(#[from] MetadataError),
}

const STOP_FLAG: u8 = 1;
const PAUSE_FLAG: u8 = 2;
const CONTRIBUTOR_FLAG: u8 = 4;
const AUDITOR_FLAG: u8 = 8;
const TICKETS_FLAG: u8 = 16;
const LEAVING_FLAG: u8 = 32;
const UPLOADING_FLAG: u8 = 64;
const CHECKPOINT_FLAG: u8 = 128;

impl StepMetadata {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut flags =
            u8::from(self.stop) * STOP_FLAG + u8::from(self.pause.is_some()) * PAUSE_FLAG;
        flags += u8::from(self.audit.contributor.is_some()) * CONTRIBUTOR_FLAG;
        flags += u8::from(self.audit.auditor.is_some()) * AUDITOR_FLAG;
        flags += u8::from(!self.tickets.is_empty()) * TICKETS_FLAG;
        flags += u8::from(self.num_leaving > 0) * LEAVING_FLAG;
        flags += u8::from(self.is_uploading) * UPLOADING_FLAG;
        flags += u8::from(self.checkpoint_in_ms.is_some()) * CHECKPOINT_FLAG;
        let mut out = vec![flags];
        out.extend(self.acked.0.to_le_bytes());
        out.push(u8::from(self.acked.1));
        for number in self
            .rank_timings
            .first()
            .copied()
            .unwrap_or_default()
            .to_array()
        {
            out.extend(number.to_le_bytes());
        }
        if let Some(ms) = self.checkpoint_in_ms {
            out.extend(ms.to_le_bytes());
        }
        if let Some(reason) = &self.pause {
            let length = u16::try_from(reason.len()).unwrap_or(u16::MAX);
            out.extend(length.to_le_bytes());
            out.extend(&reason.as_bytes()[..usize::from(length)]);
        }
        if let Some(hash) = &self.audit.contributor {
            out.extend(hash);
        }
        if let Some(hash) = &self.audit.auditor {
            out.extend(hash);
        }
        if !self.tickets.is_empty() {
            let count = u16::try_from(self.tickets.len()).unwrap_or(u16::MAX);
            out.extend(count.to_le_bytes());
            for ticket in &self.tickets[..usize::from(count)] {
                out.extend(ticket.process.0.to_le_bytes());
                out.extend(ticket.attempt.to_le_bytes());
                out.extend([ticket.part, ticket.parts]);
            }
        }
        for shard in &self.shards {
            shard.encode(&mut out);
        }
        out
    }

    /// Decodes the next rank's metadata and merges it into this.
    fn merge_rank(&mut self, mut bytes: &[u8]) -> Result<(), StepMetadataError> {
        let [flags] = read_array(&mut bytes)?;
        let step = u64::from_le_bytes(read_array(&mut bytes)?);
        let [evaluated] = read_array(&mut bytes)?;
        self.stop |= flags & STOP_FLAG != 0;
        self.num_leaving += u32::from(flags & LEAVING_FLAG != 0);
        self.is_uploading |= flags & UPLOADING_FLAG != 0;
        self.acked = self.acked.max((step, evaluated != 0));
        self.rank_timings.push(RankTimings::decode(&mut bytes)?);
        if flags & CHECKPOINT_FLAG != 0 {
            let ms = u64::from_le_bytes(read_array(&mut bytes)?);
            self.checkpoint_in_ms = Some(ms.min(self.checkpoint_in_ms.unwrap_or(ms)));
        }
        if flags & PAUSE_FLAG != 0 {
            let length = usize::from(u16::from_le_bytes(read_array(&mut bytes)?));
            let (reason, rest) = bytes
                .split_at_checked(length)
                .ok_or(StepMetadataError::Truncated)?;
            self.pause
                .get_or_insert_with(|| String::from_utf8_lossy(reason).into_owned());
            bytes = rest;
        }
        if flags & CONTRIBUTOR_FLAG != 0 {
            let hash = read_array(&mut bytes)?;
            self.audit.contributor.get_or_insert(hash);
        }
        if flags & AUDITOR_FLAG != 0 {
            let hash = read_array(&mut bytes)?;
            self.audit.auditor.get_or_insert(hash);
        }
        if flags & TICKETS_FLAG != 0 {
            for _ in 0..u16::from_le_bytes(read_array(&mut bytes)?) {
                let process = ProcessId(u64::from_le_bytes(read_array(&mut bytes)?));
                let attempt = u64::from_le_bytes(read_array(&mut bytes)?);
                let [part, parts] = read_array(&mut bytes)?;
                self.tickets.push(Ticket {
                    process,
                    attempt,
                    part,
                    parts,
                });
            }
        }
        while !bytes.is_empty() {
            self.shards.push(ShardMetadata::decode(&mut bytes)?);
        }
        Ok(())
    }

    /// Merges the metadata of all ranks, sorting the per-shard entries by shard.
    pub(crate) fn merge(encoded: &[impl AsRef<[u8]>]) -> Result<Self, StepMetadataError> {
        let mut merged = Self::default();
        merged.rank_timings.reserve(encoded.len());
        merged.shards.reserve(encoded.len());
        for bytes in encoded {
            merged.merge_rank(bytes.as_ref())?;
        }
        merged.shards.sort_by_key(|entry| entry.shard);
        Ok(merged)
    }
}

impl From<&RankTimings> for v1::RankTimings {
    fn from(timings: &RankTimings) -> Self {
        Self {
            shard_us: timings.shard,
            update_us: timings.update,
            awaited: timings.straggler,
            awaited_us: timings.straggler_wait,
        }
    }
}

impl RankTimings {
    fn to_array(self) -> [u32; 6] {
        let Self {
            shard,
            data,
            checkpoint,
            update,
            straggler,
            straggler_wait,
        } = self;
        [shard, data, checkpoint, update, straggler, straggler_wait]
    }

    fn decode(bytes: &mut &[u8]) -> Result<Self, StepMetadataError> {
        let mut next = || Ok::<u32, StepMetadataError>(u32::from_le_bytes(read_array(bytes)?));
        Ok(Self {
            shard: next()?,
            data: next()?,
            checkpoint: next()?,
            update: next()?,
            straggler: next()?,
            straggler_wait: next()?,
        })
    }
}

fn read_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], StepMetadataError> {
    let (array, rest) = bytes
        .split_first_chunk()
        .ok_or(StepMetadataError::Truncated)?;
    *bytes = rest;
    Ok(*array)
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_trainer::{Metrics, ShardId};

    #[test]
    fn metadata_of_all_ranks_is_merged_in_shard_order() {
        let shard = |number: u32| ShardMetadata {
            shard: ShardId(number),
            metrics: Metrics::default().into(),
            digest: [number as u8; 32],
            not_finite: None,
            payload: Vec::new(),
        };
        let timings = |shard| RankTimings {
            shard,
            straggler: 2,
            straggler_wait: 9,
            ..RankTimings::default()
        };
        let ticket = |part: u8| Ticket {
            process: ProcessId(9),
            attempt: 2,
            part,
            parts: 2,
        };
        let first = StepMetadata {
            checkpoint_in_ms: Some(9),
            acked: (7, true),
            rank_timings: vec![timings(1)],
            audit: AuditHashes {
                contributor: Some([3; 32]),
                auditor: None,
            },
            tickets: vec![ticket(1)],
            shards: vec![shard(2), shard(0)],
            ..StepMetadata::default()
        };
        let second = StepMetadata {
            stop: true,
            pause: Some("w12 is being drained".to_owned()),
            num_leaving: 1,
            is_uploading: true,
            checkpoint_in_ms: Some(5),
            acked: (7, false),
            rank_timings: vec![timings(2)],
            audit: AuditHashes {
                contributor: None,
                auditor: Some([4; 32]),
            },
            tickets: vec![ticket(0)],
            shards: vec![shard(1)],
        };
        let merged =
            StepMetadata::merge(&[first.encode(), second.encode()]).expect("the metadata is valid");
        let expected = StepMetadata {
            stop: true,
            pause: second.pause.clone(),
            num_leaving: 1,
            is_uploading: true,
            checkpoint_in_ms: Some(5),
            acked: (7, true),
            rank_timings: vec![timings(1), timings(2)],
            audit: AuditHashes {
                contributor: Some([3; 32]),
                auditor: Some([4; 32]),
            },
            tickets: vec![ticket(1), ticket(0)],
            shards: vec![shard(0), shard(1), shard(2)],
        };
        assert_eq!(merged, expected);
        let bytes = second.encode();
        for end in 0..bytes.len() {
            let truncated = StepMetadata::merge(&[&bytes[..end]]);
            assert!(
                truncated.is_err() || end == 10 + 24 + 8 + 2 + 20 + 32 + 2 + 18,
                "cut at {end}: {truncated:?}"
            );
        }
    }
}
