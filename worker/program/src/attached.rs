//! An attached program: a user's training script that computes a job's steps in a separate process.
//! It produces contributions (per-shard gradients) and applies their mean with its own optimizer.
//! Its gradients and state are stored in shared memory that the rank owns, so they survive a crash
//! of the program.
//!
//! ```text
//! memory = gradient (n values), state
//! state  = parameters and buffers (n values), optimizer and scheduler state
//! ```
//!
//! The program writes a shard's contribution to the gradient area, and later reads the mean over
//! all shards from the same area.
//!
//! The program always sends a request and waits for the reply, so its state changes only during an
//! update. A program that is killed is restarted and resumes at the same step. Only an interrupted
//! update leaves the state invalid.

mod memory;
mod process;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use muster_cluster::job::JobSpec;
use muster_trainer::checkpoint::{CheckpointError, Files, restore_arena};
use muster_trainer::clip;
use muster_trainer::finite::NotFinite;
use muster_trainer::{
    DeviceError, Error, Head, Layout, Metrics, Origin, ShardId, ShardNote, Snapshot, Step,
    StepReport, Training, Vector, View,
};

use crate::jobs::ProgramSpec;
use memory::Memory;
use process::Process;
use wire::{Hello, Reply, Request, Welcome};

/// A rank's program, together with the job's state.
#[derive(Debug)]
pub struct Attached {
    process: Process,
    memory: Memory,
    hello: Hello,
    layout: Layout,
    identity: String,
    num_shards: u32,
    head: Head,
    /// A copy of the state before an update, kept only if no other rank has the state.
    undo: Option<Vec<f32>>,
    is_only_rank: bool,
    is_rank_zero: bool,
    /// Whether the program has continued past its last step or was terminated.
    is_finished: bool,
}

/// The reason a call to the program failed.
enum CallError {
    /// The program was killed and may be restarted.
    Killed,
    Other(Error),
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        CallError::Other(error)
    }
}

fn invalid_message(error: &io::Error) -> Error {
    Error::Incompatible(format!("invalid message from the program: {error}"))
}

fn unavailable(reason: impl std::fmt::Display) -> Error {
    Error::Gone(reason.to_string())
}

impl Attached {
    /// Starts the program and waits until it has built its model. `binary` is the executable to run
    /// as the keeper, the process that supervises the program.
    ///
    /// # Errors
    /// Returns an error if the program fails before that point or exits without running a step.
    pub fn start(spec: &JobSpec, program: &ProgramSpec, binary: &Path) -> Result<Self, Error> {
        let (process, hello) = Process::start(program, binary)?;
        let layout = hello.layout();
        let len = hello.num_elements() + layout.len();
        let memory = Memory::new(len).map_err(|error| {
            let mebibytes = (len * size_of::<f32>()) >> 20;
            unavailable(format!(
                "cannot allocate {mebibytes} MiB on this machine for the program's state: \
                 {error}"
            ))
        })?;
        let mut attached = Self {
            process,
            memory,
            layout,
            hello,
            identity: spec.work.identity.clone(),
            num_shards: spec.num_shards,
            head: Head::start(),
            undo: None,
            is_only_rank: true,
            is_rank_zero: true,
            is_finished: false,
        };
        attached.send_welcome(None)?;
        Ok(attached)
    }

    /// Returns the number of samples in one step.
    #[must_use]
    pub fn batch_size(&self) -> u32 {
        self.hello.batch_size
    }

    /// Returns the number of steps between evaluations on the program's validation set.
    #[must_use]
    pub fn evaluate_every(&self) -> Option<u64> {
        self.hello.evaluation.map(|evaluation| evaluation.every)
    }

    fn state_start(&self) -> usize {
        self.num_elements()
    }

    /// Writes the mean of the contributions to shared memory. Returns the gradient norm.
    fn write_mean(&self, sums: &[f32]) -> f64 {
        // The block is small enough to still be in the CPU cache when it is read again.
        let (mut block, mut sum_of_squares, mut offset) = ([0.0; 1 << 12], 0.0, 0);
        let num_gradients = self.hello.num_gradients();
        for sums in sums.chunks(block.len()) {
            let mean = &mut block[..sums.len()];
            clip::mean(sums, self.num_shards as f32, mean);
            self.memory.write(offset, mean);
            let num_gradients = num_gradients.saturating_sub(offset).min(mean.len());
            sum_of_squares += clip::squares(&mean[..num_gradients]);
            offset += mean.len();
        }
        sum_of_squares.sqrt()
    }

