//! Point-to-point transfers between the ranks of a partitioned model. They carry parameters, or any
//! other values whose layout is known to both ends.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use muster_cluster::ids::RankId;
use muster_collective::Error;
use muster_trainer::segments::SegmentLayout;
use muster_trainer::sequential::{Parameters, SequentialModel};
use muster_trainer::{parameter_hash, shard_pass};

use crate::control::ActivityKind;
use crate::error::RankError;
use crate::process::{LifecyclePoint, Links as _, Process};
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;

/// The maximum message size, which bounds the data copied for a peer at a time.
const MESSAGE_BYTES: usize = 2 << 20;

/// A batch of sends and receives. Between two ranks, values are transferred in the order in which
/// they were added.
#[derive(Default)]
pub(super) struct Transfers<'a> {
    outgoing: BTreeMap<RankId, VecDeque<&'a [u8]>>,
    incoming: BTreeMap<RankId, VecDeque<&'a mut [u8]>>,
}

impl<'a> Transfers<'a> {
    pub(super) fn send(&mut self, to: RankId, values: &'a [f32]) {
        self.outgoing
            .entry(to)
            .or_default()
            .push_back(bytemuck::cast_slice(values));
    }

    pub(super) fn receive(&mut self, from: RankId, into: &'a mut [f32]) {
        self.incoming
            .entry(from)
            .or_default()
            .push_back(bytemuck::cast_slice_mut(into));
    }
}

/// Builds the next message from the queued values.
fn pack(parts: &mut VecDeque<&[u8]>) -> Vec<u8> {
    let mut chunks = Vec::new();
    let mut remaining = MESSAGE_BYTES;
    while remaining > 0
        && let Some(part) = parts.pop_front()
    {
        let (head, tail) = part.split_at(part.len().min(remaining));
        if !tail.is_empty() {
            parts.push_front(tail);
        }
        remaining -= head.len();
        chunks.push(head);
    }
    chunks.concat()
}

/// Copies a message into the queued buffers. Returns `None` if it does not fit.
fn unpack(mut message: &[u8], buffers: &mut VecDeque<&mut [u8]>) -> Option<()> {
    while !message.is_empty() {
        let buffer = buffers.pop_front()?;
        let (head, tail) = buffer.split_at_mut(buffer.len().min(message.len()));
        head.copy_from_slice(message.split_off(..head.len())?);
        if !tail.is_empty() {
            buffers.push_front(tail);
        }
    }
    Some(())
}

impl<P: Process> TrainingLoop<P> {
    /// Alternates between sending and receiving one message per peer.
    pub(super) async fn transfer(
        &self,
        links: &mut P::Links,
        transfers: Transfers<'_>,
    ) -> Result<(), RankError> {
        let Transfers {
            mut outgoing,
            mut incoming,
        } = transfers;
        while !(outgoing.is_empty() && incoming.is_empty()) {
            for (to, parts) in &mut outgoing {
                let sent = links.send(*to, pack(parts)).await;
                sent.map_err(|error| self.close_on_error(&error))?;
            }
            for (from, buffers) in &mut incoming {
                let message = links
                    .recv(*from)
                    .await
                    .map_err(|error| self.close_on_error(&error))?;
                unpack(&message, buffers).ok_or_else(|| {
                    self.protocol_error(*from, "it sent more values than expected")
                })?;
            }
            outgoing.retain(|_, parts| !parts.is_empty());
            incoming.retain(|_, buffers| !buffers.is_empty());
        }
        Ok(())
    }

    /// All-gathers 64-bit words. The result is indexed by rank.
    pub(super) async fn all_gather_words(
        &self,
        links: &mut P::Links,
        local: &[u64],
    ) -> Result<Vec<Vec<u64>>, RankError> {
        let gathered = links.all_gather(bytemuck::cast_slice(local).to_vec()).await;
        let gathered = gathered.map_err(|error| self.close_on_error(&error))?;
        Ok(gathered
            .iter()
            .map(|bytes| bytemuck::pod_collect_to_vec(bytes))
            .collect())
    }

    pub(super) fn protocol_error(&self, rank: RankId, detail: &str) -> RankError {
        self.close_on_error(&Error::Protocol {
            rank,
            detail: detail.to_owned(),
        })
    }

    /// Gathers the parameters of the layers that this rank needs, while sending the other ranks
    /// what they need.
    pub(super) async fn gather_parameters(
        &self,
        links: &mut P::Links,
        plan: &SegmentPlan,
        model: &dyn SequentialModel,
        sections_for: impl Fn(RankId) -> Range<usize>,
    ) -> Result<Parameters, RankError> {
        self.process.reach(LifecyclePoint::Gather).await;
        self.begin(ActivityKind::Transferring);
        let local_rank = plan.rank();
        let entries = model.layout().entries();
        let segment_layout = SegmentLayout::new(model.layout().len());
        let mut local_parameters = BTreeMap::new();
        for segment in plan.assigned_segments() {
            local_parameters.insert(segment, self.parameters(segment)?);
        }
        let local_slice = |segment: u32, part: Range<usize>| {
            &local_parameters[&segment][part.start - segment_layout.range(segment).start..]
                [..part.len()]
        };
        let source_rank = |segment: u32, to| plan.holders()[segment as usize].source_for(to);

        let mut transfers = Transfers::default();
        for to in plan.ranks().filter(|rank| *rank != local_rank) {
            let needed = shard_pass::entries(model, sections_for(to)).into_iter();
            for (segment, part) in
                needed.flat_map(|entry| segment_layout.parts(entries[entry].range()))
            {
                if source_rank(segment, to) == local_rank {
                    transfers.send(to, local_slice(segment, part));
                }
            }
        }
        let needed = shard_pass::entries(model, sections_for(local_rank)).into_iter();
        let mut values: Vec<_> = needed
            .map(|entry| (entry, vec![0.0; entries[entry].len()]))
            .collect();
        for (entry, values) in &mut values {
            let mut rest = &mut values[..];
            for (segment, part) in segment_layout.parts(entries[*entry].range()) {
                let buffer;
                (buffer, rest) = rest.split_at_mut(part.len());
                match source_rank(segment, local_rank) {
                    from if from == local_rank => {
                        buffer.copy_from_slice(local_slice(segment, part));
                    }
                    from => transfers.receive(from, buffer),
                }
            }
        }
        self.transfer(links, transfers).await?;
        Ok(shard_pass::parameters(model, values))
    }

    /// Computes the hash of all parameters. Each rank hashes the slices that it owns.
    pub(super) async fn partitioned_hash(
        &self,
        links: &mut P::Links,
        plan: &SegmentPlan,
    ) -> Result<String, RankError> {
        let num_elements = self.trainer.num_elements();
        let mut local = Vec::new();
        for segment in plan.owned() {
            let parameters = self.parameters(segment)?;
            local.extend(parameter_hash::hash_segment(
                num_elements,
                segment,
                &parameters,
            ));
        }
        self.begin(ActivityKind::Reducing);
        let gathered = links
            .all_gather(local)
            .await
            .map_err(|error| self.close_on_error(&error))?;
        let mut received: Vec<_> = gathered
            .iter()
            .map(|bytes| bytes.as_chunks().0.iter().copied())
            .collect();
        let hash = parameter_hash::combine(num_elements, |segment| {
            received[plan.holders()[segment as usize].owner.0 as usize].next()
        });
        hash.ok_or_else(|| {
            RankError::Failed("a rank did not send the hashes of all its segments".to_owned())
        })
    }
}
