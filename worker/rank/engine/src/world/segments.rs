//! Carries out the actions planned in [`crate::segments`]. Moves segments (slices of the optimizer
//! state) between ranks when a new world starts, and exchanges parameters after each update.
//!
//! ```text
//! move    = the segment's values, then its parameters, each as a vector from sender to receiver;
//!           all ranks process moves in the same order
//! gather  = rounds of all-gathers: the parameters of a rank's own segments, in order, as
//!           little-endian f32
//! digests = for each segment that a rank owns: its index (u32) and BLAKE3 hash (32 bytes)
//! ```

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::RankId;
use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};
use muster_collective::Error;

use crate::error::{RankError, fatal};
use crate::process::{FaultSite, LifecyclePoint, Links as _, Process};
use crate::segments::{Action, SegmentPlan, rounds};
use crate::training_loop::TrainingLoop;

/// The maximum number of parameters that a rank sends per gather round (64 MiB), unless a single
/// segment is larger.
const ROUND_ELEMENTS: usize = (64 << 20) / size_of::<f32>();

impl<P: Process> TrainingLoop<P> {
    /// Returns the segments of the optimizer state that this rank holds.
    pub(super) fn local_segments(&self) -> Result<BTreeSet<u32>, RankError> {
        Ok(self.sharded_state()?.held_segments().into_iter().collect())
    }

    /// Returns the number of parameters that ranks exchange for a segment. Programs exchange their
    /// parameters among themselves, so their ranks send empty vectors.
    fn num_parameters(&self, segment: u32) -> usize {
        let model = self.trainer.as_partitionable();
        model.map_or(0, |model| model.num_parameters(segment))
    }