    /// Replies to the program's first message. Then waits until the program has written its initial
    /// state to shared memory or, if `step` is given, loaded the state from there.
    fn send_welcome(&mut self, step: Option<Step>) -> Result<(), Error> {
        let welcome = Welcome {
            memory: self.memory.path(),
            num_shards: self.num_shards,
            step: step.map(|step| step.0),
        };
        let stream = self.process.stream();
        let request = welcome.write(stream).and_then(|()| Request::read(stream));
        match request {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(invalid_message(&error))
            }
            Err(_) => Err(self.process.exit_error()),
        }
    }

    /// Replies to the program and waits for its next request.
    fn exchange(&mut self, reply: Reply<'_>) -> Result<Request, CallError> {
        if std::mem::take(&mut self.is_finished) {
            // The program has already finished, but the loss of a rank requires some work to be
            // redone.
            self.restart()?;
        }
        let is_rank_zero = self.is_rank_zero;
        let stream = self.process.stream();
        let request = reply
            .write(is_rank_zero, stream)
            .and_then(|()| Request::read(stream));
        match request {
            Ok(request) => {
                self.process.reset_kill_count();
                Ok(request)
            }
            // The program is alive but violated the protocol.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(invalid_message(&error).into())
            }
            Err(_) => {
                self.process.check_restartable()?;
                Err(CallError::Killed)
            }
        }
    }

    /// Restarts the program with the state in shared memory.
    fn restart(&mut self) -> Result<(), Error> {
        tracing::warn!(
            step = self.head.step.0,
            "the program was killed; restarting it"
        );
        let hello = self.process.launch_and_wait_for_hello()?;
        if hello.tensors != self.hello.tensors {
            return Err(Error::Incompatible(
                "the program's model or optimizer has different tensors after a restart: \
                 both must be the same on every start"
                    .to_owned(),
            ));
        }
        self.hello = hello;
        self.send_welcome(Some(self.head.step))
    }

    /// Asks the program to compute the given shard or validation chunk, and retries if it is
    /// killed.
    fn compute(&mut self, index: u32, reply: Reply<'_>) -> Result<Request, Error> {
        loop {
            match self.exchange(reply) {
                Ok(request) if request.computed_shard == Some(index) => return Ok(request),
                Ok(request) => {
                    let computed_shard = request.computed_shard;
                    return Err(Error::Incompatible(format!(
                        "the program was asked to compute shard {index} but returned \
                         {computed_shard:?}: do not leave the loop over a step early"
                    )));
                }
                Err(CallError::Killed) => self.restart()?,
                Err(CallError::Other(error)) => return Err(error),
            }
        }
    }

    /// Copies the current state in case the program is killed while changing it. Skipped if other
    /// ranks also have the state.
    fn save_undo_state(&mut self) {
        if !self.is_only_rank {
            self.undo = None;
            return;
        }
        let (start, len) = (self.state_start(), self.num_state_values());
        let undo = self.undo.get_or_insert_default();
        undo.resize(len, 0.0);
        self.memory.read(start, undo);
    }

    /// Restores the saved state and restarts a program that was killed during an update.
    fn undo_update(&mut self) -> Result<(), Error> {
        let saved = self.undo.as_ref().ok_or_else(|| {
            unavailable("the program was killed during an update; other ranks have the state")
        })?;
        self.memory.write(self.state_start(), saved);
        self.restart()
    }

    /// Writes a new state to shared memory and asks the program to load it.
    fn load_state(&mut self, head: Head, parts: &[Vec<f32>]) -> Result<(), Error> {
        let mut offset = self.state_start();
        for part in parts {
            self.memory.write(offset, part);
            offset += part.len();
        }
        self.head = head;
        match self.exchange(Reply::LoadState(head.step.0)) {
            Ok(_) => Ok(()),
            Err(CallError::Killed) => self.restart(),
            Err(CallError::Other(error)) => Err(error),
        }
    }
}

impl Training for Attached {
    fn step(&self) -> Step {
        self.head.step
    }

    fn total_steps(&self) -> u64 {
        self.hello.total_steps
    }

    fn identity(&self) -> &str {
        &self.identity
    }

    fn trace(&self) -> String {
        self.head.trace()
    }

    fn head(&self) -> Head {
        self.head
    }

    fn num_elements(&self) -> usize {
        self.hello.num_elements()
    }

    fn contribute(&mut self, shard: ShardId, out: &mut Vector) -> Result<ShardNote, Error> {
        let request = self.compute(shard.0, Reply::Compute(shard.0))?;
        let mut values = std::mem::replace(out, Vector::Host(Vec::new())).into_host()?;
        values.resize(self.num_elements(), 0.0);
        self.memory.read(0, &mut values);
        let note = ShardNote {
            shard,
            digest: request.digest,
            metrics: request.metrics(),
            not_finite: NotFinite::find(&values),
        };
        *out = Vector::Host(values);
        Ok(note)
    }

