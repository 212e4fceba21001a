//! A single-threaded model of `muster_collective::Group` around the real reduction state machine.
//! It matches frames to operations, buffers early frames, and keeps returning its first error.
//! A rank that leaves sends a goodbye frame with its reason for leaving.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_cluster::ids::{RankId, ShardId, Step};
use muster_collective::frame::{Body, Cause, Frame, Part};
use muster_collective::reduction::{Input, Output, OverlappedReduction};
use muster_collective::{
    Error, LossReason, Membership, Operation, Pool, Reduced, Reduction, Subtree, Topology,
};

/// The way in which all ranks of a run perform collective operations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CollectiveMode {
    /// The topology's radix. With 2, even a few ranks forward each other's frames.
    pub(crate) radix: usize,
    /// Whether an all-reduce starts while the last shard is still being computed.
    pub(crate) overlaps: bool,
}

impl CollectiveMode {
    pub(crate) fn from_seed(seed: u64) -> Self {
        Self {
            radix: if seed.is_multiple_of(2) { 8 } else { 2 },
            overlaps: seed.is_multiple_of(3),
        }
    }
}

/// An event on a connection to another rank.
#[derive(Clone, Debug)]
pub(crate) enum Incoming {
    Frame { from: RankId, frame: Frame },
    Lost { rank: RankId, reason: LossReason },
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) membership: Membership,
    topology: Arc<Topology>,
    pool: Pool,
    overlap: Option<OverlappedReduction>,
    sequence: u64,
    running: Option<Reduction>,
    /// The result of an operation that completed immediately, held until [`Self::poll`] returns it.
    finished: Option<Reduced>,
    inbox: VecDeque<Incoming>,
    /// Frames that belong to the next operation.
    early_frames: Vec<(RankId, Frame)>,
    /// Unread messages, indexed by the sending rank.
    messages: Vec<VecDeque<Vec<u8>>>,
    lost: Vec<(RankId, LossReason)>,
    failure: Option<Error>,
    /// Set externally to cancel any wait in progress.
    is_revoked: Arc<AtomicBool>,
    /// Planted bug: accept frames from other generations.
    accepts_any_generation: bool,
    /// Outgoing frames.
    pub(crate) outbox: Vec<(RankId, Frame)>,
}

impl Group {
    pub(crate) fn new(
        topology: Arc<Topology>,
        pool: Pool,
        accepts_any_generation: bool,
        is_revoked: Arc<AtomicBool>,
    ) -> Self {
        let membership = topology.membership();
        Self {
            membership,
            topology,
            overlap: None,
            pool,
            sequence: 0,
            running: None,
            finished: None,
            inbox: VecDeque::new(),
            early_frames: Vec::new(),
            messages: vec![VecDeque::new(); membership.size as usize],
            lost: Vec::new(),
            failure: None,
            is_revoked,
            accepts_any_generation,
            outbox: Vec::new(),
        }
    }

    pub(crate) fn receive(&mut self, incoming: Incoming) {
        self.inbox.push_back(incoming);
    }

    pub(crate) fn waiting_for(&self) -> Vec<RankId> {
        self.running
            .as_ref()
            .map(Reduction::waiting_for)
            .unwrap_or_default()
    }

    fn frame(&self, body: Body) -> Frame {
        Frame {
            history: self.membership.history,
            generation: self.membership.generation,
            from: self.membership.rank,
            sequence: self.sequence,
            step: Step::default(),
            body,
        }
    }

    fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed)
    }

    fn check_usable(&self) -> Result<(), Error> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None if self.is_revoked() => Err(Error::Revoked),
            None => Ok(()),
        }
    }

    fn fail(&mut self, error: Error) -> Error {
        self.running = None;
        self.failure.get_or_insert(error).clone()
    }

    /// Starts the next operation early, while this rank computes `last_shard`.
    pub(crate) fn begin_overlap(&mut self, operation: &Operation, last_shard: ShardId) {
        if self.membership.size > 1 && self.overlap.is_none() {
            let topology = &self.topology;
            let pool = &self.pool;
            let overlap =
                OverlappedReduction::new(topology, self.sequence, operation, last_shard, pool);
            self.overlap = Some(overlap.unwrap());
        }
    }

    /// Supplies part of the last shard's gradient, and processes the sums that have arrived.
    pub(crate) fn supply_overlap(&mut self, other_sums: &[Subtree], offset: usize, values: &[f32]) {
        let Some(mut overlap) = self.overlap.take().filter(|_| self.check_usable().is_ok()) else {
            return;
        };
        let mut outputs = Vec::new();
        overlap
            .supply(other_sums, offset, values, &mut outputs)
            .unwrap();
        while let Some(incoming) = self.inbox.pop_front() {
            self.route(incoming).unwrap();
        }
        self.early_frames = overlap
            .receive(self.early_frames.drain(..), &mut outputs)
            .into();
        self.overlap = Some(overlap);
        self.execute(outputs);
    }

    /// Starts an operation. Call [`Self::poll`] to complete it.
    pub(crate) fn start(&mut self, operation: Operation) -> Result<(), Error> {
        self.check_usable()?;
        let mut reduction = match self.overlap.take() {
            Some(overlap) => overlap.complete(operation, None)?,
            None => Reduction::new(&self.topology, self.sequence, operation, &self.pool)?,
        };
        let mut inputs = vec![Input::Start];
        let early_frames = std::mem::take(&mut self.early_frames).into_iter();
        inputs.extend(early_frames.map(|(from, frame)| Input::Frame { from, frame }));
        let lost = self.lost.iter().copied();
        inputs.extend(lost.map(|(rank, reason)| Input::Lost { rank, reason }));
        let mut outputs = Vec::new();
        for input in inputs {
            reduction.handle(input, &mut outputs);
        }
        self.running = Some(reduction);
        if let Some(result) = self.execute(outputs) {
            self.finished = Some(result?);
        }
        Ok(())
    }

    /// Executes the state machine's outputs. Returns the result if the operation has finished.
    fn execute(&mut self, outputs: Vec<Output>) -> Option<Result<Reduced, Error>> {
        for output in outputs {
            match output {
                Output::Send { to, frame } => self.outbox.push((to, frame)),
                Output::Done => {
                    let reduction = self.running.take()?;
                    self.sequence += 1;
                    return reduction.finish().map(Ok);
                }
                Output::Failed(error) => {
                    self.sequence += 1;
                    return Some(Err(self.fail(error)));
                }
            }
        }
        None
    }

    /// Advances the running operation. Returns its result once it has finished.
    pub(crate) fn poll(&mut self) -> Option<Result<Reduced, Error>> {
        if let Some(reduced) = self.finished.take() {
            return Some(Ok(reduced));
        }
        loop {
            let input = if self.is_revoked() {
                Input::Revoke
            } else {
                let incoming = self.inbox.pop_front()?;
                match self.route(incoming) {
                    Ok(Some(input)) => input,
                    Ok(None) => continue,
                    Err(error) => return Some(Err(self.fail(error))),
                }
            };
            if let Some(result) = self.handle_input(input) {
                return Some(result);
            }
        }
    }

    /// Signals that the operation's deadline has passed.
    pub(crate) fn time_out(&mut self) -> Option<Result<Reduced, Error>> {
        self.handle_input(Input::Deadline)
    }

    fn handle_input(&mut self, input: Input) -> Option<Result<Reduced, Error>> {
        let mut outputs = Vec::new();
        self.running.as_mut()?.handle(input, &mut outputs);
        self.execute(outputs)
    }

    /// Sends a message to another rank.
    pub(crate) fn send(&mut self, to: RankId, bytes: Vec<u8>) {
        assert!(self.topology.peers().contains(&to), "no link to rank {to}");
        let part = Part {
            part: 0,
            num_parts: 1,
            bytes: bytes.into(),
        };
        let frame = self.frame(Body::Message(part));
        self.outbox.push((to, frame));
    }

    /// Returns the next message from a rank, or `None` if none has arrived.
    pub(crate) fn recv(&mut self, from: RankId) -> Option<Result<Vec<u8>, Error>> {
        if let Err(error) = self.check_usable() {
            return Some(Err(self.fail(error)));
        }
        loop {
            if let Some(message) = self.messages[from.0 as usize].pop_front() {
                return Some(Ok(message));
            }
            let is_cause = |(rank, reason): &&(RankId, LossReason)| {
                *rank == from || *reason == LossReason::Reported { by: from }
            };
            if let Some((rank, reason)) = self.lost.iter().find(is_cause).copied() {
                let error = match reason {
                    LossReason::Revoked => Error::Revoked,
                    reason => Error::PeerLost { rank, reason },
                };
                return Some(Err(self.fail(error)));
            }
            let incoming = self.inbox.pop_front()?;
            if let Err(error) = self.route(incoming) {
                return Some(Err(self.fail(error)));
            }
        }
    }

    fn route(&mut self, incoming: Incoming) -> Result<Option<Input>, Error> {
        let (from, frame) = match incoming {
            Incoming::Lost { rank, reason } => return Ok(Some(self.mark_lost(rank, reason))),
            Incoming::Frame { from, frame } => (from, frame),
        };
        if !self.accepts_any_generation && frame.validate(&self.membership, from).is_err() {
            return Ok(None);
        }
        match &frame.body {
            Body::Message(part) => {
                self.messages[from.0 as usize].push_back(part.bytes.to_vec());
                Ok(None)
            }
            Body::Goodbye(cause) => {
                let (rank, reason) = cause.loss(from, &self.membership);
                let input = self.mark_lost(rank, reason);
                if rank != from {
                    self.mark_lost(from, LossReason::Aborted);
                }
                Ok(Some(input))
            }
            Body::Heartbeat => Ok(None),
            Body::Metadata { .. }
            | Body::Bundle(_)
            | Body::PartialSum { .. }
            | Body::TotalSum { .. } => self.match_frame(from, frame),
        }
    }

    fn match_frame(&mut self, from: RankId, frame: Frame) -> Result<Option<Input>, Error> {
        let next = self.sequence + u64::from(self.running.is_some());
        if frame.sequence < self.sequence {
            Ok(None)
        } else if frame.sequence < next {
            Ok(Some(Input::Frame { from, frame }))
        } else if frame.sequence == next {
            self.early_frames.push((from, frame));
            Ok(None)
        } else {
            let detail = format!("operation {} before {next}", frame.sequence);
            Err(Error::Protocol { rank: from, detail })
        }
    }

    fn mark_lost(&mut self, rank: RankId, reason: LossReason) -> Input {
        if !self.lost.contains(&(rank, reason)) {
            self.lost.push((rank, reason));
        }
        Input::Lost { rank, reason }
    }

    /// Returns the frame that this rank sends to all peers when it leaves.
    pub(crate) fn goodbye_frame(&self) -> Frame {
        let cause = match &self.failure {
            Some(Error::PeerLost { rank, .. }) => Cause::Lost(*rank),
            Some(Error::Revoked) => Cause::Revoked,
            None if self.is_revoked() => Cause::Revoked,
            Some(_) => Cause::Failed,
            None => Cause::Done,
        };
        self.frame(Body::Goodbye(cause))
    }

    /// Returns the frame that this rank sends to an unresponsive peer before disconnecting it.
    pub(crate) fn goodbye_frame_for(&self, silent: RankId) -> Frame {
        self.frame(Body::Goodbye(Cause::Lost(silent)))
    }
}
