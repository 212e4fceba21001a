//! The copies of a program's state that a rank may keep, as set by `program.copy_state`.
//!
//! An *undo copy* restores the state after an interrupted update. A *checkpoint copy* lets training
//! continue while a checkpoint is written. Each takes as much memory as the state, but the ranks
//! divide a large checkpoint copy among themselves.

/// The maximum size of a state that is copied whole by default.
const MAX_AUTO_BYTES: usize = 256 << 20;

/// The size above which the ranks divide a periodic checkpoint. Each file then has about 1 MiB.
const MAX_UNSLICED_BYTES: usize = 32 << 20;

/// Selects which copies of the state a rank keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyPolicy {
    All,
    /// The same undo copy, but only slices for periodic checkpoints. That copy leaves out the
    /// tables, so a whole one for the last checkpoint would double the memory.
    Undo,
    /// Slices for periodic checkpoints, and an undo copy only in a single-rank job, where no other
    /// rank could supply the state.
    SingleRankUndo,
    None,
}

impl CopyPolicy {
    /// Interprets the value of `program.copy_state` for a state of `num_bytes`, of which
    /// `table_bytes` are in tables.
    pub(super) fn new(setting: Option<&str>, num_bytes: usize, table_bytes: usize) -> Self {
        match setting {
            Some("always") => Self::All,
            Some("never") => Self::None,
            _ if num_bytes > MAX_AUTO_BYTES => Self::SingleRankUndo,
            _ if table_bytes > MAX_UNSLICED_BYTES => Self::Undo,
            _ => Self::All,
        }
    }

    /// Whether each rank copies and writes a part of each periodic checkpoint.
    pub(super) fn slices_checkpoints(self, num_bytes: usize) -> bool {
        self != Self::None && num_bytes > MAX_UNSLICED_BYTES
    }

    /// Whether a process keeps an undo copy. `world_size` is 0 for a standby process.
    pub(super) fn keeps_undo(self, world_size: u32, is_rank_zero: bool) -> bool {
        match self {
            Self::All | Self::Undo => world_size <= 1 || is_rank_zero,
            Self::SingleRankUndo => world_size == 1,
            Self::None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_state_is_copied_by_default_only_in_a_single_rank_job() {
        // The cases are a single rank, rank 0 of two, and rank 1 of two.
        let keeps = |setting, num_bytes| {
            let copy_policy = CopyPolicy::new(setting, num_bytes, num_bytes / 2);
            [(1, true), (2, true), (2, false)]
                .map(|(size, is_first)| copy_policy.keeps_undo(size, is_first))
        };
        assert_eq!(keeps(None, 256 << 20), [true, true, false]);
        assert_eq!(keeps(None, 257 << 20), [true, false, false]);
        assert_eq!(keeps(Some("auto"), 257 << 20), [true, false, false]);
        assert_eq!(keeps(Some("always"), 257 << 20), [true, true, false]);
        assert_eq!(keeps(Some("never"), 4), [false; 3]);
    }
}