    /// Returns the [`Self::num_parameters`] parameters of a segment.
    pub(super) fn parameters(&self, segment: u32) -> Result<Cow<'_, [f32]>, RankError> {
        match self.trainer.as_partitionable() {
            Some(model) => model.parameters(segment).map_err(|error| fatal(&error)),
            None => Ok(Cow::Borrowed(&[])),
        }
    }

    /// Stores the [`Self::num_parameters`] parameters of a segment.
    fn set_parameters(&mut self, segment: u32, values: &[f32]) {
        match self.trainer.as_partitionable_mut() {
            Some(model) => model.set_parameters(segment, values),
            None => debug_assert!(values.is_empty()),
        }
    }

    /// Runs the actions that follow an update.
    pub(super) async fn run_after_step(
        &mut self,
        links: &mut P::Links,
        plan: &SegmentPlan,
    ) -> Result<(), RankError> {
        let actions = plan.after_step(&self.local_segments()?);
        self.run_actions(links, actions).await
    }

    /// Runs the actions in order and stops at the first failure.
    pub(super) async fn run_actions(
        &mut self,
        links: &mut P::Links,
        mut actions: Vec<Action>,
    ) -> Result<(), RankError> {
        self.process.inject_fault(FaultSite::Segments(&mut actions));
        for action in actions {
            match action {
                Action::Notify(change) => {
                    if !self.machine(|machine| change.update(machine)) {
                        self.process.update(|control| control.check())?;
                        return Err(RankError::Closed);
                    }
                }
                Action::Free { except } => self.sharded_state_mut()?.retain_segments(&except),
                Action::Send { segment, to } => {
                    self.copy_state_to_host()?;
                    self.send_segment(links, segment, to).await?;
                }
                Action::Receive { segment, from } => {
                    self.receive_segment(links, segment, from).await?;
                }
                Action::Gather { senders } => self.gather(links, &senders).await?,
            }
        }
        Ok(())
    }

    /// Handles a failed exchange in the current world and returns the resulting error.
    pub(super) fn close_on_error(&self, error: &Error) -> RankError {
        self.process.update(|control| {
            let generation = control.machine().generation();
            control.on_collective_error(generation, error)
        })
    }

    pub(super) async fn send_segment(
        &self,
        links: &mut P::Links,
        segment: u32,
        to: RankId,
    ) -> Result<(), RankError> {
        self.process.update(|control| control.check())?;
        self.process.reach(LifecyclePoint::Move).await;
        let values = self
            .sharded_state()?
            .segment(segment)
            .map_err(|error| fatal(&error))?;
        let values = values.ok_or_else(|| {
            RankError::Failed(format!(
                "rank {to} needs segment {segment} of the optimizer state, but this rank \
                 does not have it"
            ))
        })?;
        let parameters = self.parameters(segment)?;
        for vector in [&values[..], &parameters] {
            let sent = links.send_vector(to, vector).await;
            sent.map_err(|error| self.close_on_error(&error))?;
        }
        Ok(())
    }

    pub(super) async fn receive_segment(
        &mut self,
        links: &mut P::Links,
        segment: u32,
        from: RankId,
    ) -> Result<(), RankError> {
        self.process.update(|control| control.check())?;
        self.process.reach(LifecyclePoint::Move).await;
        let num_values = self.sharded_state()?.num_segment_values(segment);
        let num_parameters = self.num_parameters(segment);
        let values = links.recv_vector(from, num_values).await;
        let values = values.map_err(|error| self.close_on_error(&error))?;
        let parameters = links.recv_vector(from, num_parameters).await;
        let parameters = parameters.map_err(|error| self.close_on_error(&error))?;
        self.sharded_state_mut()?
            .insert_segment(segment, values)
            .map_err(|error| fatal(&error))?;
        self.set_parameters(segment, &parameters);
        Ok(())
    }

    /// Gathers the parameters that other ranks have updated. No rank finishes before every rank has
    /// applied its own update.
    async fn gather(
        &mut self,
        links: &mut P::Links,
        senders: &[Vec<u32>],
    ) -> Result<(), RankError> {
        self.process.reach(LifecyclePoint::Gather).await;
        let num_elements = |segment| self.num_parameters(segment);
        let rounds = rounds(senders, ROUND_ELEMENTS, num_elements);
        let local_rank = self.machine(|machine| machine.plan().rank) as usize;
        for round in rounds {
            let mut local_bytes: Vec<u8> = Vec::new();
            for segment in &round[local_rank] {
                let parameters = self.parameters(*segment)?;
                local_bytes.extend_from_slice(bytemuck::cast_slice(&parameters));
            }
            let gathered = links
                .all_gather(local_bytes)
                .await
                .map_err(|error| self.close_on_error(&error))?;
            for (rank, (segments, bytes)) in round
                .iter()
                .zip(&gathered)
                .enumerate()
                .filter(|(rank, _)| *rank != local_rank)
            {
                let lens: Vec<usize> = segments
                    .iter()
                    .map(|segment| self.num_parameters(*segment) * size_of::<f32>())
                    .collect();
                if bytes.len() != lens.iter().sum::<usize>() {
                    return Err(RankError::Failed(format!(
                        "rank {rank} sent parameters whose length does not match its segments"
                    )));
                }
                let mut rest = &bytes[..];
                for (segment, len) in segments.iter().zip(lens) {
                    let values;
                    (values, rest) = rest.split_at(len);
                    self.set_parameters(*segment, &bytemuck::pod_collect_to_vec(values));
                }
            }
        }
        Ok(())
    }

    /// Computes the hash of the sharded optimizer state from the digests of the segments that each
    /// rank owns.
    pub(super) async fn sharded_optimizer_hash(
        &self,
        links: &mut P::Links,
        plan: &SegmentPlan,
    ) -> Result<String, RankError> {
        let mut local_bytes = Vec::new();
        for segment in plan.owned() {
            let digest = self.model()?.segment_digest(segment);
            let digest = digest.map_err(|error| fatal(&error))?;
            let digest = digest.ok_or_else(|| missing_digest(segment))?;
            local_bytes.extend(segment.to_le_bytes());
            local_bytes.extend(digest);
        }
        let gathered = links.all_gather(local_bytes).await;
        let gathered = gathered.map_err(|error| self.close_on_error(&error))?;
        let mut received = BTreeMap::new();
        for bytes in &gathered {
            let (digests, _) = bytes.as_chunks::<36>();
            for entry in digests {
                let (segment, digest) = entry
                    .split_first_chunk()
                    .expect("a 36-byte chunk has a 4-byte prefix");
                received.insert(u32::from_le_bytes(*segment), digest);
            }
        }
        let digest = |segment: u32| {
            let digest = received
                .get(&segment)
                .and_then(|digest| (*digest).try_into().ok());
            digest.ok_or_else(|| missing_digest(segment))
        };
        let digests = (0..NUM_SEGMENTS).map(digest);
        Ok(optimizer_hash(&digests.collect::<Result<Vec<_>, _>>()?))
    }
}

fn missing_digest(segment: u32) -> RankError {
    RankError::Failed(format!(
        "no rank has the digest of segment {segment} of the optimizer state"
    ))
}
