//! The interface to a program that shards its model across a replica group (ADR 47).
//!
//! A *replica group* is an ordinary torchrun world that holds one copy of the model. A member's
//! *position* is its rank in that world, and a *column* is the members at one position of all
//! groups.
//!
//! The program sends a [`ProgramStatus`] when it reaches its training loop, and after each
//! [`Command`]. A rank sends a command only to a program that has answered the previous one, and
//! never blocks on the answer. On the socket, each message is one line of JSON.
//! During an update, the program also sends a [`crate::spike::Query`] in an array, which is answered
//! at once. At any time, it may send an [`Event::Saved`] as a number or as `null`.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::spike::Verdict;

/// Metrics by name. The numbers are strings, because JSON has no NaN.
pub type MetricStrings = BTreeMap<String, String>;

/// A rank's handle to its program. No method waits for the program.
pub trait GroupProgram {
    /// Returns this member's contact for its next launch, with an unused store.
    ///
    /// # Errors
    /// Returns an error if the store cannot be started.
    fn new_contact(&mut self) -> Result<Contact, Error>;

    /// Starts the program at `position` among `members`. The previous one must have exited.
    ///
    /// # Errors
    /// Returns an error if this rank can no longer run programs.
    fn launch(
        &mut self,
        position: u32,
        members: &[Contact],
        in_first_group: bool,
    ) -> Result<(), Error>;

    /// Sends a command. If the program has died, [`Self::poll`] reports its exit.
    fn send(&mut self, command: &Command, in_first_group: bool);

    /// Sets the `precedes_checkpoint` field that is sent with [`Command::Update`]: a hint that a
    /// checkpoint is expected right after it. After a failure, members may get different values.
    fn set_precedes_checkpoint(&mut self, _precedes_checkpoint: bool) {}

    /// Kills the program. [`Self::poll`] reports its exit.
    fn kill(&mut self);

    /// Returns the next event. The arrival of an event must wake the rank's waiting tasks.
    fn poll(&mut self) -> Option<Result<Event, Error>>;

    /// Returns a function that aborts the [`Command::Reduce`] of this or an earlier generation.
    fn abort_handle(&self, generation: u64) -> Box<dyn Fn() + Send>;

    /// Creates an empty buffer.
    ///
    /// # Errors
    /// Returns an error if the system refuses it.
    fn new_buffer(&mut self) -> Result<Box<dyn Buffer>, Error>;

    /// Opens another rank's buffer for reading, by its [`Buffer::handle`]. The contents then outlive
    /// that rank. Returns `None` if the system does not allow it.
    fn open_buffer(&mut self, handle: &str) -> Option<Box<dyn Buffer>>;
}

/// A file in the rank's memory, which outlives the program. It grows, but never shrinks.
pub trait Buffer: fmt::Debug {
    /// Returns the path at which the program opens the buffer.
    fn path(&self) -> String;

    /// Returns the text with which another rank on this machine opens the buffer.
    fn handle(&self) -> String;

    /// Writes `bytes` at `offset`.
    ///
    /// # Errors
    /// Returns an error if memory runs out.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error>;

    /// Returns the first `len` bytes, possibly without copying them.
    ///
    /// # Errors
    /// Returns an error if the buffer is shorter.
    fn read(&self, len: u64) -> Result<Bytes, Error>;

    /// Whether another rank or a result of [`Self::read`] still refers to the buffer, which must not
    /// change then.
    fn is_borrowed(&self) -> bool;
}

/// The location of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The address of its machine.
    pub host: String,
    /// The boot id of its kernel. Containers on one machine share it, but not their address.
    pub boot_id: String,
    /// A name for its worker that is unique on the machine.
    pub worker: String,
    /// The address of the key-value store that its rank serves.
    pub store: String,
    /// Its GPU, as named in `CUDA_VISIBLE_DEVICES`; empty without one.
    pub gpu: String,
    /// A name for the set of GPUs that it can open.
    pub gpu_set: String,
}

