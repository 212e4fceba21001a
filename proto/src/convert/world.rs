//! Protobuf conversions of a world and its parts: ranks, shards, segments (slices of the optimizer
//! state), and the plan for completing an interrupted step.

use muster_cluster::Device;
use muster_cluster::holdings::{GroupHoldings, ShadowCopy};
use muster_cluster::ids::{Generation, History, Incarnation, ProcessId, RankId, Step};
use muster_cluster::segments::{Holders, Move};
use muster_cluster::state::{
    CatchUp, DeviceLocation, LedgerEntry, Placement, RankRecovery, RecoveryPlan, SuspectShards,
    World,
};
use muster_cluster::tree::IndexRange;
use prost::Message as _;

use super::error::BadMessage;
use super::values::worker_name;
use crate::{RankStart, v1};

/// Converts shard ranges to messages.
#[must_use]
pub fn ranges_to_proto(ranges: &[IndexRange]) -> Vec<v1::Shards> {
    let shards = |range: &IndexRange| v1::Shards {
        start: range.start,
        end: range.end,
    };
    ranges.iter().map(shards).collect()
}

/// Converts messages to shard ranges.
///
/// # Errors
/// Returns an error if a range is empty.
pub fn ranges_from_proto(shards: Vec<v1::Shards>) -> Result<Vec<IndexRange>, BadMessage> {
    let range = |v1::Shards { start, end }| {
        if start < end {
            Ok(IndexRange { start, end })
        } else {
            Err(BadMessage::Invalid {
                field: "shards",
                reason: format!("{start}..{end} is empty"),
            })
        }
    };
    shards.into_iter().map(range).collect()
}

impl From<&SuspectShards> for v1::SuspectShards {
    fn from(suspects: &SuspectShards) -> Self {
        Self {
            step: suspects.step.0,
            shards: ranges_to_proto(&suspects.shards),
            num_worlds: suspects.num_worlds,
        }
    }
}

impl TryFrom<v1::SuspectShards> for SuspectShards {
    type Error = BadMessage;

    fn try_from(message: v1::SuspectShards) -> Result<Self, BadMessage> {
        Ok(Self {
            step: Step(message.step),
            shards: ranges_from_proto(message.shards)?,
            num_worlds: message.num_worlds,
        })
    }
}

impl From<&RecoveryPlan> for v1::RecoveryPlan {
    fn from(recovery: &RecoveryPlan) -> Self {
        let part = |part: &RankRecovery| {
            let (catch_up_from, needs_full_state) = match &part.catch_up {
                None => (Vec::new(), false),
                Some(CatchUp::Reduced { from }) => (vec![from.0], false),
                Some(CatchUp::State { from }) => (from.iter().map(|rank| rank.0).collect(), true),
            };
            v1::RankRecovery {
                shards: ranges_to_proto(&part.shards),
                catch_up_from,
                needs_full_state,
            }
        };
        Self {
            evaluated: recovery.evaluated,
            parts: recovery.parts.iter().map(part).collect(),
            moves: recovery.moves.iter().map(Into::into).collect(),
            gather: recovery.gather,
        }
    }
}

impl TryFrom<v1::RecoveryPlan> for RecoveryPlan {
    type Error = BadMessage;

    fn try_from(message: v1::RecoveryPlan) -> Result<Self, BadMessage> {
        let part = |part: v1::RankRecovery| {
            let from: Vec<RankId> = part.catch_up_from.into_iter().map(RankId).collect();
            let catch_up = match (from.as_slice(), part.needs_full_state) {
                ([], false) => None,
                ([from], false) => Some(CatchUp::Reduced { from: *from }),
                ([_, ..], true) => Some(CatchUp::State { from }),
                _ => {
                    return Err(BadMessage::Invalid {
                        field: "recovery plan",
                        reason: format!("unexpected source ranks {from:?}"),
                    });
                }
            };
            Ok(RankRecovery {
                shards: ranges_from_proto(part.shards)?,
                catch_up,
            })
        };
        Ok(Self {
            evaluated: message.evaluated,
            parts: message
                .parts
                .into_iter()
                .map(part)
                .collect::<Result<_, _>>()?,
            moves: message.moves.into_iter().map(Into::into).collect(),
            gather: message.gather,
        })
    }
}

impl From<&Move> for v1::SegmentMove {
    fn from(segment_move: &Move) -> Self {
        Self {
            segment: segment_move.segment,
            from: segment_move.from.0,
            to: segment_move.to.0,
        }
    }
}

impl From<v1::SegmentMove> for Move {
    fn from(message: v1::SegmentMove) -> Self {
        Self {
            segment: message.segment,
            from: RankId(message.from),
            to: RankId(message.to),
        }
    }
}

impl From<&Holders> for v1::SegmentHolders {
    fn from(holders: &Holders) -> Self {
        Self {
            owner: holders.owner.0,
            shadow: holders.shadow.map(|rank| rank.0),
        }
    }
}

