//! An attached program: a user's training script that computes a job's steps in a separate process.
//! It produces contributions (per-shard gradients) and applies their mean with its own optimizer.
//! Its gradients and state are stored in shared memory that the rank owns, so they survive a crash
//! of the program.
//!
//! ```text
//! memory = gradient (n values), state
//! state  = parameters and buffers (n values, and any tables), optimizer and scheduler state
//! ```
//!
//! The program writes a shard's contribution to the gradient area, and later reads the mean over
//! all shards from the same area. The rank sums, sends and hashes this memory in place.
//!
//! The program always sends a request and waits for the reply, so its state changes only during an
//! update. A program that is killed is restarted and resumes at the same step. If it starts slowly,
//! other ranks take over its shards instead. Only an interrupted update leaves the state invalid.
//! This file handles the calls to the program and its exits.
//!
//! A program may instead keep its state and gradients on its device; see `resident`.

pub(crate) mod abort;
pub(crate) mod allocator;
mod audit;
mod commands;
mod copy_policy;
mod early_parts;
mod errors;
mod extra;
mod handshake;
mod memory;
mod pieces;
pub(crate) mod process;
mod resident;
mod restarts;
pub(crate) mod run_launch;
mod segments;
mod slices;
mod snapshot_plan;
mod start;
mod state;
mod training;
mod undo;
mod update;
mod wire;

use std::io;
use std::ops::Range;
use std::time::Duration;

use muster_training::resident::ResidentState as _;
use muster_training::spike::SkipPolicy;
use muster_training::{EarlyEnd, Error, Layout, Progress, StopVote};

use audit::Audit;
use commands::ShardPlan;
use copy_policy::CopyPolicy;
use early_parts::EarlyParts;
pub(crate) use errors::{invalid_message, unavailable};
use memory::Memory;
pub use process::no_step_error;
use process::{Exit, Process};
use resident::{Resident, lost_state};
pub use restarts::{LastRestart, last_restart};
pub use start::{StartOptions, StartedProgram};
use undo::UndoCopy;
use wire::{Hello, LoopExit, OwnPayloads, Reply, Request};

/// A rank's program, together with the job's state.
#[derive(Debug)]
pub struct ProgramTrainer {
    process: Process,
    memory: Memory,
    /// Set while the program keeps its state on its device.
    resident: Option<Resident>,
    hello: Hello,
    layout: Layout,
    num_reduced_values: usize,
    identity: String,
    num_shards: u32,
    progress: Progress,
    /// The job's `train.not_finite`, which the program enforces.
    not_finite: Option<String>,
    skip_policy: SkipPolicy,
    copy_policy: CopyPolicy,
    audit: Audit,
    next_shard: ShardPlan,
    /// Whether the last shard's gradient differs from the parts of it that were sent early.
    has_changed_early_parts: bool,
    own_payloads: OwnPayloads,
    /// The state before an update.
    undo: UndoCopy,
    is_undo_current: bool,
    /// The progress of the state in `undo`, if that is the state before the last completed change.
    revertible: Option<Progress>,
    /// Whether the state is still valid for `progress` after the program has failed.
    is_state_intact: bool,
    /// The number of ranks, or 0 until this process has joined a process group.
    world_size: u32,
    /// The hash of the program's initial state, if the job starts from that.
    initial_hash: String,
    /// The minimum number of ranks that the job needs.
    min_ranks: u32,
    is_rank_zero: bool,
    /// The value of `is_rank_zero` that was last sent to the program.
    was_rank_zero: bool,
    position: Position,
    /// Whether the job has finished with `break`, so that a loaded state has no step left.
    has_left_loop: bool,
    requested_end: Option<EarlyEnd>,
    /// The early end that all ranks have agreed on.
    agreed_end: Option<EarlyEnd>,
    /// Whether this rank's own program has requested a stop. The request persists across program
    /// restarts.
    has_requested_stop: bool,
    /// The program's vote on stopping, or `None` if the program has not changed the state since it
    /// was loaded.
    vote: Option<StopVote>,
    /// Whether the program's data is exhausted, which ends training like a requested stop.
    is_exhausted: bool,
    is_evaluation_requested: bool,
    /// Whether a checkpoint is expected right after the next update.
    precedes_checkpoint: bool,
    last_batch_size: u64,
    /// Whether the program was killed in this step, and other ranks may take over its shards.
    is_interrupted: bool,
    /// The time spent computing shards in this step, and in the previous one.
    compute_time: Duration,
    last_compute_time: Duration,
}

