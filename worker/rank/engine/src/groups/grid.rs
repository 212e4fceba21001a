//! Chooses the ranks that are linked for the transfer of copies.
//!
//! The ranks form a grid with one row for each replica group. A rank is linked with its row, which
//! keeps its shadow copy, and with its column, from which it gets the state when its group joins.
//! Links among all pairs would number half a million in a world of 1,024 ranks.

use muster_cluster::ids::RankId;
use muster_cluster::job::GroupSpec;
use muster_collective::DirectPeers;

/// The links of a world, in addition to those that its collectives need.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grid {
    num_ranks: usize,
    width: usize,
}

impl Grid {
    pub(super) fn new(spec: GroupSpec, num_ranks: usize) -> Self {
        // After a change of its size, each member of an elastic group needs every position.
        let width = if spec.is_elastic {
            num_ranks
        } else {
            spec.size as usize
        };
        Self { num_ranks, width }
    }

    pub(super) fn peers(self, rank: usize) -> DirectPeers {
        let peers = (0..self.num_ranks).filter(|peer| *peer != rank && self.links(rank, *peer));
        DirectPeers::Only(peers.map(|peer| RankId(peer as u32)).collect())
    }

    pub(super) fn links(self, one: usize, other: usize) -> bool {
        one / self.width == other / self.width || one % self.width == other % self.width
    }

    /// Returns the rank in the column of `from` and the row of `to`, which must be complete.
    pub(super) fn corner(self, from: usize, to: usize) -> usize {
        to - to % self.width + from % self.width
    }
}
