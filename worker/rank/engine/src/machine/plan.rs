//! The settings that a rank receives for its job and for each world that it joins.

/// The settings of a job that are the same in all of its worlds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobSettings {
    pub total_steps: u64,
    /// The number of steps between checkpoints; at least 1, and `u64::MAX` if they are timed.
    pub checkpoint_every: u64,
    /// The number of checkpoints to keep. Periodic checkpoints are skipped while more than this
    /// many are waiting to be committed.
    pub checkpoint_keep: u32,
    /// The number of steps between the checkpoints of `checkpoint.keep_every`, or `u64::MAX`.
    pub checkpoint_keep_every: u64,
    /// The number of steps between evaluations. The last step is always evaluated, even with
    /// `None`.
    pub evaluate_every: Option<u64>,
    /// The number of files in a checkpoint.
    pub num_files: u32,
    /// Whether the optimizer state is sharded, so that each rank keeps only some segments (slices).
    pub is_optimizer_sharded: bool,
    /// Whether each rank also keeps only the parameters of those segments.
    pub is_partitioned: bool,
}

/// A rank's settings for one world.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RankPlan {
    /// The world's generation number.
    pub generation: u64,
    /// The index of the rank, less than `size`.
    pub rank: u32,
    /// The number of ranks in the world; at least 1.
    pub size: u32,
    /// The step at which the world starts.
    pub first_step: u64,
    /// The source of the state at `first_step`.
    pub start: WorldStart,
    /// The step of the newest committed checkpoint, or 0 if there is none.
    pub committed: u64,
}

/// The source of the training state with which a world starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WorldStart {
    /// The world starts from a checkpoint or from initial values.
    #[default]
    Cold,
    /// The world continues from the state of a previous world.
    Recovery {
        /// Whether the evaluation after the last applied step is done.
        is_evaluated: bool,
    },
}

impl WorldStart {
    /// Whether the world continues from a previous one.
    #[must_use]
    pub fn is_recovery(self) -> bool {
        matches!(self, Self::Recovery { .. })
    }
}

impl JobSettings {
    /// Whether, after each step, a rank must gather the parameters that other ranks updated.
    pub(super) fn needs_gather(&self) -> bool {
        self.is_optimizer_sharded && !self.is_partitioned
    }
}

impl RankPlan {
    /// Returns the checkpoint files that this rank writes.
    pub fn files(&self, num_files: u32) -> impl Iterator<Item = u32> + use<> {
        let rank = self.rank;
        let size = self.size.max(1);
        (0..num_files).filter(move |file| file % size == rank)
    }

    /// Returns the evaluation chunks that `rank` computes in this world.
    pub fn chunks(&self, rank: u32, num_chunks: u32) -> impl Iterator<Item = u32> + use<> {
        let size = self.size.max(1);
        (0..num_chunks).filter(move |chunk| chunk % size == rank)
    }
}
