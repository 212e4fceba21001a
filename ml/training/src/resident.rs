//! The [`ResidentState`] trait: a rank's interface to a program that keeps its training state and
//! its gradients on its own device. The programs of all ranks exchange tensors over a private
//! process group. The ranks decide what is exchanged, and commit each step.

use std::ops::Range;
use std::time::Duration;

use muster_cluster::tree::IndexRange;

use crate::Progress;
use crate::error::Error;

/// The nodes of the reduction tree whose sums each rank contributes to a step, indexed by rank.
pub type Holdings = Vec<Vec<IndexRange>>;

/// Sends a program's message to the programs of all ranks, in the middle of an update. Returns the
/// messages of those that take part, in rank order and including this one. After a failure, no
/// other program takes part.
pub type AllGather<'a> = &'a mut dyn FnMut(Vec<u8>) -> Vec<Vec<u8>>;

/// An operation of the programs' process group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupOperation {
    /// Replaces the process group.
    Connect {
        /// The index of this rank.
        rank: u32,
        /// The number of ranks.
        size: u32,
        /// The result of [`ResidentState::open_store`] on rank 0.
        store: String,
    },
    /// Discards the process group, and searches for a machine without which a group works. The
    /// result has one payload for each rank of that machine: its index, as a little-endian u32.
    FindBadLink {
        /// The index of this rank.
        rank: u32,
        /// The number of ranks.
        size: u32,
        /// The result of [`ResidentState::open_store`] on rank 0.
        store: String,
    },
    /// All-reduces the gradients of the next step. Each program keeps its partial sums, and does
    /// not use the result before the update.
    Reduce(Holdings),
    /// Exchanges the parameters that a sharded optimizer has just updated. Holds each rank's
    /// segments as a bit mask, or `None` for a joining rank, which gets nothing.
    GatherParameters(Vec<Option<u32>>),
}

/// The result of a [`GroupOperation`] that the program survived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupOutcome {
    /// The operation succeeded on this rank. After a reduction, this holds the metadata payloads of
    /// the rank's shards, in shard order.
    Done(Vec<Vec<u8>>),
    /// The process group failed or was aborted, for this reason.
    Failed(String),
}

/// A program whose state is on its device. Every error means that the program has exited.
pub trait ResidentState {
    /// Discards the process group. Returns a function that aborts the operations of `generation`,
    /// which any thread may call repeatedly.
    fn begin_generation(&mut self, generation: u64) -> Box<dyn Fn() + Send>;
    /// Whether the program is in this generation's process group.
    fn is_connected(&self) -> bool;
    /// Starts the key-value store through which a process group forms, and returns its address.
    fn open_store(&mut self) -> Result<String, Error>;
    /// Starts an operation. [`Self::finish_operation`] must follow.
    fn start_operation(&mut self, operation: GroupOperation) -> Result<(), Error>;
    /// Waits up to `timeout` for the operation to end, and returns whether it has.
    fn wait_for_operation(&mut self, timeout: Duration) -> bool;
    /// Returns the outcome of an operation that has ended or was aborted. Kills a program that does
    /// not respond to the abort.
    fn finish_operation(&mut self) -> Result<GroupOutcome, Error>;

    /// Whether the program has the partial sums of the shards that it computed for the next step.
    fn has_partial_sums(&self) -> bool;
    /// Ends a reduction that has started during a backward pass, if an earlier world has left one.
    /// A program that cannot end it is restarted, and loses its partial sums.
    fn cancel_overlap(&mut self) -> Result<(), Error>;
    /// Configures the next contribution. If `is_first`, the program discards its partial sums. With
    /// `overlap`, it starts that reduction during the backward pass.
    fn plan_contribution(&mut self, is_first: bool, overlap: Option<Holdings>);
    /// Returns the mean time that the device took for a shard, if the program reported it with the
    /// [`GroupOperation::Reduce`] that has just finished.
    fn device_time_per_shard(&self) -> Option<Duration> {
        None
    }

    /// Copies the state to the host, where [`TrainingState`](crate::TrainingState) reads it.
    fn copy_to_host(&mut self) -> Result<(), Error>;
    /// Returns the first values of a range of the state, in chunks. A large state is never copied to
    /// the host whole.
    fn read_values(&mut self, range: Range<usize>) -> Result<Vec<Vec<f32>>, Error>;
    /// Overwrites the next values of a state that is not sharded, starting over at offset 0. The state
    /// is invalid until all of it has been written, and [`Self::load_written_state`] has followed.
    fn write_values(&mut self, offset: usize, values: &[f32]) -> Result<(), Error>;
    /// Makes the program continue from the written state.
    fn load_written_state(&mut self, progress: Progress) -> Result<(), Error>;
    /// Makes the program keep a host copy of its state and pass its gradients through the rank from
    /// now on.
    fn use_host_copy(&mut self) -> Result<(), Error>;

    /// If the program has paused its update for [`GroupOperation::GatherParameters`], returns the
    /// number of that pause within the update, starting from 1.
    fn pause(&self) -> Option<u32>;
    /// Runs the update until its next pause or its end.
    fn continue_update(&mut self, all_gather: AllGather<'_>) -> Result<(), Error>;
    /// Returns the number of state values that belong to no segment.
    fn num_replicated_values(&self) -> usize;
    /// Returns those values. With a sharded optimizer, they are the input of
    /// [`TrainingState::load_state`](crate::TrainingState::load_state).
    fn replicated_values(&mut self) -> Result<Vec<f32>, Error>;
}
