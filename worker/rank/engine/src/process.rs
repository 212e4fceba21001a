//! The interface between a rank's engine and its process: time, threads, connections and files.
//! Every operation that takes time is a future. In a real process, these futures block the thread
//! and complete on the first poll. In a simulation, they complete according to the virtual clock.

pub(crate) mod task;

use std::convert::Infallible;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::{ProcessId, RankId, ShardId, Step};
use muster_cluster::state::FileRef;
use muster_cluster::tree::IndexRange;
use muster_collective::{AllMetadata, DirectPeers, Error, Pool};
use muster_proto::v1;
use muster_trainer::checkpoint::{Bytes, CheckpointError, File, FileKind, StreamedFile};
use muster_trainer::sums::SegmentSums;
use muster_trainer::{SharedValues, Training, Vector};

use crate::applied_step::AppliedStep;
use crate::control::Control;
use crate::error::RankError;
use crate::feed::{Feed, FeedRequest, OutgoingPart};
use crate::machine::Cause;
use crate::offer::Resources;
use crate::partial_sums::{PartialSums, ReducedVector};
use crate::segments::Action;

pub use crate::control::Revoker;
pub use task::Task;

/// A handle to a rank's process. Clones refer to the same process.
pub trait Process: Clone {
    /// The connections to the other ranks of a world.
    type Links: Links;
    /// The type that establishes those connections.
    type Connector: Connector<Links = Self::Links>;

    /// Applies `change` to the shared state and carries out its [`Effects`](crate::Effects).
    fn update<T>(&self, change: impl FnOnce(&mut Control<Self::Links>) -> T) -> T;

    /// Waits until `ready` returns a value. `ready` is called again after each state change.
    fn wait<T>(
        &self,
        ready: impl FnMut(&mut Control<Self::Links>) -> Option<T>,
    ) -> impl Future<Output = T>;

    /// Starts a background task.
    ///
    /// # Errors
    /// Returns [`RankError::Fault`] if a thread cannot be spawned.
    fn start(&self, task: Task<Self>) -> Result<(), RankError>;

    /// Signals that a task has reached the given point in the lifecycle.
    fn reach(&self, point: LifecyclePoint) -> impl Future<Output = ()>;

    /// Returns the time since an origin that is the same for all tasks.
    fn now(&self) -> Duration;

    /// Returns the wall-clock time in seconds since the Unix epoch.
    fn time(&self) -> f64;

    /// Like [`Self::wait`], but returns `None` once `time` is reached.
    fn wait_until<T>(
        &self,
        time: Duration,
        ready: impl FnMut(&mut Control<Self::Links>) -> Option<T>,
    ) -> impl Future<Output = Option<T>>;

    /// Creates the connector for a world. A rank in a replica group has no trainer.
    ///
    /// # Errors
    /// Returns an error if the assignment is invalid for this process.
    fn connector(
        &self,
        assignment: &v1::Assignment,
        trainer: Option<&dyn Training>,
    ) -> Result<Self::Connector, RankError>;

    /// Applies `change` to the replication queues, and sends any new messages to the followers
    /// (standby processes that replicate this one).
    fn feed<T>(&self, change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T) -> T;

    /// Connects to a process in order to replicate its state, and reconnects whenever the
    /// connection is lost. Incoming events go to the mailbox ([`Control::offer`]).
    ///
    /// # Errors
    /// Returns [`RankError::Fault`] if a thread cannot be spawned.
    fn follow_peer(
        &self,
        process: ProcessId,
        address: &str,
        lengths: ExpectedLengths,
    ) -> Result<(), RankError>;

    /// Sends a request to a followed process.
    fn send_request(&self, process: ProcessId, request: FeedRequest);

    /// Closes the connection to a followed process.
    fn unfollow_peer(&self, process: ProcessId);

    /// Reads a checkpoint file.
    ///
    /// # Errors
    /// Returns [`RankError::Damaged`] if the checkpoint is corrupt, or another error if the file is
    /// inaccessible.
    fn read(
        &self,
        checkpoint: &v1::Manifest,
        file: &FileRef,
    ) -> impl Future<Output = Result<Bytes, RankError>>;

    /// Opens a checkpoint file for streaming, if that is faster than [`Self::read`] and possible.
    fn stream(&self, _checkpoint: &v1::Manifest, _file: &FileRef) -> Option<StreamedFile> {
        None
    }

    /// Whether checkpoint files are uploaded to a store for which training must not wait.
    fn uploads_checkpoints(&self) -> bool;

    /// Whether a program has waited for the user's input, or has skipped used data, within the last
    /// `duration`. A timeout of that length then starts again.
    fn is_wait_excused(&self, _duration: Duration) -> bool {
        false
    }

