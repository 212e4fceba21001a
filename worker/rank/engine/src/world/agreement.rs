//! The agreement of all ranks on ending training early and on an unscheduled evaluation, which any
//! rank's program may request.
//!
//! The ranks exchange their requests at every step boundary, before they evaluate or take a
//! snapshot. A request that is made while shards are being computed travels in the step metadata,
//! and so does the news that a program was killed.
//!
//! A shard is one micro-batch of a training step. A contribution is the gradient and metrics
//! computed from one micro-batch.

use muster_trainer::EarlyEnd;

use crate::control::ActivityKind;
use crate::error::RankError;
use crate::feed::Feed;
use crate::held::ReducedVector;
use crate::machine::RankMachine;
use crate::process::Process;
use crate::work::Work;

impl<P: Process> Work<P> {
    /// Ends training or schedules an evaluation at this step, if the program of any rank has
    /// requested it.
    pub(super) async fn agree_on_requests(
        &mut self,
        links: &mut P::Links,
    ) -> Result<(), RankError> {
        if !self.trainer.can_end_early() {
            return Ok(());
        }
        self.process.update(|control| control.check())?;
        self.begin(ActivityKind::Reducing);
        let words = [
            EarlyEnd::encode(self.trainer.requested_end()).into(),
            self.trainer.is_evaluation_requested().into(),
        ];
        let requests = self.all_gather_words(links, &words).await?;
        self.release_last_step();
        let is_evaluation_requested = requests.iter().any(|words| words.get(1) == Some(&1));
        if is_evaluation_requested {
            self.trainer.request_evaluation();
        }
        self.machine(|machine| machine.set_evaluation_requested(is_evaluation_requested));
        let ends = requests.iter().filter_map(|words| words.first());
        let ends = ends.filter_map(|code| EarlyEnd::decode(u8::try_from(*code).ok()?));
        if let Some(end) = ends.max() {
            self.end_early(end);
        }
        Ok(())
    }

    /// Recycles the last step's reduced vector, which all ranks are known to have applied. It is
    /// kept if a follower may lack it, or if the coordinator has been told that this rank has it.
    fn release_last_step(&mut self) {
        if self.process.feed(Feed::forget_last_if_unfollowed)
            && self.machine(RankMachine::drop_reduced_vector)
        {
            self.replace_last_step(None);
        }
    }

    /// Discards the sum of a step in which programs were killed. Their ranks exit, so that the
    /// others continue without waiting for a restart. If no other rank is left to hold the state,
    /// they restart their programs instead.
    pub(super) fn on_interruption(
        &mut self,
        sum: ReducedVector,
        affects_all_ranks: bool,
    ) -> Result<(), RankError> {
        if let ReducedVector::Host(values) = sum {
            self.pool.recycle_shared(values);
        }
        if !self.trainer.is_interrupted() {
            return Ok(());
        }
        if !affects_all_ranks {
            return Err(RankError::Fault(
                "the program was killed; other ranks continue while it starts again".to_owned(),
            ));
        }
        self.trainer.resume();
        self.discard_contributions();
        self.machine(RankMachine::drop_contributions);
        Ok(())
    }

    /// Makes the current step the job's last one.
    pub(super) fn end_early(&mut self, end: EarlyEnd) {
        self.trainer.end_early(end);
        self.discard_contributions();
        self.machine(|machine| {
            machine.drop_contributions();
            machine.stop_early();
            if end == EarlyEnd::Left {
                // No final evaluation is possible, so the most recent one is final.
                machine.on_evaluated(machine.metrics().clone());
            }
        });
    }
}
