//! Carries out what a rank does about its segments of the optimizer's state: it moves them when a world
//! begins, and exchanges parameters with the other ranks behind each update. What is to be done when is
//! decided in [`crate::segments`].
//!
//! ```text
//! move     = the segment's values, then its parameters, each a vector from the giver to the taker; all
//!            moves in one order
//! gather   = rounds of all-gathers: the parameters of the parts that a rank owns, in order, f32, little-endian
//! digests  = of each segment that a rank owns: its number (u32), BLAKE3 (32 bytes)
//! ```

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::RankId;
use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};
use muster_collective::Error;

use crate::process::{Links as _, Place, Process, Seam};
use crate::segments::{Action, SegmentPlan, rounds};
use crate::trouble::{Trouble, failed};
use crate::work::Work;

/// The most parameters that a rank sends in one round of a gather, where no segment alone has more: 64 MiB.
const ROUND_ELEMENTS: usize = (64 << 20) / size_of::<f32>();

impl<P: Process> Work<P> {
    /// The segments of the optimizer's state that are here.
    pub(super) fn segments_here(&self) -> BTreeSet<u32> {
        self.trainer.kept().into_iter().collect()
    }

    /// Carries the actions out in their order, and stops at the first that fails.
    pub(super) async fn carry_out(
        &mut self,
        links: &mut P::Links,
        mut actions: Vec<Action>,
    ) -> Result<(), Trouble> {
        self.process.interfere(Seam::Segments(&mut actions));
        for action in actions {
            match action {
                Action::Notify(notice) => {
                    if !self.machine(|machine| notice.tell(machine)) {
                        self.process.tell(|control| control.check())?;
                        return Err(Trouble::Closed);
                    }
                }
                Action::Free { all_but } => self.trainer.keep(&all_but),
                Action::Give { segment, to } => self.give(links, segment, to).await?,
                Action::Take { segment, from } => self.take(links, segment, from).await?,
                Action::Gather { tellers } => self.gather(links, &tellers).await?,
            }
        }
        Ok(())
    }

    /// The trouble that a failed exchange of this world leads to.
    pub(super) fn closed(&self, error: &Error) -> Trouble {
        self.process.tell(|control| {
            let generation = control.machine().generation();
            control.closed_by(generation, error)
        })
    }

    async fn give(&self, links: &mut P::Links, segment: u32, to: RankId) -> Result<(), Trouble> {
        self.process.tell(|control| control.check())?;
        self.process.at(Place::Move).await;
        let values = self
            .trainer
            .segment(segment)
            .map_err(|error| failed(&error))?;
        let values = values.ok_or_else(|| {
            Trouble::Failed(format!(
                "rank {to} is to be given segment {segment} of the optimizer's state, which is not \
                 here"
            ))
        })?;
        let parameters = self.trainer.parameters(segment);
        let parameters = parameters.map_err(|error| failed(&error))?;
        for vector in [&values[..], &parameters] {
            let sent = links.send_vector(to, vector).await;
            sent.map_err(|error| self.closed(&error))?;
        }
        Ok(())
    }

    async fn take(
        &mut self,
        links: &mut P::Links,
        segment: u32,
        from: RankId,
    ) -> Result<(), Trouble> {
        self.process.tell(|control| control.check())?;
        self.process.at(Place::Move).await;
        let num_values = self.trainer.num_segment_values(segment);
        let num_parameters = self.trainer.num_parameters(segment);
        let values = links.recv_vector(from, num_values).await;
        let values = values.map_err(|error| self.closed(&error))?;
        let parameters = links.recv_vector(from, num_parameters).await;
        let parameters = parameters.map_err(|error| self.closed(&error))?;
        self.trainer
            .take_segment(segment, values)
            .map_err(|error| failed(&error))?;
        self.trainer.set_parameters(segment, &parameters);
        Ok(())
    }

    /// Takes over the parameters that other ranks have updated. It ends on no rank before every
    /// rank has made its own updates.
    async fn gather(&mut self, links: &mut P::Links, tellers: &[Vec<u32>]) -> Result<(), Trouble> {
        self.process.at(Place::Gather).await;
        let num_elements = |segment| self.trainer.num_parameters(segment);
        let rounds = rounds(tellers, ROUND_ELEMENTS, num_elements);
        let own = self.machine(|machine| machine.plan().rank) as usize;
        for round in rounds {
            let mut mine: Vec<u8> = Vec::new();
            for segment in &round[own] {
                let parameters = self
                    .trainer
                    .parameters(*segment)
                    .map_err(|error| failed(&error))?;
                mine.extend_from_slice(bytemuck::cast_slice(&parameters));
            }
            let all = links
                .all_gather(mine)
                .await
                .map_err(|error| self.closed(&error))?;
            for (rank, (segments, bytes)) in round
                .iter()
                .zip(&all)
                .enumerate()
                .filter(|(rank, _)| *rank != own)
            {
                let lens: Vec<usize> = segments
                    .iter()
                    .map(|segment| self.trainer.num_parameters(*segment) * size_of::<f32>())
                    .collect();
                if bytes.len() != lens.iter().sum::<usize>() {
                    return Err(Trouble::Failed(format!(
                        "rank {rank} told parameters of another length than its segments have"
                    )));
                }
                let mut rest = &bytes[..];
                for (segment, len) in segments.iter().zip(lens) {
                    let values;
                    (values, rest) = rest.split_at(len);
                    self.trainer
                        .set_parameters(*segment, &bytemuck::pod_collect_to_vec(values));
                }
            }
        }
        Ok(())
    }

    /// The hash of the optimizer's state, of which each rank knows the segments that it owns.
    pub(super) async fn shared_hash(
        &self,
        links: &mut P::Links,
        plan: &SegmentPlan,
    ) -> Result<String, Trouble> {
        let mut mine = Vec::new();
        for segment in plan.owned() {
            let digest = self.trainer.segment_digest(segment);
            let digest = digest.map_err(|error| failed(&error))?;
            let digest = digest.ok_or_else(|| not_told(segment))?;
            mine.extend(segment.to_le_bytes());
            mine.extend(digest);
        }
        let all = links.all_gather(mine).await;
        let all = all.map_err(|error| self.closed(&error))?;
        let mut told = BTreeMap::new();
        for bytes in &all {
            let (digests, _) = bytes.as_chunks::<36>();
            for one in digests {
                let (segment, digest) = one.split_first_chunk().expect("36 bytes are more than 4");
                told.insert(u32::from_le_bytes(*segment), digest);
            }
        }
        let digest = |segment: u32| {
            let digest = told
                .get(&segment)
                .and_then(|digest| (*digest).try_into().ok());
            digest.ok_or_else(|| not_told(segment))
        };
        let digests = (0..NUM_SEGMENTS).map(digest);
        Ok(optimizer_hash(&digests.collect::<Result<Vec<_>, _>>()?))
    }
}

fn not_told(segment: u32) -> Trouble {
    Trouble::Failed(format!(
        "no rank has the digest of segment {segment} of the optimizer's state"
    ))
}
