//! The [`Program`] trait: the part of a rank's interface that only a user's program has. A program
//! shares its memory with the rank, can end training, and can fail independently of the rank.

use muster_cluster::ShardId;

use crate::early_end::{EarlyEnd, StopVote};
use crate::error::Error;
use crate::metadata::ShardMetadata;
use crate::resident::{AllGather, ResidentState};
use crate::shared_values::SharedValues;
use crate::snapshot::Snapshot;
use crate::step_report::StepReport;
use crate::vector::{PartHook, View};

/// A trainer that is a user's program in a separate process.
pub trait Program {
    fn fingerprint(&self) -> ProgramFingerprint;
    /// Called with the rank's index and the world size when the rank joins a world.
    fn on_world_joined(&mut self, rank: u32, size: u32);
    /// Called after the rank's last step, once its state has been copied. `stopped` means that the
    /// job has not reached its final step.
    fn finish(&mut self, stopped: bool) -> Result<(), Error>;
    /// Returns the additional interface of a program that keeps its state on its device. The
    /// contributions of such a program are empty.
    fn resident(&mut self) -> Option<&mut dyn ResidentState>;

    /// Like [`TrainingState::contribute`](crate::TrainingState::contribute), but borrows the program's memory
    /// instead of copying it, and adds `addend` to the contribution. The next contribution or
    /// update waits until the values are dropped.
    ///
    /// `on_gradient` gets parts of the gradient during the backward pass, each at most once and
    /// without `addend`. While the program computes the next part, it gets empty ones.
    fn contribute_in_place(
        &mut self,
        shard: ShardId,
        addend: Option<&[f32]>,
        on_gradient: Option<PartHook<'_>>,
    ) -> Result<(SharedValues, ShardMetadata), Error>;
    /// Whether the latest contribution differs from the parts that `on_gradient` has got. A loop may
    /// change its gradient after the backward pass.
    fn has_changed_early_parts(&self) -> bool;
    /// Like [`TrainingState::apply`](crate::TrainingState::apply), but lets the program exchange messages with
    /// the programs that apply the same step.
    fn apply_with_peers(
        &mut self,
        reduced: View<'_>,
        metadata: &[ShardMetadata],
        all_gather: AllGather<'_>,
    ) -> Result<StepReport, Error>;
    /// If the next step is audited, returns each shard that the program has computed for it, with
    /// the checksum of its gradient.
    fn audit_checksums(&self) -> Option<&[(u32, u64)]>;
    /// Computes a shard only for [`Self::audit_checksums`]. Like a contribution, this waits until
    /// borrowed values are dropped.
    fn recompute(&mut self, shard: ShardId) -> Result<(), Error>;
    /// The number of samples in the last step, which can differ from the job's batch size.
    fn last_batch_size(&self) -> f64;
    /// Hints that a checkpoint is expected right after the next update.
    fn announce_checkpoint(&mut self) {}
    /// Whether snapshots borrow the state instead of copying it, so that training must wait until
    /// they are dropped.
    fn snapshots_in_place(&self) -> bool;
    /// Whether periodic checkpoints use [`Self::sliced_snapshot`]. All ranks return the same value.
    fn slices_checkpoints(&self) -> bool;
    /// Copies only the state for the `head` file and for the files of `segments`.
    fn sliced_snapshot(&mut self, segments: &[u32]) -> Result<Snapshot, Error>;

    /// Returns this rank's request to end training at the current step, if any.
    fn requested_end(&self) -> Option<EarlyEnd>;
    /// Records that all ranks have agreed to end training at the current step.
    fn end_early(&mut self, end: EarlyEnd);
    /// Returns this rank's vote on stopping, or `None` if it loaded the current state instead of
    /// computing it.
    fn stop_vote(&self) -> Option<StopVote>;
    /// Marks the state as stopped, so that a run that resumes from it trains no further.
    fn record_stop(&mut self);
    /// Whether this rank requests an evaluation at the current step, in addition to the schedule.
    fn is_evaluation_requested(&self) -> bool;
    /// Records that some rank has requested an evaluation at the current step.
    fn request_evaluation(&mut self);

    /// Whether the program was killed in this step and has not been restarted yet. The restart is
    /// deferred because it is slow. Until then, the program's contributions are placeholders.
    fn is_interrupted(&self) -> bool;
    /// Lets the next contribution restart the program after [`Self::is_interrupted`].
    fn resume(&mut self);
    /// Whether the state should be saved after an [`Error::Program`], because it still corresponds
    /// to a completed step.
    fn is_state_intact(&self) -> bool;
    /// Restores the state from before the last update or evaluation, so that it can be checkpointed
    /// before the job fails. Returns `false` if there is no copy of that state.
    fn revert_last_change(&mut self) -> bool;
}

/// The properties of a program that must match across ranks for bitwise-identical results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramFingerprint {
    /// The numerical library, with the results of a test computation.
    pub numerics: String,
    /// A description of how many samples the program reads.
    pub samples: String,
    /// The digest of the initial state; empty after the first step.
    pub state: String,
}
