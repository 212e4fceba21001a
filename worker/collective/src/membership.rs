//! A rank's membership in a world: its peers, and the ids that fence off stale traffic.

use muster_cluster::{Generation, History, RankId};

/// One rank's membership in a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// An id that increases at each rollback or resubmission of the job.
    pub history: History,
    /// The sequence number of this world. Frames from any other generation are rejected.
    pub generation: Generation,
    /// This rank.
    pub rank: RankId,
    /// The number of ranks in the world, at least one.
    pub size: u32,
}

impl Membership {
    /// Returns the index of `rank` in a per-rank list.
    pub fn index(rank: RankId) -> usize {
        rank.0 as usize
    }

    /// Returns the world size as a `usize`.
    pub(crate) fn len(&self) -> usize {
        self.size as usize
    }

    /// Returns all ranks in ascending order.
    pub fn ranks(&self) -> impl Iterator<Item = RankId> + use<> {
        (0..self.size).map(RankId)
    }

    /// Returns all other ranks in ascending order.
    pub(crate) fn peers(&self) -> impl Iterator<Item = RankId> + use<> {
        let this_rank = self.rank;
        self.ranks().filter(move |rank| *rank != this_rank)
    }

    /// Returns the reason why this membership is invalid, or `None` if it is valid.
    pub(crate) fn validation_error(&self) -> Option<String> {
        (self.rank.0 >= self.size).then(|| {
            format!(
                "rank {} is out of range for a world of {} ranks",
                self.rank, self.size
            )
        })
    }
}