    /// Writes a checkpoint file to the job's folder.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    fn publish(
        &self,
        step: Step,
        content: FileKind,
        file: &File<'_>,
    ) -> impl Future<Output = Result<FileRef, CheckpointError>>;

    /// Whether even a stopped job waits for the disk space that its final checkpoint needs.
    fn waits_for_disk_space(&self) -> bool {
        false
    }

    /// Copies a checkpoint file to the local disk. Returns `None` if that is not possible.
    fn stage(&self, _file: &File<'_>) -> Option<Bytes> {
        None
    }

    /// Returns the peak memory usage of the process.
    fn peak_memory_bytes(&self) -> u64;

    /// Returns the resources currently available to the process.
    fn resources(&self) -> Resources;

    /// Returns freed memory to the operating system. Called when memory is short.
    fn release_memory(&self) {}

    /// Receives the record of each step that this rank participated in.
    fn on_step_computed(&self, _record: &v1::StepRecord) {}

    /// Exits the process immediately. Called when the job no longer needs it. No disconnect message
    /// is sent, because peers rely on an abruptly closed connection to know that the process has
    /// exited.
    fn exit(&self) -> impl Future<Output = Infallible>;

    /// A hook for fault injection, used only by tests to check that faults are detected.
    fn inject_fault(&self, _site: FaultSite<'_>) {}
}

/// Connects a rank to the other ranks of one world.
pub trait Connector {
    /// The connections.
    type Links: Links;

    /// Returns a handle that aborts all current and future operations on these connections.
    fn revoker(&self) -> Revoker;

    /// Connects to the ranks at `addresses` and checks that they are compatible with this rank.
    /// Only `direct_peers` are guaranteed to be reachable by point-to-point messages. `has_state`
    /// is true if this rank already holds the training state that the job resumes from.
    ///
    /// # Errors
    /// Returns an error if the world is closed or this rank does not match the others.
    fn connect(
        self,
        addresses: Vec<String>,
        direct_peers: DirectPeers,
        has_state: bool,
    ) -> impl Future<Output = Result<Self::Links, RankError>>;
}

/// A rank's connections to the other ranks of its world.
pub trait Links: fmt::Debug {
    /// Sends a message to one other rank.
    fn send(&mut self, to: RankId, bytes: Vec<u8>) -> impl Future<Output = Result<(), Error>>;

    /// Receives the next message from one other rank.
    fn recv(&mut self, from: RankId) -> impl Future<Output = Result<Vec<u8>, Error>>;

    /// Sends a vector to one other rank.
    fn send_vector(
        &mut self,
        to: RankId,
        values: &[f32],
    ) -> impl Future<Output = Result<(), Error>>;

    /// Receives the next vector, of `len` elements, from one other rank.
    fn recv_vector(
        &mut self,
        from: RankId,
        len: usize,
    ) -> impl Future<Output = Result<Vec<f32>, Error>>;

    /// Sends bytes to all ranks and returns every rank's bytes, indexed by rank.
    fn all_gather(&mut self, local: Vec<u8>) -> impl Future<Output = Result<Vec<Vec<u8>>, Error>>;

    /// Like [`Self::all_gather`], for a program that waits for the result in its update. Returns
    /// `None` after a failure, which the next operation reports, or if the links cannot block.
    fn all_gather_blocking(&mut self, _local: Vec<u8>) -> Option<Vec<Vec<u8>>> {
        None
    }

