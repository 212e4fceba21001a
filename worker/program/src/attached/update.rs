//! The update of an attached program: gives it the mean gradient, and serves it until it has
//! applied the step.

use muster_training::resident::AllGather;
use muster_training::{EarlyEnd, Error, ShardMetadata, Step, StepReport, View, clip, digest};

use super::wire::{LoopExit, Reply, Request};
use super::{CallError, Position, ProgramTrainer, unavailable};

/// The number of values of the mean that are written at a time. They are still in the CPU cache when
/// they are read again.
const BLOCK_LEN: usize = 1 << 12;

impl ProgramTrainer {
    /// Has the program apply the sum of all shards' contributions.
    pub(super) fn apply_step(
        &mut self,
        reduced: View<'_>,
        metadata: &[ShardMetadata],
        all_gather: AllGather<'_>,
    ) -> Result<StepReport, Error> {
        let sums = reduced.host()?;
        self.last_compute_time = std::mem::take(&mut self.compute_time);
        self.is_interrupted = false;
        let precedes_checkpoint = std::mem::take(&mut self.precedes_checkpoint);
        let (summary, request) = loop {
            // Write the mean again on each attempt, because the program may have clipped it in
            // place.
            let summary = self.write_mean(&sums);
            // A program that is killed in the update needs all payloads.
            let own_payloads = std::mem::take(&mut self.own_payloads);
            let reply = Reply::Update {
                metadata,
                own_payloads: &own_payloads,
                precedes_checkpoint,
                gradient_norm: summary.0,
            };
            match self.update(reply, all_gather)? {
                Some(request) => break (summary, request),
                None => self.undo_update()?,
            }
        };
        self.check_step(&request, self.progress.step.next())?;
        self.progress = self
            .progress
            .next(metadata.iter().map(|entry| entry.digest));
        self.last_batch_size = metadata.iter().map(|entry| entry.metrics.num_samples).sum();
        let status = request.status;
        let (norm, checksum) = match self.resident {
            Some(_) => (
                status.gradient_norm.unwrap_or(f64::NAN),
                u64::from_str_radix(&status.gradient_digest, 16).ok(),
            ),
            None => summary,
        };
        let (sparse_norm, sparse_checksum) = status.sparse_gradient.unwrap_or((Some(0.0), 0));
        let checksum = sparse_norm.and(checksum.map(|sum| sum.wrapping_add(sparse_checksum)));
        let dense_norm = norm * status.gradient_scale.unwrap_or(1.0);
        Ok(StepReport {
            step: self.progress.step,
            skipped: status.skipped.map(Into::into),
            verdict: status.verdict,
            means: request.metrics,
            grad_norm: dense_norm.hypot(sparse_norm.unwrap_or(f64::NAN)),
            grad_digest: digest::of_gradient(checksum),
            sample_digest: digest::of_samples(metadata),
            learning_rate: status.learning_rate.unwrap_or(f64::NAN),
        })
    }

    /// Has the program run an update, or the rest of one. Returns `None` if it was killed.
    pub(super) fn update(
        &mut self,
        reply: Reply<'_>,
        all_gather: AllGather<'_>,
    ) -> Result<Option<Request>, Error> {
        let mut result = self.exchange(reply);
        while let Ok(request) = &mut result
            && let Some(message) = request.message.take()
        {
            result = self.exchange(Reply::Gathered(&all_gather(message)));
        }
        match result {
            Ok(request) => Ok(Some(request)),
            Err(CallError::Left(request)) if request.status.left == Some(LoopExit::AfterUpdate) => {
                self.requested_end = Some(EarlyEnd::LoopExited);
                self.is_undo_current = false;
                Ok(Some(*request))
            }
            Err(CallError::Left(_)) => Err(unavailable(
                "the program left its training loop without applying a step that all ranks had \
                 computed",
            )),
            Err(CallError::Killed) => Ok(None),
            Err(CallError::Other(error)) => Err(error),
        }
    }

    /// Checks the program's step count after the update to step `expected`.
    pub(super) fn check_step(&self, request: &Request, expected: Step) -> Result<(), Error> {
        if request.step == expected.0 || matches!(self.position, Position::Paused(_)) {
            return Ok(());
        }
        Err(Error::Incompatible(format!(
            "the program is at step {} after the update to step {expected}: only muster.Run may \
             advance the step count",
            request.step
        )))
    }

    /// Writes the mean of the contributions to shared memory. Returns its norm, and its checksum if
    /// it is finite.
    fn write_mean(&mut self, sums: &[f32]) -> (f64, Option<u64>) {
        let mut sum_of_squares = 0.0;
        let mut offset = 0;
        let num_gradients = self.hello.num_gradients();
        let mut checksum = 0_u64;
        let means = self.memory.range_mut(0, sums.len());
        for (sums, mean) in sums.chunks(BLOCK_LEN).zip(means.chunks_mut(BLOCK_LEN)) {
            clip::mean(sums, self.num_shards as f32, mean);
            let num_gradients = num_gradients.saturating_sub(offset).min(mean.len());
            sum_of_squares += clip::squares(&mean[..num_gradients]);
            checksum = checksum.wrapping_add(digest::checksum(offset, &mean[..num_gradients]));
            offset += mean.len();
        }
        let norm = f64::sqrt(sum_of_squares);
        (norm, norm.is_finite().then_some(checksum))
    }
}