/// The point at which the program is waiting for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    BetweenSteps,
    /// The program has computed a shard of the next step.
    InStep,
    /// The program is in an update, at the pause with this number.
    Paused(u32),
    /// The program is not running.
    Exited,
}

/// The reason a call to the program failed.
enum CallError {
    /// The program was killed and may be restarted.
    Killed,
    /// The program left its training loop with this message, and then exited successfully.
    Left(Box<Request>),
    Other(Error),
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        CallError::Other(error)
    }
}

impl ProgramTrainer {
    /// Returns the number of samples in one step.
    #[must_use]
    pub fn batch_size(&self) -> u32 {
        self.hello.batch_size
    }

    /// Returns the number of steps between evaluations on the program's validation set.
    #[must_use]
    pub fn evaluate_every(&self) -> Option<u64> {
        let every = self.hello.evaluation.map(|evaluation| evaluation.every);
        every.filter(|every| *every > 0)
    }

    fn state_start(&self) -> usize {
        self.num_reduced_values
    }

    /// Returns the position in shared memory of a range of the state.
    fn state_range(&self, range: Range<usize>) -> Range<usize> {
        self.state_start() + range.start..self.state_start() + range.end
    }

    /// Waits until nothing reads the state in place, so that the program may run.
    fn reclaim_state(&self) {
        self.memory.reclaim(self.state_range(0..self.layout.len()));
    }

    /// Returns the shared memory offset of the record that marks an early end of training.
    fn end_record_start(&self) -> usize {
        let extra_start = self.layout.entries().last().map_or(0, |entry| entry.offset);
        self.state_start() + extra_start + extra::END_OFFSET
    }

    fn record_requests(&mut self, request: &Request) {
        let end = request.status.stop.then_some(EarlyEnd::Requested);
        self.requested_end = self.requested_end.max(end);
        self.has_requested_stop |= request.status.stop;
        if request.computed_shard.is_none() {
            self.is_exhausted = request.status.exhausted;
            self.is_evaluation_requested = request.status.evaluate;
        }
    }

    /// Records that the program has changed its state in response to `reply`.
    fn record_change(&mut self, reply: Reply<'_>, request: &Request) {
        let has_copy = std::mem::take(&mut self.is_undo_current);
        self.revertible = (has_copy && self.requested_end.is_none()).then_some(self.progress);
        let status = &request.status;
        self.vote = Some(StopVote {
            is_stopping: self.has_requested_stop || status.stop || status.stop_pending,
            is_evaluated: matches!(reply, Reply::Evaluated(_)),
            checksum: status.checksum,
        });
    }

    /// Restarts the program unless it is waiting at a point where it can carry out `reply`.
    fn prepare_for(&mut self, reply: Reply<'_>) -> Result<(), Error> {
        match (self.position, reply) {
            (Position::BetweenSteps, _)
            | (_, Reply::Gathered(_))
            | (Position::InStep, Reply::Compute(_) | Reply::Update { .. }) => Ok(()),
            (Position::Paused(_), Reply::Continue) => Ok(()),
            (Position::Paused(_), _) => Err(unavailable(
                "the program is in an update that the other ranks have not continued",
            )),
            // The code at the top of the loop has run for a step that will not be completed.
            (Position::InStep, _) => {
                self.copy_to_host()?;
                self.process.kill().and_then(|()| self.restart())
            }
            // The program has exited, but some work must be redone because a rank was lost.
            (Position::Exited, _) => self.restart(),
        }
    }

