//! The [`TrainingState`] interface of an attached program (a user's training script in a separate
//! process): each operation of a rank becomes a call to the program, or an access to the shared
//! memory.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use muster_cluster::segments::NUM_SEGMENTS;
use muster_cluster::state::EndCause;
use muster_training::PartHook;
use muster_training::best::BestStatus;
use muster_training::checkpoint::{CheckpointError, Files};
use muster_training::resident::{AllGather, ResidentState};
use muster_training::{
    DeviceError, EarlyEnd, Error, Evaluation, Metrics, Program, ProgramFingerprint, Progress,
    ShardId, ShardMetadata, ShardedState, SharedValues, Snapshot, Step, StepReport, StopVote,
    TrainingState, Vector, View,
};

use super::audit::Purpose;
use super::copy_policy::CopyPolicy;
use super::early_parts::EarlyParts;
use super::errors::load_error;
use super::wire::{Reply, Request};
use super::{CallError, Position, ProgramTrainer, extra};
use crate::failure::{FailedBatch, log_loop_end};
use crate::order::{SampleOrder, TRAILER_BYTES};

/// Sending a smaller payload back to its program takes less time than keeping a copy.
const MIN_KEPT_PAYLOAD_BYTES: usize = 16 << 10;

impl ProgramTrainer {
    /// Has the program compute a shard. Returns `None` if it has left its loop or is interrupted.
    fn compute_shard(
        &mut self,
        shard: ShardId,
        purpose: Purpose,
        parts: Option<&mut EarlyParts<'_>>,
    ) -> Result<Option<Request>, Error> {
        self.next_shard.sends_parts = parts.is_some();
        self.next_shard.audit = self.audit_checksums().map(|_| purpose);
        let start = Instant::now();
        let mut request = if self.requested_end == Some(EarlyEnd::LoopExited) || self.is_interrupted
        {
            None
        } else {
            self.compute(shard.0, Reply::Compute(shard.0), parts)
                .map_err(|error| self.with_samples(error, shard))?
        };
        self.compute_time += start.elapsed();
        // The other ranks learn of a missing shard before the all-reduce, and skip it.
        if request.is_none() && !self.is_interrupted {
            self.requested_end = Some(EarlyEnd::LoopExited);
        }
        if let (Some(result), Some(_)) = (&mut request, self.next_shard.audit) {
            self.audit.record(self.progress.step, shard.0, result)?;
        }
        Ok(request)
    }

    /// Adds the shard and its samples to the error of a program that crashed while computing it.
    fn with_samples(&self, mut error: Error, shard: ShardId) -> Error {
        let (Error::Program { message, .. }, true) = (&mut error, self.process.has_crashed())
        else {
            return error;
        };
        let batch = FailedBatch {
            step: self.progress.step.next().0,
            shard: shard.0,
            samples: self.rows(self.progress.step, shard),
        };
        *message = format!("{message}, {batch}");
        error
    }
}

impl TrainingState for ProgramTrainer {
    fn step(&self) -> Step {
        self.progress.step
    }

    fn total_steps(&self) -> u64 {
        self.hello.total_steps
    }

    fn identity(&self) -> &str {
        &self.identity
    }

    fn progress(&self) -> Progress {
        self.progress
    }

    fn num_elements(&self) -> usize {
        match self.resident {
            Some(_) => 0,
            None => self.hello.num_elements(),
        }
    }

    fn contribute(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        _on_gradient: PartHook<'_>,
    ) -> Result<ShardMetadata, Error> {
        let (values, metadata) = self.contribute_in_place(shard, None, None)?;
        *out = Vector::Host(values.to_vec());
        Ok(metadata)
    }

