//! The steps that a program needs if its optimizer state is sharded across ranks (ADR 34).
//!
//! The program's code after `optimizer.step()` expects all parameters to be updated, so the program
//! pauses there until it has gathered them. The step already counts as applied. If a rank fails,
//! the next world repeats the gather from the remaining holders, and the update continues.

use muster_cluster::ids::RankId;
use muster_trainer::resident::GroupOperation;

use super::assignment::WorldPlan;
use super::program_messages;
use crate::control::{ActivityKind, Received};
use crate::error::{RankError, fatal, rank_error};
use crate::process::{LifecyclePoint, Links as _, Process};
use crate::training_loop::TrainingLoop;

/// A rank's position in an update, if it is not the number of a pause.
const JOINING: u64 = 0;
const COMPLETE: u64 = u64::MAX;

const WRITER: RankId = RankId(0);

/// The next action of the ranks that are paused in an update.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// No rank is paused.
    Done,
    /// All ranks gather the parameters, and then continue.
    Gather,
    /// The ranks at this pause continue without a gather. Another rank has left the pause, which it
    /// does only after all ranks have gathered.
    Continue(u64),
}

fn next_action(positions: &[u64]) -> Next {
    let positions = || positions.iter().filter(|position| **position != JOINING);
    match positions().min().copied() {
        None | Some(COMPLETE) => Next::Done,
        Some(first) if positions().all(|position| *position == first) => Next::Gather,
        Some(first) => Next::Continue(first),
    }
}

impl<P: Process> TrainingLoop<P> {
    /// Runs the programs' update to its end. Returns each rank's final position.
    pub(super) async fn finish_update(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
        is_joining: bool,
    ) -> Result<Vec<u64>, RankError> {
        let step = self.trainer.step().0;
        loop {
            let position = if is_joining {
                JOINING
            } else {
                self.resident().pause().map_or(COMPLETE, u64::from)
            };
            let segments = self.local_segments()?.into_iter();
            let mask = segments.map(|segment| 1 << segment).sum();
            self.begin(ActivityKind::Transferring);
            let words = self
                .all_gather_after_update(links, &[position, mask])
                .await?;
            let column = |index| {
                let word = move |words: &Vec<u64>| words.get(index).copied().unwrap_or_default();
                words.iter().map(word)
            };
            let positions: Vec<u64> = column(0).collect();
            let continues = match next_action(&positions) {
                Next::Done => return Ok(positions),
                Next::Continue(pause) if position != pause => false,
                Next::Continue(pause) if self.last_gather == Some((step, pause)) => true,
                Next::Continue(_) => {
                    return Err(RankError::Failed(format!(
                        "only some ranks called optimizer.step() in step {step}; with a sharded \
                         optimizer, all ranks must call it, before any of them leaves its loop"
                    )));
                }
                Next::Gather => {
                    self.connect_group(links, world, true).await?;
                    self.process.reach(LifecyclePoint::Gather).await;
                    let masks = column(0).zip(column(1));
                    let masks = masks.map(|(at, mask)| (at != JOINING).then_some(mask as u32));
                    let gather = GroupOperation::GatherParameters(masks.collect());
                    self.run_group_operation(links, world, gather)?;
                    self.last_gather = Some((step, position));
                    // The holders must keep their values unchanged until all ranks have them.
                    self.all_gather_words(links, &[]).await?;
                    !is_joining
                }
            };
            if continues {
                self.begin(ActivityKind::Updating);
                let has_followers = self.process.feed(|feed| feed.has_followers());
                let mut all_gather =
                    |own| program_messages::all_gather(Some(&mut *links), has_followers, own);
                let continued = self.resident().continue_update(&mut all_gather);
                continued.map_err(|error| rank_error(&error))?;
            }
        }
    }

    /// Applies the data of the rendezvous, finishes any interrupted update, and then sends the
    /// joining ranks the part of the state that is not sharded.
    pub(super) async fn recover_sharded_program(
        &mut self,
        links: &mut P::Links,
        mut received: Option<Received>,
        world: &mut WorldPlan,
    ) -> Result<(), RankError> {
        let mut state = received.take_if(|received| matches!(received, Received::State { .. }));
        self.receive(received, world).await?;
        let positions = self.finish_update(links, world, state.is_some()).await?;
        let ranks = (0u32..).map(RankId).zip(positions);
        let (joining, current): (Vec<_>, Vec<_>) = ranks.partition(|(_, at)| *at == JOINING);
        for ((to, _), (from, _)) in joining.iter().zip(current.iter().cycle()) {
            if from.0 == world.plan.rank {
                let values = self.resident().replicated_values();
                let values = values.map_err(|error| rank_error(&error))?;
                let sent = links.send_vector(*to, &values).await;
                sent.map_err(|error| self.close_on_error(&error))?;
            } else if to.0 == world.plan.rank
                && let Some(Received::State { parts, .. }) = &mut state
            {
                let len = self.resident().num_replicated_values();
                let values = links.recv_vector(*from, len).await;
                *parts = Some(vec![values.map_err(|error| self.close_on_error(&error))?]);
            }
        }
        self.receive(state, world).await
    }

    /// Copies all segments, if there are any, to the host memory of rank 0, which writes unsliced
    /// checkpoints. They are therefore the same as without sharding.
    pub(super) async fn consolidate(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
    ) -> Result<(), RankError> {
        let step = Some(self.trainer.step());
        let (Some(plan), true) = (&world.segments, world.consolidated_step != step) else {
            return Ok(());
        };
        self.begin(ActivityKind::Transferring);
        self.copy_state_to_host()?;
        let held = self.local_segments()?;
        for (segment, holders) in (0u32..).zip(plan.holders()) {
            if holders.has(WRITER) {
                continue;
            }
            if holders.owner == plan.rank() {
                self.send_segment(links, segment, WRITER).await?;
            } else if plan.rank() == WRITER {
                let received = self.receive_segment(links, segment, holders.owner).await;
                self.sharded_state_mut()?.retain_segments(&held);
                received?;
            }
        }
        world.consolidated_step = step;
        Ok(())
    }

    /// Returns the hash of the optimizer state, which rank 0 computes after [`Self::consolidate`].
    pub(super) async fn consolidated_hash(
        &self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<String, RankError> {
        let hash = (world.plan.rank == WRITER.0).then(|| self.trainer.optimizer_hash());
        let hash = hash.transpose().map_err(|error| fatal(&error))?.flatten();
        let gathered = links.all_gather(hash.unwrap_or_default().into()).await;
        let gathered = gathered.map_err(|error| self.close_on_error(&error))?;
        Ok(String::from_utf8_lossy(&gathered.concat()).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gather_is_repeated_only_if_no_rank_has_left_the_pause() {
        assert_eq!(next_action(&[1, JOINING, 1]), Next::Gather);
        assert_eq!(next_action(&[2, 1, JOINING]), Next::Continue(1));
        assert_eq!(next_action(&[COMPLETE, 2]), Next::Continue(2));
        assert_eq!(next_action(&[COMPLETE, JOINING]), Next::Done);
    }
}