    /// Writes a reply to the program.
    fn send(&mut self, reply: Reply<'_>) -> io::Result<()> {
        let mut body = Vec::new();
        let plan = &self.next_shard;
        let needs_plan = self.resident.is_some() || plan.audit.is_some() || plan.sends_parts;
        if needs_plan && matches!(reply, Reply::Compute(_)) {
            body = serde_json::to_vec(&self.next_shard)?;
        }
        if let Some(resident) = &mut self.resident {
            match (reply, &mut resident.segments) {
                (Reply::Compute(_), _) => resident.has_partial_sums = true,
                (Reply::LoadState(_), Some(held)) => body = serde_json::to_vec(&held.announce())?,
                _ => resident.is_on_host &= !reply.changes_state(),
            }
        }
        let stream = self.process.stream();
        reply.write(self.is_rank_zero, body, stream)
    }

    /// Replies to the program and waits for its next request.
    fn exchange(&mut self, reply: Reply<'_>) -> Result<Request, CallError> {
        self.exchange_receiving(reply, None)
    }

    /// Like [`Self::exchange`], for a program that may send `parts` of its gradient meanwhile.
    fn exchange_receiving(
        &mut self,
        reply: Reply<'_>,
        parts: Option<&mut EarlyParts<'_>>,
    ) -> Result<Request, CallError> {
        self.prepare_for(reply)?;
        let is_loading = matches!(reply, Reply::LoadState(_));
        if !is_loading && !matches!(reply, Reply::Gathered(_)) {
            self.announce_segments()?;
        }
        self.reclaim_state();
        if matches!(reply, Reply::Compute(_)) {
            self.memory.reclaim(0..self.state_start());
        }
        if reply.changes_state() {
            self.save_undo_state();
        }
        self.was_rank_zero = self.is_rank_zero;
        let sent = self.send(reply);
        if matches!(reply, Reply::Compute(_)) {
            // The copy overlaps with the program's computation.
            self.save_undo_state();
        }
        let request = match self.next_request(sent, reply.changes_state(), parts) {
            Err(CallError::Killed) if self.resident.is_some() && !is_loading => {
                return Err(lost_state().into());
            }
            request => request?,
        };
        if request.message.is_some() {
            return Ok(request);
        }
        self.process.reset_kill_count();
        if let Some(number) = request.status.pause {
            self.position = Position::Paused(number);
            return Ok(request);
        }
        self.position = match reply {
            Reply::Compute(_) => Position::InStep,
            _ => Position::BetweenSteps,
        };
        if reply.changes_state() {
            self.record_change(reply, &request);
        }
        self.record_requests(&request);
        Ok(request)
    }