    fn apply(
        &mut self,
        reduced: View<'_>,
        metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error> {
        self.apply_step(reduced, metadata, &mut |own| vec![own])
    }

    fn take_data_loading_time(&mut self) -> Duration {
        Duration::ZERO
    }

    fn rows(&self, step: Step, shard: ShardId) -> Vec<u64> {
        let end = self.state_start() + self.layout.len();
        let start = end.saturating_sub(TRAILER_BYTES / size_of::<f32>());
        let trailer = self.memory.read_range(start..end);
        let trailer: Vec<u8> = trailer.into_iter().flat_map(f32::to_le_bytes).collect();
        SampleOrder::from_state(&trailer).map_or_else(Vec::new, |order| {
            order.shard_samples(step.0, shard.0, self.num_shards)
        })
    }

    /// Only hashes the state, because the program has initialized it when it started.
    fn begin(&mut self) -> Result<(), Error> {
        self.initial_hash = self.hash_in_pieces(&self.part_ranges(None))?;
        Ok(())
    }

    fn num_state_values(&self) -> usize {
        self.layout.len()
    }

    fn values(&self, range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError> {
        // The program updates its state in place, so the values must be copied.
        let values = self.memory.read_range(self.state_range(range));
        Ok(vec![SharedValues::new(values)])
    }

    fn load_state(&mut self, progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error> {
        self.write_state(parts)?;
        self.adopt_state(progress)
    }

    fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        let progress = self.read_checkpoint(files, identity)?;
        let result = self.adopt_state(progress);
        result.map_err(|error| load_error(&error))
    }

    fn refuse_to_resume(&mut self) {
        if self.position == Position::BetweenSteps && self.send(Reply::Refuse).is_ok() {
            self.process.await_exit_after_refusal();
            self.position = Position::Exited;
        }
    }

    fn snapshot(&self) -> Result<Snapshot, DeviceError> {
        let range = self.state_range(0..self.num_state_values());
        let values = if self.snapshots_in_place() {
            self.memory.borrow_range(range)
        } else {
            SharedValues::new(self.memory.read_range(range))
        };
        let layout = self.layout.clone();
        let snapshot = Snapshot::from_shared_values(self.progress, layout, Some(values));
        Ok(snapshot.with_hash_scope(self.hash_scope(0)))
    }

    fn parameter_hash(&self) -> Result<String, DeviceError> {
        Ok(self.hash(0..self.hello.num_model_values()))
    }

    fn optimizer_hash(&self) -> Result<Option<String>, DeviceError> {
        let start = self.hello.num_model_values();
        let range = self.state_range(start..self.layout.len());
        let values = self.memory.borrow_range(range);
        Ok(Some(self.hash_scope(start).hash(&values)))
    }

    fn as_sharded(&self) -> Option<&dyn ShardedState> {
        self.segments()?;
        Some(self)
    }

    fn as_sharded_mut(&mut self) -> Option<&mut dyn ShardedState> {
        self.segments()?;
        Some(self)
    }

    fn as_program(&self) -> Option<&dyn Program> {
        Some(self)
    }

    fn as_program_mut(&mut self) -> Option<&mut dyn Program> {
        Some(self)
    }
}

impl Evaluation for ProgramTrainer {
    fn num_eval_chunks(&self) -> u32 {
        // The ranks evaluate after the last step even if the program has not requested it.
        let is_wanted = self.is_evaluation_requested || self.evaluate_every().is_some();
        let evaluation = self.hello.evaluation.filter(|_| is_wanted);
        evaluation.map_or(0, |evaluation| evaluation.num_chunks)
    }

    fn chunk_metadata(&mut self, chunk: u32) -> Result<ShardMetadata, Error> {
        let request = self.compute(chunk, Reply::Evaluate(chunk), None)?;
        Ok(request
            .ok_or_else(left_during_evaluation)?
            .into_metadata(ShardId(chunk)))
    }

    fn combine_chunks(
        &mut self,
        metadata: &[ShardMetadata],
    ) -> Result<BTreeMap<String, f64>, Error> {
        if metadata.is_empty() {
            return Ok(BTreeMap::new());
        }
        let request = self.compute(0, Reply::Combine(metadata), None)?;
        Ok(request.ok_or_else(left_during_evaluation)?.metrics)
    }

    fn on_evaluation(&mut self, means: &BTreeMap<String, f64>) -> Result<(), Error> {
        if self.num_eval_chunks() == 0 && means.is_empty() {
            return Ok(());
        }
        loop {
            match self.exchange(Reply::Evaluated(means)) {
                Ok(_) => return Ok(()),
                Err(CallError::Left(_)) => return Err(left_during_evaluation()),
                Err(CallError::Killed) => self.undo_update()?,
                Err(CallError::Other(error)) => return Err(error),
            }
        }
    }

    fn tracks_best(&self) -> bool {
        self.hello.evaluation.is_some()
    }

    fn best_status(&self) -> BestStatus {
        let end = self
            .agreed_end
            .filter(|_| self.progress.step.0 < self.hello.total_steps && !self.is_exhausted);
        let reason = end.map(|end| match end {
            EarlyEnd::LoopExited => EndCause::LeftLoop.text(),
            EarlyEnd::Requested => "the program called run.stop()",
        });
        BestStatus {
            best: None,
            cause: (end == Some(EarlyEnd::LoopExited)).then_some(EndCause::LeftLoop),
            early_end: reason.map(|reason| format!("{reason} after step {}", self.progress.step)),
        }
    }
}

impl Program for ProgramTrainer {
    fn fingerprint(&self) -> ProgramFingerprint {
        let state = match self.progress.step {
            Step(0) => self.initial_hash.clone(),
            _ => String::new(),
        };
        ProgramFingerprint {
            numerics: self.hello.numerics.clone(),
            samples: self.hello.samples(),
            state,
        }
    }

    fn on_world_joined(&mut self, rank: u32, size: u32) {
        self.world_size = size;
        self.is_rank_zero = rank == 0;
        // If the program has been killed meanwhile, the next call reports that.
        let _ = self.end_if_promoted();
    }

    fn finish(&mut self, stopped: bool) -> Result<(), Error> {
        self.copy_to_host()?;
        self.end_if_promoted()?;
        let has_run_to_end = !self.is_interrupted
            && (self.was_rank_zero && !self.hello.keeps_rank || !self.is_rank_zero);
        match (self.position, stopped) {
            // If this rank has replaced a failed rank 0, the code after the loop must run again,
            // because only rank 0 writes the results.
            (Position::Exited, _) if stopped || has_run_to_end => {
                return Ok(());
            }
            (_, true) => {
                self.position = Position::Exited;
                return self.process.kill();
            }
            (_, false) => self.prepare_for(Reply::Finish)?,
        }
        // The code after the loop works on copies of the tensors.
        self.is_state_intact = self.segments().is_none();
        self.position = Position::Exited;
        if let Some(resident) = &mut self.resident {
            resident.on_exit(true);
        }
        self.was_rank_zero = self.is_rank_zero;
        log_loop_end();
        // If the program has already exited, `wait` below reports why.
        let _ = self.send(Reply::Finish);
        self.process.wait()
    }

    fn resident(&mut self) -> Option<&mut dyn ResidentState> {
        match self.resident {
            Some(_) => Some(self),
            None => None,
        }
    }

    fn contribute_in_place(
        &mut self,
        shard: ShardId,
        addend: Option<&[f32]>,
        on_gradient: Option<PartHook<'_>>,
    ) -> Result<(SharedValues, ShardMetadata), Error> {
        let num_gradients = self.hello.num_gradients();
        let mut parts = on_gradient.map(|hook| EarlyParts::new(hook, num_gradients));
        let request = self.compute_shard(shard, Purpose::Contribute, parts.as_mut())?;
        self.has_changed_early_parts = false;
        if let Some(parts) = parts {
            let gradient = self.memory.borrow_range(0..num_gradients);
            self.has_changed_early_parts = parts.differ_from(&gradient);
            self.next_shard.were_parts_changed = self.has_changed_early_parts && request.is_some();
        }
        self.own_payloads.remove(&shard);
        if let Some(request) = &request
            && self.hello.keeps_payloads()
            && request.payload.len() >= MIN_KEPT_PAYLOAD_BYTES
        {
            self.own_payloads.insert(shard, request.payload.clone());
        }
        let empty = || ShardMetadata::from_metrics(shard, Metrics::default());
        let metadata = request.map_or_else(empty, |request| request.into_metadata(shard));
        if let Some(addend) = addend {
            self.memory.add(0, addend);
        }
        Ok((self.memory.borrow_range(0..self.num_elements()), metadata))
    }

    fn has_changed_early_parts(&self) -> bool {
        self.has_changed_early_parts
    }

    fn apply_with_peers(
        &mut self,
        reduced: View<'_>,
        metadata: &[ShardMetadata],
        all_gather: AllGather<'_>,
    ) -> Result<StepReport, Error> {
        self.apply_step(reduced, metadata, all_gather)
    }

    fn audit_checksums(&self) -> Option<&[(u32, u64)]> {
        self.audit.checksums(self.progress.step)
    }

    fn recompute(&mut self, shard: ShardId) -> Result<(), Error> {
        self.next_shard.is_first = false;
        self.compute_shard(shard, Purpose::Recompute, None)
            .map(drop)
    }

    fn last_batch_size(&self) -> f64 {
        self.last_batch_size as f64
    }

    fn announce_checkpoint(&mut self) {
        self.precedes_checkpoint = true;
    }

    fn snapshots_in_place(&self) -> bool {
        self.copy_policy != CopyPolicy::All
    }

    fn slices_checkpoints(&self) -> bool {
        self.copy_policy
            .slices_checkpoints(self.layout.len() * size_of::<f32>())
    }

    fn sliced_snapshot(&mut self, segments: &[u32]) -> Result<Snapshot, Error> {
        self.copy_slices(segments)
    }

    fn requested_end(&self) -> Option<EarlyEnd> {
        let exhausted = self.is_exhausted.then_some(EarlyEnd::Requested);
        self.requested_end.max(exhausted)
    }

    fn end_early(&mut self, end: EarlyEnd) {
        self.requested_end = Some(end);
        self.agreed_end = Some(end);
    }

    fn stop_vote(&self) -> Option<StopVote> {
        self.vote
    }

    fn record_stop(&mut self) {
        // Running out of data is not recorded as a stop, because the next run may have more data.
        if !self.is_exhausted {
            let step = self.progress.step.0;
            let total_steps = self.hello.total_steps;
            let record = extra::end_record(step, total_steps, EarlyEnd::Requested);
            self.memory.write(self.end_record_start(), &record);
            self.is_undo_current = false;
        }
    }

    fn is_evaluation_requested(&self) -> bool {
        self.is_evaluation_requested
    }

    fn request_evaluation(&mut self) {
        self.is_evaluation_requested = true;
    }

    fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }

    fn resume(&mut self) {
        self.is_interrupted = false;
    }

    fn is_state_intact(&self) -> bool {
        self.is_state_intact
    }

    fn revert_last_change(&mut self) -> bool {
        let Some(progress) = self.revertible.take() else {
            return false;
        };
        if !self.write_undo_copy() {
            return false;
        }
        self.progress = progress;
        self.is_state_intact = true;
        true
    }
}

impl ShardedState for ProgramTrainer {
    fn held_segments(&self) -> Vec<u32> {
        let is_held = |segment: &u32| self.segments().is_none_or(|own| own.holds(*segment));
        (0..NUM_SEGMENTS).filter(is_held).collect()
    }

    fn retain_segments(&mut self, retained: &BTreeSet<u32>) {
        if let Some(segments) = self.segments_mut() {
            segments.retain(retained);
        }
    }

    fn num_segment_values(&self, segment: u32) -> usize {
        self.part_len(Some(segment))
    }

    fn segment(&self, segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError> {
        let is_held = self.segments().is_some_and(|own| own.holds(segment));
        Ok(is_held.then(|| self.read_part(Some(segment)).into()))
    }

    fn insert_segment(&mut self, segment: u32, values: Vec<f32>) -> Result<(), Error> {
        self.write_part(Some(segment), vec![values])?;
        if let Some(segments) = self.segments_mut() {
            segments.insert(segment);
        }
        Ok(())
    }
}

fn left_during_evaluation() -> Error {
    Error::Incompatible("the program exited during an evaluation".to_owned())
}
