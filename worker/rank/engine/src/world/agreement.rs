//! Lets all ranks agree on early stopping and on unscheduled evaluations. The user's training
//! program may request either on any rank.
//!
//! The ranks exchange their requests at every step boundary, before they evaluate or take a
//! snapshot. Before each all-reduce, they tell each other whether a program has exited its training
//! loop or was killed while it computed a shard.
//!
//! One rank may stop all ranks, but only if its state is the same as theirs. A different state
//! means that the rank has already reacted to the stop by itself, as a framework's trainer does,
//! and the job fails.

use muster_trainer::{EarlyEnd, StopVote};

use super::assignment::WorldPlan;
use crate::control::ActivityKind;
use crate::error::RankError;
use crate::feed::Feed;
use crate::machine::RankMachine;
use crate::process::{Links as _, Process, wait_for};
use crate::training_loop::TrainingLoop;

/// The outcome of comparing the ranks' views of a stop.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// At least one rank is not stopping, or no rank voted.
    NotUnanimous,
    Unanimous,
    /// The ranks in `stopping` are stopping, and the states of the ranks differ.
    Diverged {
        stopping: Vec<usize>,
    },
}

impl Verdict {
    /// Compares the votes of all ranks. A rank without a vote has a copy of another rank's state.
    fn of(votes: &[Option<StopVote>]) -> Self {
        let cast_votes = || votes.iter().flatten();
        let Some(first) = cast_votes().find(|vote| vote.is_stopping) else {
            return Self::NotUnanimous;
        };
        // After a failure, only some ranks may have evaluated. They vote again once all ranks have
        // evaluated.
        let differs = |vote: &StopVote| {
            vote.is_evaluated == first.is_evaluated && vote.checksum != first.checksum
        };
        if cast_votes().any(differs) {
            let is_stopping = |rank: &usize| votes[*rank].is_some_and(|vote| vote.is_stopping);
            let stopping = (0..votes.len()).filter(is_stopping).collect();
            Self::Diverged { stopping }
        } else if cast_votes().all(|vote| vote.is_stopping) {
            Self::Unanimous
        } else {
            Self::NotUnanimous
        }
    }
}

impl<P: Process> TrainingLoop<P> {
    /// Ends training or schedules an evaluation at this step, if the program of any rank has
    /// requested it. Also finds out whether the programs must form their process group, and whether
    /// the ranks' all-reduce overlaps with the backward pass.
    pub(super) async fn agree_on_requests(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
    ) -> Result<(), RankError> {
        if self.trainer.as_program().is_none() {
            return Ok(());
        }
        self.process.update(|control| control.check())?;
        self.begin(ActivityKind::Reducing);
        let gains_from_overlap = links.gains_from_overlap(self.trainer.num_elements());
        let program = self.program();
        let needs_group = program
            .resident()
            .is_some_and(|resident| !resident.is_connected());
        let words = [
            EarlyEnd::encode(program.requested_end()).into(),
            program.is_evaluation_requested().into(),
            encode_vote(program.stop_vote()),
            needs_group.into(),
            gains_from_overlap.into(),
        ];
        let requests = self.all_gather_after_update(links, &words).await?;
        world.needs_group = requests.iter().any(|words| words.get(3) == Some(&1));
        world.overlaps_program = requests.iter().any(|words| words.get(4) == Some(&1));
        self.release_last_step();
        let is_evaluation_requested = requests.iter().any(|words| words.get(1) == Some(&1));
        if is_evaluation_requested {
            self.program().request_evaluation();
        }
        self.machine(|machine| machine.set_evaluation_requested(is_evaluation_requested));
        let ends = requests.iter().filter_map(|words| words.first());
        let ends = ends.filter_map(|code| EarlyEnd::decode(u8::try_from(*code).ok()?));
        let end = ends.max();
        let votes = requests.iter().map(|words| decode_vote(*words.get(2)?));
        let verdict = match end {
            // A time limit, a signal handler or a caught exception can also exit the loop, so this
            // is not recorded as a stop and the next run resumes training.
            Some(EarlyEnd::LoopExited) => Verdict::NotUnanimous,
            _ => Verdict::of(&votes.collect::<Vec<_>>()),
        };
        match verdict {
            Verdict::Diverged { stopping } => return self.fail_diverged(&stopping, world).await,
            Verdict::Unanimous if end.is_some() => self.program().record_stop(),
            _ => {}
        }
        if let Some(end) = end {
            self.end_early(end);
        }
        Ok(())
    }

    /// Fails the job because the ranks' states differ when training stops. None of those states may
    /// be saved, but rank 0 may have a copy of the preceding state.
    async fn fail_diverged(
        &mut self,
        stopping: &[usize],
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        if world.plan.rank != 0 {
            // A failure of this rank would end the job before rank 0 has saved its checkpoint.
            return wait_for(&self.process, |control| control.poll_closed()).await;
        }
        let message = describe_divergence(stopping, world.plan.size, self.trainer.step().0);
        if self.program().revert_last_change() {
            let step = self.trainer.step().0;
            self.machine(|machine| machine.on_state_received(step));
        }
        Err(RankError::Program {
            message,
            exit_code: 1,
            was_killed: false,
        })
    }