    /// All-reduces the gradients of a step. Returns the sum, and the step metadata indexed by rank.
    fn reduce(&mut self, sum: StepSum<'_>) -> impl Future<Output = Result<ReducedStep, Error>>;

    /// Whether this rank gains by starting an all-reduce of `num_elements` during the backward pass.
    fn gains_from_overlap(&self, _num_elements: usize) -> bool {
        false
    }

    /// Starts the next [`Self::reduce`] early if that is worthwhile. `sum` does not yet include the
    /// metadata or the gradient of the shard `last`.
    fn begin_overlap(&mut self, _sum: StepSum<'_>, _last: ShardId) {}

    /// Supplies a finished part of the last shard's gradient, starting at element `offset`.
    fn supply_overlap(&mut self, _partial_sums: &PartialSums, _offset: usize, _values: &[f32]) {}

    /// Checks the peers without waiting, while the ranks' programs communicate among themselves.
    ///
    /// # Errors
    /// Returns an error if a peer is lost or the connections are revoked.
    fn watch(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Tests a link on which the programs of the first `num_ranks` ranks have lost packets, if there
    /// is one. Returns the cause for closing the world if it is dead. All ranks must call this.
    ///
    /// # Errors
    /// Returns an error if a peer is lost or the connections are revoked.
    fn find_dead_link(&mut self, _num_ranks: u32) -> Result<Option<Cause>, Error> {
        Ok(None)
    }

    /// Whether this rank's program has sent bulk data to its peers within the last `duration`.
    fn was_transferring(&self, _duration: Duration) -> bool {
        false
    }

    /// Returns the rank that the last reduction waited for longest, and the duration of that wait.
    fn straggler(&mut self) -> Option<(RankId, Duration)>;

    /// Sends the peers a disconnect message without waiting for it to be delivered.
    fn close_in_background(self);
}

/// The sum over all shards of a step, and each rank's step metadata.
pub type ReducedStep = (ReducedVector, AllMetadata);

/// One rank's input to the all-reduce of a step.
#[derive(Debug)]
pub struct StepSum<'a> {
    pub step: Step,
    /// The number of shards in a step.
    pub num_shards: u32,
    /// The shard ranges whose partial sums each rank contributes, indexed by rank.
    pub holdings: Arc<[Vec<IndexRange>]>,
    /// The sums that this rank contributes.
    pub partial_sums: &'a PartialSums,
    /// One more sum, which is still in the trainer's memory.
    pub in_place_gradient: Option<(IndexRange, SharedValues)>,
    /// The pool that provides and recycles vectors.
    pub pool: &'a Pool,
    /// The step metadata that this rank sends to all others.
    pub metadata: Vec<u8>,
    /// The trainer that will apply the sum.
    pub trainer: &'a dyn Training,
}

/// The expected lengths of the vectors received from a followed process.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedLengths {
    /// The length of a step's reduced vector.
    pub num_elements: usize,
    /// The length of a complete state.
    pub num_state_values: usize,
}

/// A point in a rank's lifecycle at which a test can inject a fault or a simulation can advance
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecyclePoint {
    /// Before restoring a checkpoint.
    Restore,
    /// After preparing, before reporting readiness.
    Ready,
    /// After entering a world.
    Enter,
    /// Before the rendezvous.
    Rendezvous,
    /// Before sending another rank the data that it is missing.
    Send,
    /// Before receiving missing data.
    Receive,
    /// After all ranks are connected and this rank has received its missing data.
    Recovered,
    /// Before adopting a received state.
    AdoptState,
    /// Before computing a shard's gradient.
    Compute(u32),
    /// Before a pipeline stage runs a shard's backward pass.
    Backward(u32),
    /// During the reduction of one part of a partitioned model.
    Sum,
    /// After computing a step's gradients. For a partitioned model, after summing them for this
    /// rank's part of the state.
    Reduce,
    /// After the all-reduce of a step.
    Reduced,
    /// Before an update.
    Update,
    /// After an update.
    Updated,
    /// Before copying a part of the state for a follower.
    Copy,
    /// Before evaluating a chunk of samples.
    Evaluate(u32),
    /// Before copying the state for a checkpoint.
    Snapshot,
    /// Before writing a file of a step's checkpoint.
    Write(Step, FileKind),
    /// After writing that file.
    Written(Step, FileKind),
    /// Before sending or receiving a slice of the optimizer state.
    Move,
    /// Before gathering parameters.
    Gather,
    /// Before a standby applies a replicated step.
    Follow,
    /// After a standby has applied a replicated step.
    Followed,
    /// After the world is closed.
    Closed,
}

/// A value that a test may modify to inject a fault.
#[derive(Debug)]
pub enum FaultSite<'a> {
    /// The gradient of a shard in a step.
    Contribution {
        step: u64,
        /// Whether another rank also computes this shard.
        is_audited: bool,
        /// The values of the gradient.
        values: &'a mut Vector,
    },
    /// Whether an update may be applied.
    Update(&'a mut bool),
    /// The planned actions on slices of the optimizer state.
    Segments(&'a mut Vec<Action>),
    /// The gradient sums that a lagging rank uses to catch up by one step.
    Sums(&'a mut Option<SegmentSums>),
    /// Whether a rank in a replica group repeats the action that it has missed.
    CatchUp(&'a mut bool),
}

/// Waits until `ready` returns a value or another task of the rank fails.
pub(crate) async fn wait_for<P: Process, T>(
    process: &P,
    mut ready: impl FnMut(&mut Control<P::Links>) -> Option<Result<T, RankError>>,
) -> Result<T, RankError> {
    let wait = process.wait(|control| ready(control).or_else(|| control.rank_error().map(Err)));
    wait.await
}

/// Splits a state of `len` values among `count` senders, and returns the range of sender `index`.
#[must_use]
pub fn part_range(len: usize, index: usize, count: usize) -> Range<usize> {
    let offset = |index: usize| len / count * index + (len % count).min(index);
    offset(index)..offset(index + 1)
}