/// A message or the exit of a program.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The program is waiting for a command.
    Status(Box<ProgramStatus>),
    /// A [`Command::SaveState`] has ended in the background, with the length of its file. There is
    /// none if the program has changed its state during the copy.
    Saved(Option<u64>),
    /// The program is no longer running.
    Exited(Exit),
}

/// The exit of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The cause.
    pub kind: ExitKind,
    /// A description, with the last error in the program's log.
    pub message: String,
    /// The exit code, or 128 plus the signal number.
    pub code: u8,
}

/// The cause of a program's exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitKind {
    /// The exit code is 0.
    Succeeded,
    /// A signal ended the program.
    Killed,
    /// The program raised a CUDA error that its GPU, another GPU or a link may have caused.
    DeviceError,
    /// The program raised an error about its connection to another member.
    LostPeer,
    /// The program raised any other error.
    Failed,
}

/// An instruction to a program.
///
/// `Compute`, `Recompute`, `Update`, `Evaluate`, `Evaluated` and `Finish` run the user's code, which
/// may use the group's collectives. If one member gets such a command, all members get it or are
/// killed. Any other command may reach only some members, and may be repeated.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "name", rename_all = "snake_case")]
pub enum Command {
    /// Start from the initial values.
    Begin,
    /// Copy the parts that this member needs from one position's files. The program has no step
    /// until it has all parts.
    Load {
        /// The path of the state.
        state: String,
        /// The path of the mean gradient of the state's next step.
        mean: Option<String>,
        /// Whether the state is from a checkpoint, and not from a process of this run.
        is_checkpoint: bool,
        /// Whether to forget what earlier commands have loaded.
        is_first: bool,
        /// Whether no more files follow, so that a missing part is an error.
        is_last: bool,
    },
    /// Write the state as it was before the current step began, as a checkpoint file.
    SaveState {
        /// The buffer to write to.
        path: String,
        /// Whether the program may answer at once, and send [`Event::Saved`] later. It gets neither
        /// `Update` nor another command to save until then.
        in_background: bool,
    },
    /// Write the mean gradient, and everything else that `Update` needs.
    SaveMean {
        /// The buffer to write to.
        path: String,
    },
    /// Set [`ProgramStatus::hashes`].
    Hash,
    /// Add these shards to the partial sums, and forget any mean gradient.
    Compute {
        /// The shards, in ascending order.
        shards: Vec<u32>,
        /// The reduction that is expected to follow. The program may start it during its last
        /// backward pass, but must keep its partial sums.
        expected: Option<ExpectedReduction>,
    },
    /// Compute these shards only for [`ProgramStatus::checksums`].
    Recompute {
        /// The shards, in ascending order.
        shards: Vec<u32>,
    },
    /// All-reduce the partial sums along the column. The mean may overwrite them.
    Reduce {
        /// The generation whose abort ends this command.
        generation: u64,
        /// A prefix for the store's keys. The program reconnects if it has changed.
        column: String,
        /// The address of the column's store.
        store: String,
        /// This member's index in the column.
        index: u32,
        /// The nodes of the reduction tree that each group holds, as first shard and end.
        holdings: Vec<Vec<(u32, u32)>>,
        /// The [`ProgramStatus::results`] of all members, by group and then by position.
        results: Vec<String>,
    },
    /// Forget the partial sums and any mean gradient.
    Discard,
    /// Add a value to [`ProgramStatus::accepted_orders`].
    AcceptOrder {
        /// The [`ProgramStatus::order`] of a group that is about to train.
        order: u64,
    },
    /// Run the rest of the step with the mean gradient.
    Update {
        /// Whether the groups sum in different orders. The update's own reductions must then add in
        /// the order of the positions, or the groups would diverge.
        has_mixed_orders: bool,
    },
    /// Evaluate one group's share of the validation set.
    Evaluate {
        /// This group's index.
        index: u32,
        /// The number of groups.
        count: u32,
    },
    /// Combine and store the evaluation's metrics.
    Evaluated {
        /// The [`ProgramStatus::results`] of all members, by group and then by position.
        results: Vec<String>,
    },
    /// End training at this step, because another member has called `run.stop()`.
    End,
    /// Leave the training loop. The program exits instead of answering.
    Finish,
}

