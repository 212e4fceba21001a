//! The settings of a job whose program shards its model across replica groups (ADR 47).
//!
//! With groups of size K, ranks `g * K..(g + 1) * K` of a world are group `g`. Any remaining ranks
//! are idle. The settings stay in the job's table.

use super::keys;
use super::spec::{JobSpec, MAX_SHARDS};
use super::table::Table;

/// The replica groups of a job. Each group holds one copy of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupSpec {
    /// The number of ranks in a group; at least 1.
    pub size: u32,
    /// Whether a lone group keeps shadow copies of its state in host memory.
    pub has_shadows: bool,
    /// Whether a lone group may run with fewer than `size` ranks.
    pub is_elastic: bool,
    /// Whether the job waits rather than train on a group that sums in another order.
    pub has_strict_order: bool,
}

impl GroupSpec {
    /// Returns `None` if the table does not set a group size.
    #[must_use]
    pub fn from_table(table: &Table) -> Option<Self> {
        Some(Self {
            size: table.group_size().filter(|size| *size > 0)?,
            has_shadows: !table.is(keys::program::SHADOWS, false),
            is_elastic: table.is(keys::program::ELASTIC_GROUP, true),
            has_strict_order: table.is(keys::program::STRICT_REDUCTION_ORDER, true),
        })
    }

    /// Returns the size of the groups in a world of `num_ranks`; at least 1.
    #[must_use]
    pub fn size_in(self, num_ranks: u32) -> u32 {
        if self.is_elastic {
            self.size.min(num_ranks).max(1)
        } else {
            self.size
        }
    }

    /// Returns how many of `num_ranks` ranks are members of complete groups.
    #[must_use]
    pub fn num_members(self, num_ranks: u32) -> u32 {
        num_ranks - num_ranks % self.size_in(num_ranks)
    }

    /// Returns the number of ranks at which each group has one shard.
    #[must_use]
    pub fn max_ranks(self, num_shards: u32) -> u32 {
        self.size * num_shards.min(MAX_SHARDS / self.size)
    }
}

impl JobSpec {
    /// Returns the job's replica groups, if it has any.
    #[must_use]
    pub fn groups(&self) -> Option<GroupSpec> {
        GroupSpec::from_table(self.table())
    }

    /// Returns the upper bound of `workers.max`: each rank or replica group needs a shard.
    #[must_use]
    pub fn max_ranks(&self) -> u32 {
        (self.groups()).map_or(self.num_shards, |groups| groups.max_ranks(self.num_shards))
    }

    /// Returns the number of ranks that can train on `num_devices` devices.
    #[must_use]
    pub fn usable_ranks(&self, num_devices: u32) -> u32 {
        (self.groups()).map_or(num_devices, |groups| groups.num_members(num_devices))
    }
}
