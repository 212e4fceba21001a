//! The collective operations of a [`Group`]: all-reduce, all-gather, broadcast and barrier.

use std::time::Duration;

use muster_cluster::RankId;
use muster_cluster::tree::IndexRange;

use super::Group;
use crate::error::Error;
use crate::membership::Membership;
use crate::reduction::{Operation, Reduced};
use crate::values::Values;

impl Group {
    /// Sums vectors over all logical shards in a fixed order, and exchanges the metadata of all
    /// ranks. If the topology has several levels, a rank extends `timeout` by up to a quarter per
    /// level, so that the neighbor of a stuck rank times out first.
    ///
    /// # Errors
    /// Returns any kind of [`Error`]. After [`Error::Invalid`], the group remains usable.
    pub fn all_reduce(
        &mut self,
        operation: Operation,
        timeout: Duration,
    ) -> Result<Reduced, Error> {
        self.run(operation, None, timeout)
    }

    /// Like [`Self::all_reduce`], with the sum of the shards of `node` read in place from `values`
    /// instead of from `operation.local_sums`. Afterwards, the transport may briefly keep
    /// reading `values`, and drops their owner when it is done.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn all_reduce_borrowing(
        &mut self,
        operation: Operation,
        node: IndexRange,
        values: Values,
        timeout: Duration,
    ) -> Result<Reduced, Error> {
        self.run(operation, Some((node, values)), timeout)
    }

    /// Sends `bytes` to all ranks, and returns every rank's bytes in rank order.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn all_gather(&mut self, bytes: Vec<u8>, timeout: Duration) -> Result<Vec<Vec<u8>>, Error> {
        Ok(self
            .run(Operation::exchange(bytes), None, timeout)?
            .into_gathered())
    }

    /// Sends the `bytes` of `root` to all ranks; other ranks' `bytes` are ignored. Like every
    /// collective operation, it returns only after all ranks have started it.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn broadcast(
        &mut self,
        root: RankId,
        bytes: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, Error> {
        if root.0 >= self.membership.size {
            return Err(self.no_such_rank(root));
        }
        let bytes = if root == self.membership.rank {
            bytes
        } else {
            Vec::new()
        };
        let mut all_metadata = self
            .run(Operation::exchange(bytes), None, timeout)?
            .all_metadata;
        Ok(all_metadata.swap_remove(Membership::index(root)).into())
    }

    /// Blocks until every rank has called this method.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn barrier(&mut self, timeout: Duration) -> Result<(), Error> {
        self.run(Operation::exchange(Vec::new()), None, timeout)
            .map(|_| ())
    }
}