/// The fields of a [`Command::Reduce`] that are known before its shards are computed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ExpectedReduction {
    /// The generation whose abort ends it.
    pub generation: u64,
    /// The prefix for the store's keys.
    pub column: String,
    /// The nodes of the reduction tree that each group will hold.
    pub holdings: Vec<Vec<(u32, u32)>>,
}

/// The state of a program that is waiting for a command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgramStatus {
    /// The number of applied steps, or `None` until the program has a state.
    pub step: Option<u64>,
    /// The running hash of the samples read, as 64 hex digits.
    pub trace: String,
    /// The shards of the next step that are in the partial sums.
    pub shards: Vec<u32>,
    /// Whether a reduction has overwritten those sums, so that it cannot be repeated.
    pub has_overwritten_sums: bool,
    /// In an audited step, each shard that was computed, with this member's term in the checksum of
    /// its gradient. All members list the same shards.
    pub checksums: Vec<(u32, u64)>,
    /// Data about those shards, or about the last `Evaluate`, that all members need.
    pub results: String,
    /// Whether the program can carry out `Update`.
    pub has_mean: bool,
    /// Whether an evaluation is due before the next step.
    pub wants_evaluation: bool,
    /// The arguments of the last `Evaluate`, until `Evaluated`.
    pub evaluated_share: Option<(u32, u32)>,
    /// The metrics of the evaluation at this step, if there was one.
    pub evaluation: Option<MetricStrings>,
    /// Set if no step follows: the reason for an early end, or else an empty string.
    pub end: Option<String>,
    /// The last update, if this process has run it.
    pub update: Option<UpdateReport>,
    /// This member's terms in the hashes of the parameters and of the optimizer state, until the
    /// next update. Their wrapping sums over a group do not depend on the layout.
    pub hashes: Option<[u64; 2]>,
    /// The length of the file that the last command has completed, or 0.
    pub saved_bytes: u64,
    /// The expected size of two states and one mean gradient of this member.
    pub shadow_bytes: u64,
    /// A checksum that identifies the order in which the group's collectives sum.
    pub order: u64,
    /// The orders with which the state may be trained. Empty if the program checks that itself.
    pub accepted_orders: Vec<u64>,
    /// Whether the program has passed `deterministic=False`.
    pub allows_any_order: bool,
    /// The reason why the last command failed, if that was `Reduce`.
    pub error: Option<String>,
}

impl ProgramStatus {
    /// Whether the program has a mean gradient although it has never computed a shard.
    #[must_use]
    pub fn has_loaded_mean(&self) -> bool {
        self.has_mean && self.shards.is_empty() && self.update.is_none()
    }
}

/// The results of a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateReport {
    /// The means of the logged metrics.
    pub means: MetricStrings,
    /// The number of samples in the step.
    pub num_samples: u64,
    /// The number of steps in the run, or 0 if it is unknown.
    pub total_steps: u64,
    /// The learning rate that was used.
    pub learning_rate: Option<f64>,
    /// This member's term in the squared norm of the gradient, if it is finite.
    pub gradient_squares: Option<f64>,
    /// This member's term in the checksum of the gradient, if that is finite.
    pub gradient_checksum: Option<u64>,
    /// The digest of the step's samples.
    pub sample_digest: String,
    /// The reason why the update was skipped, if it was.
    pub skipped: Option<String>,
    /// The rank's verdict on the step, with the samples of any spike.
    pub verdict: Verdict,
}