    /// Waits for the request that follows a reply. `sent` is the result of writing that reply.
    fn next_request(
        &mut self,
        sent: io::Result<()>,
        changes_state: bool,
        mut parts: Option<&mut EarlyParts<'_>>,
    ) -> Result<Request, CallError> {
        let mut left = None;
        let mut next = sent.and_then(|()| self.read_request(parts.as_deref_mut()));
        loop {
            match next {
                Ok(request) if request.status.left.is_some() => left = Some(request),
                Ok(request) => return Ok(request),
                // The program is alive but violated the protocol.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(invalid_message(&error).into());
                }
                Err(_) => return Err(self.handle_exit(left, changes_state)),
            }
            next = self.read_request(parts.as_deref_mut());
        }
    }

    /// Reads the program's next request. Handles the other messages that precede it.
    fn read_request(&mut self, mut parts: Option<&mut EarlyParts<'_>>) -> io::Result<Request> {
        loop {
            let stream = self.process.stream();
            if let Some(parts) = &mut parts {
                parts.advance_until_readable(stream);
            }
            let mut request = Request::read(stream)?;
            if let Some(part) = &request.gradient_part {
                if let Some(parts) = &mut parts {
                    parts.receive(part)?;
                }
            } else if let Some(rows) = request.rows.take() {
                self.save_rows(rows)?;
                if request.step == 1 {
                    let stream = self.process.stream();
                    Reply::Continue.write(self.is_rank_zero, Vec::new(), stream)?;
                }
            } else if let Some(skipping) = request.status.skipping {
                crate::skipping::record_own(skipping);
            } else if let Some(query) = &request.status.query {
                let answer = serde_json::to_vec(&self.skip_policy.answer(query))?;
                Reply::Continue.write(self.is_rank_zero, answer, stream)?;
            } else {
                return Ok(request);
            }
        }
    }

    /// Classifies the exit of the program during a call. `left` is its message about leaving the
    /// training loop, if it sent one.
    fn handle_exit(&mut self, left: Option<Request>, changes_state: bool) -> CallError {
        self.position = Position::Exited;
        if let Some(resident) = &mut self.resident {
            resident.on_exit(left.is_some());
        }
        let point = left.as_ref().and_then(|request| request.status.left);
        let failed_batch = left.as_ref().map(|request| &request.status.failed_batch);
        self.process.failed_batch = failed_batch.cloned().flatten();
        let exit = match left {
            Some(_) => self.process.classify_exit_after_loop(),
            None => self.process.classify_exit(),
        };
        match (exit, left) {
            (Ok(Exit::Killed), _) => CallError::Killed,
            (Ok(Exit::Succeeded), Some(request)) => CallError::Left(Box::new(request)),
            (Ok(Exit::Succeeded), None) => CallError::Other(Error::Incompatible(
                "the program exited in the middle of a step; to end training early, call \
                 run.stop() or leave the loop with break"
                    .to_owned(),
            )),
            (Err(mut error), _) => {
                let is_unchanged =
                    point.map_or(!changes_state, |point| point == LoopExit::BeforeUpdate);
                let is_valid = is_unchanged || changes_state && self.restore_undo_state();
                let resident = self.resident.as_ref();
                self.is_state_intact =
                    is_valid && resident.is_none_or(Resident::is_complete_on_host);
                if let Error::Program { was_killed, .. } = &mut error {
                    // Only rank 0 fails the job after an interrupted update, because it may be able
                    // to undo the update and save a checkpoint first. On other ranks, treat the
                    // failure as a kill, so that only this process is lost.
                    *was_killed |= !is_valid && !self.is_rank_zero;
                }
                CallError::Other(error)
            }
        }
    }

    /// Makes a call that does not change the state, and repeats it if the program is killed.
    /// Returns `None` if the program left its training loop instead and has exited, or if other
    /// ranks may take over the shard.
    fn compute(
        &mut self,
        index: u32,
        reply: Reply<'_>,
        mut parts: Option<&mut EarlyParts<'_>>,
    ) -> Result<Option<Request>, Error> {
        loop {
            match self.exchange_receiving(reply, parts.as_deref_mut()) {
                Ok(request) if request.computed_shard == Some(index) => return Ok(Some(request)),
                Ok(request) => {
                    let computed_shard = request.computed_shard;
                    return Err(Error::Incompatible(format!(
                        "the program was asked to compute shard {index} but returned \
                         {computed_shard:?}: do not leave the loop over a step early"
                    )));
                }
                Err(CallError::Killed)
                    if matches!(reply, Reply::Compute(_)) && self.should_hand_over() =>
                {
                    self.is_interrupted = true;
                    return Ok(None);
                }
                Err(CallError::Killed) => {}
                Err(CallError::Left(_)) => return Ok(None),
                Err(CallError::Other(error)) => return Err(error),
            }
        }
    }

    /// Whether other ranks should take over the shards of a killed program. After a crash, which
    /// usually recurs, the program is restarted here so that the failing shard can be reported.
    fn should_hand_over(&self) -> bool {
        self.world_size > self.min_ranks
            && !self.process.has_crashed()
            && self.process.is_restart_slow(self.last_compute_time)
    }
}