    /// Recycles the last step's all-reduced gradient, which all ranks are known to have applied.
    /// The gradient is kept if a standby process may still need it, or if it has been reported to
    /// the coordinator.
    fn release_last_step(&mut self) {
        if self.process.feed(Feed::forget_last_if_unfollowed)
            && self.machine(RankMachine::drop_reduced_vector)
        {
            self.replace_last_step(None);
        }
    }

    /// Returns whether the programs of all ranks have computed their shards, so that the step can
    /// be applied. Waiting here also keeps a fast rank's gradient from piling up in the receive
    /// buffers of a slow one.
    pub(super) async fn agree_on_shards(
        &mut self,
        links: &mut P::Links,
    ) -> Result<bool, RankError> {
        if self.trainer.as_program().is_none() {
            return Ok(true);
        }
        let outcome = self.shard_outcome();
        let outcomes = self.all_gather_words(links, &outcome).await?;
        self.are_all_shards_computed(&outcomes)
    }

    /// Returns whether this rank's program has left its loop, and whether it was killed.
    pub(super) fn shard_outcome(&mut self) -> [u64; 2] {
        let has_left = self.program().requested_end() == Some(EarlyEnd::LoopExited);
        [has_left.into(), self.program().is_interrupted().into()]
    }

    /// Acts on the [`Self::shard_outcome`] of every rank.
    pub(super) fn are_all_shards_computed(
        &mut self,
        outcomes: &[Vec<u64>],
    ) -> Result<bool, RankError> {
        let count = |index: usize| {
            let is_set = |words: &&Vec<u64>| words.get(index) == Some(&1);
            outcomes.iter().filter(is_set).count()
        };
        match (count(0), count(1)) {
            (0, 0) => return Ok(true),
            (0, num_killed) => self.on_interruption(num_killed == outcomes.len())?,
            _ => self.end_early(EarlyEnd::LoopExited),
        }
        // A device must not keep waiting for an all-reduce that some program will never join.
        self.cancel_overlap()?;
        Ok(false)
    }

    /// Handles a step in which programs were killed. The affected ranks exit, so that the others
    /// continue without waiting for a restart. If all ranks are affected, they restart their
    /// programs instead, since exiting would lose the state.
    fn on_interruption(&mut self, affects_all_ranks: bool) -> Result<(), RankError> {
        if !self.program().is_interrupted() {
            return Ok(());
        }
        if !affects_all_ranks {
            return Err(RankError::Fault(
                "the program was killed; other ranks continue while it starts again".to_owned(),
            ));
        }
        self.program().resume();
        self.drop_contributions();
        Ok(())
    }

    /// Makes the current step the job's last one.
    pub(super) fn end_early(&mut self, end: EarlyEnd) {
        self.program().end_early(end);
        self.discard_contributions();
        self.machine(|machine| {
            machine.drop_contributions();
            machine.stop_early();
            if end == EarlyEnd::LoopExited {
                // No final evaluation is possible, so the most recent one is final.
                machine.on_evaluated(machine.metrics().clone());
            }
        });
    }
}

fn encode_vote(vote: Option<StopVote>) -> u64 {
    vote.map_or(0, |vote| {
        let flags = 1 | u64::from(vote.is_stopping) << 1 | u64::from(vote.is_evaluated) << 2;
        u64::from(vote.checksum) << 32 | flags
    })
}

fn decode_vote(word: u64) -> Option<StopVote> {
    (word & 1 != 0).then_some(StopVote {
        is_stopping: word & 2 != 0,
        is_evaluated: word & 4 != 0,
        checksum: (word >> 32) as u32,
    })
}

fn describe_divergence(stopping: &[usize], num_ranks: u32, step: u64) -> String {
    let who = match stopping {
        [rank] => format!("only rank {rank} of {num_ranks}"),
        _ if stopping.len() == num_ranks as usize => "all ranks".to_owned(),
        _ => format!("only {} of {num_ranks} ranks", stopping.len()),
    };
    format!(
        "{who} stopped training after step {step}, and the ranks' states differ; a callback, hook \
         or loop must act alike on every rank, so decide from logged values, not from the rank, \
         the clock or a file. Fix this and run the job again to resume"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(is_stopping: bool, is_evaluated: bool, checksum: u32) -> Option<StopVote> {
        decode_vote(encode_vote(Some(StopVote {
            is_stopping,
            is_evaluated,
            checksum,
        })))
    }

    #[test]
    fn stop_is_unanimous_only_if_every_voting_rank_requests_it() {
        let stops = vote(true, false, 7);
        let continues = vote(false, false, 7);
        let loaded = decode_vote(encode_vote(None));
        assert_eq!(Verdict::of(&[stops, loaded, stops]), Verdict::Unanimous);
        assert_eq!(Verdict::of(&[stops, continues]), Verdict::NotUnanimous);
        assert_eq!(Verdict::of(&[loaded, loaded]), Verdict::NotUnanimous);
    }

    #[test]
    fn stop_with_diverged_state_is_rejected_unless_only_some_ranks_evaluated() {
        let behind = vote(false, false, u32::MAX);
        assert_eq!(
            Verdict::of(&[behind, None, vote(true, false, 7)]),
            Verdict::Diverged { stopping: vec![2] }
        );
        let evaluated = vote(true, true, 7);
        assert_eq!(Verdict::of(&[behind, evaluated]), Verdict::NotUnanimous);
    }
}