impl From<v1::SegmentHolders> for Holders {
    fn from(message: v1::SegmentHolders) -> Self {
        Self {
            owner: RankId(message.owner),
            shadow: message.shadow.map(RankId),
        }
    }
}

impl From<v1::GroupHoldings> for GroupHoldings {
    fn from(message: v1::GroupHoldings) -> Self {
        let shadows = message.shadows.iter().map(|copy| ShadowCopy {
            step: Step(copy.step),
            position: copy.position,
            group_size: copy.group_size,
        });
        Self {
            is_active: message.is_active,
            shadows: shadows.collect(),
            notice: Some(message.notice).filter(|text| !text.is_empty()),
        }
    }
}

impl v1::Assignment {
    /// Returns the key of the process that receives this assignment.
    #[must_use]
    pub fn key(&self) -> v1::RankKey {
        v1::RankKey {
            job: self.job.clone(),
            history: self.history,
            generation: self.generation,
            rank: self.rank,
            process: self.process,
        }
    }

    /// Returns the way in which the process starts.
    #[must_use]
    pub fn start(&self) -> RankStart {
        if self.generation == 0 {
            RankStart::Standby
        } else if self.recovery.is_some() {
            RankStart::Recovery
        } else {
            RankStart::FirstWorld
        }
    }

    /// Returns the encoded length of the message.
    #[must_use]
    pub fn num_bytes(&self) -> usize {
        self.encoded_len()
    }

    /// Returns the number of ranks in the world.
    #[must_use]
    pub fn num_ranks(&self) -> u32 {
        let sizes = self.layout.iter().map(|ranks| ranks.num_ranks);
        sizes.fold(0, u32::saturating_add)
    }
}

impl v1::Observation {
    /// Returns the encoded length of the message.
    #[must_use]
    pub fn num_bytes(&self) -> usize {
        self.encoded_len()
    }
}

/// Converts a world's ranks to messages, in rank order.
#[must_use]
pub fn placements(ranks: &[Placement]) -> Vec<v1::Placement> {
    let placement = |(rank, placement): (u32, &Placement)| v1::Placement {
        rank,
        worker: placement.location.worker.to_string(),
        incarnation: placement.location.incarnation.0,
        shards_start: placement.shards.start,
        shards_end: placement.shards.end,
        process: placement.process.0,
        cuda: placement.location.device.cuda(),
        extra_gpus: placement.location.extra_gpus.clone(),
    };
    (0..).zip(ranks).map(placement).collect()
}

/// Converts messages to a world's ranks, in rank order.
fn placements_from_proto(ranks: Vec<v1::Placement>) -> Result<Vec<Placement>, BadMessage> {
    let placement = |(rank, placement): (u32, v1::Placement)| {
        if placement.rank != rank || placement.shards_start >= placement.shards_end {
            return Err(BadMessage::Invalid {
                field: "world",
                reason: format!("rank {rank} is out of order or has no shards"),
            });
        }
        Ok(Placement {
            process: ProcessId(placement.process),
            location: DeviceLocation {
                worker: worker_name(&placement.worker)?,
                incarnation: Incarnation(placement.incarnation),
                device: Device::from_cuda_index(placement.cuda),
                extra_gpus: placement.extra_gpus.clone(),
            },
            shards: IndexRange {
                start: placement.shards_start,
                end: placement.shards_end,
            },
        })
    };
    (0..).zip(ranks).map(placement).collect()
}

impl TryFrom<v1::WorldRecord> for LedgerEntry {
    type Error = BadMessage;

    /// Converts the record, keeping `told_hash`, the hash that was reported when its world was
    /// created.
    fn try_from(message: v1::WorldRecord) -> Result<Self, BadMessage> {
        Ok(Self {
            history: History(message.history),
            generation: Generation(message.generation),
            first_step: Step(message.first_step),
            ranks: placements_from_proto(message.ranks)?,
            class: message.class.map(Into::into),
            reason: message.reason,
            stamp_ms: message.stamp_ms,
            hash: message.told_hash,
        })
    }
}

impl From<&World> for v1::World {
    fn from(world: &World) -> Self {
        Self {
            history: world.history.0,
            generation: world.generation.0,
            first_step: world.first_step.0,
            ranks: placements(&world.ranks),
            recovery: world.recovery.as_ref().map(Into::into),
            segments: world.segments.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::World> for World {
    type Error = BadMessage;

    fn try_from(message: v1::World) -> Result<Self, BadMessage> {
        Ok(Self {
            history: History(message.history),
            generation: Generation(message.generation),
            first_step: Step(message.first_step),
            ranks: placements_from_proto(message.ranks)?,
            recovery: message.recovery.map(TryInto::try_into).transpose()?,
            segments: message.segments.into_iter().map(Into::into).collect(),
        })
    }
}
