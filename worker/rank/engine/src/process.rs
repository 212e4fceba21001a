//! What a rank's engine asks of the process that it runs in: time, threads, connections and files. Whatever
//! takes time is a future. Those of a real process are done when they are asked for, on a thread that waits
//! meanwhile; those of a simulation are done when its clock says so.

pub(crate) mod task;

use std::convert::Infallible;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::{ProcessId, RankId, ShardId, Step};
use muster_cluster::state::FileRef;
use muster_cluster::tree::Run;
use muster_collective::{Error, Pool};
use muster_proto::v1;
use muster_trainer::checkpoint::{Bytes, CheckpointError, Content, File};
use muster_trainer::sums::SegmentSums;
use muster_trainer::{Training, Vector};

use crate::applied_step::AppliedStep;
use crate::control::Control;
use crate::feed::{Ask, Feed, OutgoingPart};
use crate::held::{Held, Reduced};
use crate::offer::Resources;
use crate::segments::Action;
use crate::trouble::Trouble;

pub use crate::control::Revoker;
pub use task::Task;

/// The process of a rank. Clones are of the same one.
pub trait Process: Clone {
    /// The connections of a world.
    type Links: Links;
    /// Makes them.
    type Connector: Connector<Links = Self::Links>;

    /// Changes what the tasks of the rank share, and carries out what follows ([`Control::settle`]).
    fn tell<T>(&self, change: impl FnOnce(&mut Control<Self::Links>) -> T) -> T;

    /// Waits until `ready` gives something; it is asked again behind each change.
    fn wait<T>(
        &self,
        ready: impl FnMut(&mut Control<Self::Links>) -> Option<T>,
    ) -> impl Future<Output = T>;

    /// Runs a task beside the others.
    ///
    /// # Errors
    /// [`Trouble::Fault`], where the system has no thread for it.
    fn start(&self, task: Task<Self>) -> Result<(), Trouble>;

    /// A task of the rank has come to this place.
    fn at(&self, place: Place) -> impl Future<Output = ()>;

    /// The time since a moment that is the same for all tasks.
    fn now(&self) -> Duration;

    /// The time of day, in seconds since 1970.
    fn time(&self) -> f64;

    /// As [`Self::wait`], until this time at the latest: then there is nothing.
    fn wait_until<T>(
        &self,
        time: Duration,
        ready: impl FnMut(&mut Control<Self::Links>) -> Option<T>,
    ) -> impl Future<Output = Option<T>>;

    /// What connects this rank with the others of a world.
    ///
    /// # Errors
    /// Where the assignment does not fit this process.
    fn connector(
        &self,
        assignment: &v1::Assignment,
        trainer: &dyn Training,
    ) -> Result<Self::Connector, Trouble>;

    /// Changes what is given to those that follow this process, and sends what is new.
    fn feed<T>(&self, change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T) -> T;

    /// Connects with a process that is to be followed, and again whenever the connection is lost. What
    /// comes goes into the mail ([`Control::offer`]).
    ///
    /// # Errors
    /// [`Trouble::Fault`], where the system has no thread for it.
    fn call(&self, process: ProcessId, address: &str, lengths: Lengths) -> Result<(), Trouble>;

    /// Asks a process that is followed for something.
    fn ask(&self, process: ProcessId, ask: Ask);

    /// Closes the connection with a process that was followed.
    fn hang_up(&self, process: ProcessId);

    /// Reads a file of a checkpoint.
    ///
    /// # Errors
    /// [`Trouble::Damaged`], where the checkpoint is not whole; another one, where the file is out of reach.
    fn read(
        &self,
        checkpoint: &v1::Manifest,
        file: &FileRef,
    ) -> impl Future<Output = Result<Bytes, Trouble>>;

    /// Writes a file of a checkpoint.
    ///
    /// # Errors
    /// Where it cannot be written.
    fn publish(
        &self,
        folder: &str,
        step: Step,
        content: Content,
        file: &File<'_>,
    ) -> impl Future<Output = Result<FileRef, CheckpointError>>;

    /// The most memory that the process has had so far.
    fn peak_memory_bytes(&self) -> u64;

    /// What the process can use at present.
    fn resources(&self) -> Resources;

    /// Memory is short: what the process has freed is to go back to the system now.
    fn release_memory(&self) {}

    /// This rank has computed a step with the others, of which this record tells.
    fn made(&self, _record: &v1::StepRecord) {}

    /// Ends the process at once, from which nothing is needed any more. No goodbye to the peers: a connection
    /// that just ends is the proof that they can pass on.
    fn exit(&self) -> impl Future<Output = Infallible>;

    /// A test may interfere here, to see whether that is noticed. Nothing else does.
    fn interfere(&self, _seam: Seam<'_>) {}
}

/// Connects a rank with the others of one world.
pub trait Connector {
    /// The connections.
    type Links: Links;

    /// Ends whatever these connections wait for, now and later.
    fn revoker(&self) -> Revoker;

    /// Connects with the ranks that listen at these addresses, and compares with them what all must have in
    /// common. `has_state`: the world goes on with the state that this rank has.
    ///
    /// # Errors
    /// Where the world is closed, or this rank is unlike the others.
    fn connect(
        self,
        addresses: Vec<String>,
        has_state: bool,
    ) -> impl Future<Output = Result<Self::Links, Trouble>>;
}

/// The connections of a rank with the others of its world.
pub trait Links: fmt::Debug {
    /// Sends a message to one other rank.
    fn send(&mut self, to: RankId, bytes: Vec<u8>) -> impl Future<Output = Result<(), Error>>;