    fn apply(&mut self, reduced: View<'_>, notes: &[ShardNote]) -> Result<StepReport, Error> {
        let sums = reduced.host()?;
        let mut metrics = Metrics::default();
        notes.iter().for_each(|note| metrics.add(&note.metrics));
        let means = metrics.means();
        self.save_undo_state();
        let (norm, request) = loop {
            // Write the mean again on each attempt, because the program may have clipped it in
            // place.
            let norm = self.write_mean(&sums);
            match self.exchange(Reply::Update(&means)) {
                Ok(request) => break (norm, request),
                Err(CallError::Killed) => self.undo_update()?,
                Err(CallError::Other(error)) => return Err(error),
            }
        };
        let next = self.head.step.next();
        if request.step != next.0 {
            return Err(Error::Incompatible(format!(
                "the program is at step {} after the update to step {next}: only muster.Run \
                 may advance the step count",
                request.step
            )));
        }
        self.head = self.head.next(notes.iter().map(|note| note.digest));
        Ok(StepReport {
            step: self.head.step,
            skipped: None,
            means,
            grad_norm: norm,
            learning_rate: f64::NAN,
        })
    }

    fn take_reading_time(&mut self) -> Duration {
        Duration::ZERO
    }

    fn rows(&self, _step: Step, _shard: ShardId) -> Vec<u64> {
        Vec::new()
    }

    fn num_eval_chunks(&self) -> u32 {
        let evaluation = self.hello.evaluation;
        evaluation.map_or(0, |evaluation| evaluation.num_chunks)
    }

    fn evaluate_chunk(&mut self, chunk: u32) -> Result<Metrics, Error> {
        Ok(self.compute(chunk, Reply::Evaluate(chunk))?.metrics())
    }

    fn on_evaluation(&mut self, means: &BTreeMap<String, f64>) -> Result<(), Error> {
        if !self.tracks_best() {
            return Ok(());
        }
        self.save_undo_state();
        loop {
            match self.exchange(Reply::Evaluated(means)) {
                Ok(_) => return Ok(()),
                Err(CallError::Killed) => self.undo_update()?,
                Err(CallError::Other(error)) => return Err(error),
            }
        }
    }

    fn tracks_best(&self) -> bool {
        self.hello.evaluation.is_some()
    }

    fn num_state_values(&self) -> usize {
        self.layout.len()
    }

    fn values(&self, range: Range<usize>) -> Result<Vec<f32>, DeviceError> {
        let start = self.state_start();
        Ok(self
            .memory
            .read_range(start + range.start..start + range.end))
    }

    fn load_state(&mut self, head: Head, parts: &[Vec<f32>]) -> Result<(), Error> {
        let (expected, found) = (self.num_state_values(), parts.iter().map(Vec::len).sum());
        if found != expected {
            return Err(Error::WrongLength {
                step: head.step,
                expected,
                found,
            });
        }
        self.load_state(head, parts)
    }

    fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        let (head, values) = restore_arena(files, &self.layout, identity)?;
        let result = self.load_state(head, &[values]);
        result.map_err(|error| CheckpointError::Malformed {
            file: "params".to_owned(),
            reason: error.to_string(),
        })
    }

    fn partial_snapshot(
        &self,
        with_parameters: bool,
        _wanted: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError> {
        let values = with_parameters.then(|| self.values(0..self.num_state_values()));
        Ok(Snapshot::from_arena(
            self.head,
            self.layout.clone(),
            values.transpose()?,
        ))
    }

    fn arena_hash(&self) -> Result<String, DeviceError> {
        let values = self.values(0..self.num_elements())?;
        Ok(Vector::Host(values).hash()?.to_hex().to_string())
    }

    fn optimizer_hash(&self) -> Result<Option<String>, DeviceError> {
        let values = self.values(self.num_elements()..self.num_state_values())?;
        Ok(Some(Vector::Host(values).hash()?.to_hex().to_string()))
    }

    fn on_world_joined(&mut self, rank: u32, size: u32) {
        self.is_only_rank = size == 1;
        self.is_rank_zero = rank == 0;
    }

    fn origin(&self) -> Result<Option<Origin>, DeviceError> {
        let state = match self.head.step {
            Step(0) => {
                let state = self.values(0..self.num_state_values())?;
                Vector::Host(state).hash()?.to_hex().to_string()
            }
            _ => String::new(),
        };
        Ok(Some(Origin {
            numerics: self.hello.numerics.clone(),
            samples: self.hello.samples(),
            state,
        }))
    }

    fn finish(&mut self, stopped: bool) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_finished, true) {
            return Ok(());
        }
        if stopped {
            return self.process.kill();
        }
        let is_rank_zero = self.is_rank_zero;
        // If the program has already exited, `wait` below reports why.
        let _ = Reply::Finish.write(is_rank_zero, self.process.stream());
        self.process.wait()
    }
}

/// Converts an OS error from the shared memory to a trainer error.
impl From<io::Error> for CallError {
    fn from(error: io::Error) -> Self {
        CallError::Other(unavailable(error))
    }
}