    /// The next message of one other rank.
    fn recv(&mut self, from: RankId) -> impl Future<Output = Result<Vec<u8>, Error>>;

    /// Sends a vector to one other rank.
    fn send_vector(
        &mut self,
        to: RankId,
        values: &[f32],
    ) -> impl Future<Output = Result<(), Error>>;

    /// The next vector of one other rank, which has so many elements.
    fn recv_vector(
        &mut self,
        from: RankId,
        len: usize,
    ) -> impl Future<Output = Result<Vec<f32>, Error>>;

    /// Sends bytes to all ranks; returns those of all, by rank.
    fn all_gather(&mut self, mine: Vec<u8>) -> impl Future<Output = Result<Vec<Vec<u8>>, Error>>;

    /// Sums the contributions of all ranks to a step; returns the sum, and everyone's notes by rank.
    fn reduce(&mut self, sum: StepSum<'_>) -> impl Future<Output = Result<Summed, Error>>;

    /// Begins the next [`Self::reduce`] where that pays, with a `sum` that lacks its note and the shard `last`.
    fn begin_ahead(&mut self, _sum: StepSum<'_>, _last: ShardId) {}

    /// A part of the contribution of that shard is whole, from element `at` on.
    fn bring_ahead(&mut self, _held: &Held, _at: usize, _values: &[f32]) {}

    /// The rank that the last sum waited for longest, and how long.
    fn awaited(&mut self) -> Option<(RankId, Duration)>;

    /// Says goodbye and returns at once.
    fn retire(self);
}

/// The sum over all shards of a step, and what each rank has told with its part.
pub type Summed = (Reduced, Vec<Vec<u8>>);

/// The sum over all shards of a step, as one rank takes part in it.
#[derive(Debug)]
pub struct StepSum<'a> {
    /// The step.
    pub step: Step,
    /// How many shards a step has.
    pub num_shards: u32,
    /// By rank: the subtrees whose sums it brings.
    pub holdings: Vec<Vec<Run>>,
    /// The sums that this rank brings.
    pub held: &'a Held,
    /// Where vectors come from, and go back to.
    pub pool: &'a Pool,
    /// What this rank tells all others.
    pub note: Vec<u8>,
    /// Where the sum goes.
    pub trainer: &'a dyn Training,
}

/// How many values the vectors have that come from a process that is followed.
#[derive(Clone, Copy, Debug)]
pub struct Lengths {
    /// Of a step's sum.
    pub num_elements: usize,
    /// Of a whole state.
    pub num_state_values: usize,
}

/// A place in a rank's life, at which a test may strike, and a simulation lets time pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// It is about to take over the state of a checkpoint.
    Restore,
    /// It is prepared, and about to say so.
    Ready,
    /// It has entered a world.
    Enter,
    /// It is about to meet the other ranks.
    Meet,
    /// It is about to send another rank what that lacks.
    Give,
    /// It is about to receive what it lacks.
    Take,
    /// All ranks are connected, and this one has what it lacked.
    Healed,
    /// It is about to take over a state that it was given.
    TakeOver,
    /// It is about to compute the contribution of a shard.
    Compute(u32),
    /// It is a stage, and about to take a shard back.
    Backward(u32),
    /// It has part in the sum of some of a divided model.
    Sum,
    /// Its contributions to a step are ready; of a divided model, the sums of its segments.
    Reduce,
    /// It has the sum of a step.
    Reduced,
    /// It is about to make an update.
    Update,
    /// It has made one.
    Updated,
    /// It copies a part of its state, for a process that follows.
    Copy,
    /// It is about to evaluate a chunk of samples.
    Evaluate(u32),
    /// It is about to copy its state for a checkpoint.
    Snapshot,
    /// It is about to write a file of the checkpoint of a step.
    Write(Step, Content),
    /// That file is written.
    Written(Step, Content),
    /// It is about to give or take a segment.
    Move,
    /// It is about to gather parameters.
    Gather,
    /// It is in no world, and about to apply a step that it follows.
    Follow,
    /// It has applied one.
    Followed,
    /// Its world is closed.
    Closed,
}

/// Something that a test may change.
#[derive(Debug)]
pub enum Seam<'a> {
    /// A contribution to a shard of a step.
    Contribution {
        /// The step.
        step: u64,
        /// Whether another rank computes the same.
        is_audited: bool,
        /// Its values.
        values: &'a mut Vector,
    },
    /// Whether an update may be made.
    Update(&'a mut bool),
    /// What is to be done about segments.
    Segments(&'a mut Vec<Action>),
    /// The sums by which a rank makes a step that others have made before it.
    Sums(&'a mut Option<SegmentSums>),
}

/// Waits until `ready` returns a value or another task of the rank fails.
pub(crate) async fn wait_for<P: Process, T>(
    process: &P,
    mut ready: impl FnMut(&mut Control<P::Links>) -> Option<Result<T, Trouble>>,
) -> Result<T, Trouble> {
    let wait = process.wait(|control| ready(control).or_else(|| control.trouble().map(Err)));
    wait.await
}

/// The part of a state of `len` values that sender `place` of `count` sends.
#[must_use]
pub fn part_range(len: usize, place: usize, count: usize) -> Range<usize> {
    let at = |place: usize| len / count * place + (len % count).min(place);
    at(place)..at(place + 1)
}
